//! Named networks, countries, and the types of shard keys.

use super::*;

const NETWORKS: &str = "geoip = 'c.mmdb'\n\
    [[network]]\nname = 'office'\naddresses = '10.0.0.0/8'\n\
    [[network]]\nname = 'blocked'\nfile = '/blocked.txt'\n\
    [[network]]\nname = 'eu'\ncountries = ['DE', 'FR']\n";

/// Returns a file whose site uses a rule with these keys.
fn with_rule(keys: &str) -> String {
    format!(
        "{NETWORKS}[[site]]\nshard = 's'\n{GROUP}[[shard]]\nname = 's'\ndefault = 'app'\n{keys}\n"
    )
}

fn assert_error(text: &str, part: &str) {
    let found = errors(text);
    assert!(found.len() == 1 && found[0].contains(part), "{found:?}");
}

#[test]
fn named_networks_are_valid_in_every_list_and_can_be_printed() {
    let config = sound(&format!(
        "{NETWORKS}[[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\ndeny = '@blocked'\n\
         trusted_proxies = '@office'\nproxy_protocol_from = '@blocked'\n\
         [site_defaults]\nallow = ['@eu', '@office']\n\
         [[site]]\ngroup = 'app'\nallow = '10.1.0.0/16'\n\
         rate_limit = {{ requests = 1, exempt = '@office' }}\n\
         [[site.route]]\nclient_address = '@eu'\nnot.client_address = '@office'\n\
         return.status = 204\n{GROUP}"
    ));
    assert_eq!(*config.warnings, []);
    assert_eq!(sound(&config.to_toml()), config);
    assert_eq!(config.network_files().len(), 2);
}

#[test]
fn unknown_names_and_countries_without_a_database_are_errors() {
    for (lines, part) in [
        ("deny = '@bloked'", "write \"@blocked\""),
        ("trusted_proxies = '@eu'", "has countries"),
        ("proxy_protocol_from = '@eu'", "has countries"),
    ] {
        assert_error(&format!("{NETWORKS}{LISTENER}{lines}\n{GROUP}"), part);
    }
    let valid = format!("{NETWORKS}{LISTENER}{GROUP}");
    assert_error(&valid.replace("'DE'", "'uk'"), "write \"GB\"");
    assert_error(&valid.replace("geoip = 'c.mmdb'", ""), "needs geoip");
    let header = "request.set_header = 'a: {client_country}'\n";
    assert_error(&format!("{LISTENER}{GROUP}{header}"), "needs geoip");
}

#[test]
fn function_networks_needs_an_address_and_each_network_once() {
    let rule = |key: &str, list: &str| {
        with_rule(&format!(
            "key = {{ {key} }}\nnetworks = [{{ network = {list}, group = 'app' }}]"
        ))
    };
    sound(&rule(
        "header = 'x-ip'",
        "['@eu', '10.0.0.0/8', '10.0.0.0/9']",
    ));
    assert_error(
        &rule("path = true", "'::1'"),
        "needs a key that is an IP address",
    );
    assert_error(
        &rule("client_address = true", "['@eu', '@eu']"),
        "is already",
    );
    assert_error(
        &rule("client_address = true", "['10.0.0.0/8', '10.1.0.0/8']"),
        "is already",
    );
}

#[test]
fn file_cannot_decide_which_keys_a_stateful_rule_gets() {
    let stateful = "stateful = true\nmap = [{ key = 'DE', group = 'app' }]";
    let text = with_rule(&format!("key.country = true\n{stateful}"));
    assert_error(&text, "a new file would move keys");
    let chain = |name: &str| {
        with_rule(&format!(
            "key.client_address = true\nnetworks = [{{ network = '{name}', shard = 't' }}]\n\
             [[shard]]\nname = 't'\nkey.header = 'a'\n{stateful}"
        ))
    };
    assert_error(&chain("@eu"), "a new file would move keys");
    assert_error(&chain("@blocked"), "a new file would move keys");
    let before = sound(&chain("@office"));
    assert!(sound(&chain("@office").replace("/8", "/9")).reroutes_since(&before));
    assert!(!sound(&chain("@office").replace("'FR'", "'IT'")).reroutes_since(&before));
}

#[test]
fn entry_that_does_not_fit_its_key_gets_a_warning_with_the_replacement() {
    let address = "key.client_address = true";
    let joined = "key = [{ host = true }, { method = true }]";
    for (key, function, entry, fix) in [
        (
            address,
            "map",
            "key = '10.0.0.0/8'",
            "network = \"10.0.0.0/8\"",
        ),
        (address, "map", "key = '::FFFF:10.0.0.1'", "\"10.0.0.1\""),
        (address, "map", "key = ['unix:', '::1']", ""),
        (
            address,
            "prefix",
            "prefix = '10.0.0.0/8'",
            "network = \"10.0.0.0/8\"",
        ),
        (
            address,
            "prefix",
            "prefix = '10.1.'",
            "network = \"10.1.0.0/16\"",
        ),
        (
            address,
            "ranges",
            "from = '10.16.0.0', to = '10.23.255.255'",
            "\"10.16.0.0/13\"",
        ),
        ("key.country = true", "map", "key = 'de'", "\"DE\""),
        ("key.host = true", "map", "key = 'A.test:80'", "\"a.test\""),
        ("key.host = true", "map", "key = '*.a.test'", "weir explain"),
        (
            "key.host = true",
            "ranges",
            "from = 'A', to = 'N'",
            "bounds",
        ),
        ("key.host = true", "ranges", "from = 'N'", ""),
        ("key.method = true", "map", "key = 'get'", "\"GET\""),
        ("key.path = true", "prefix", "prefix = 'api/'", "\"/api/\""),
        ("key.path = true", "prefix", "prefix = '/.'", ""),
        ("key.path = true", "map", "key = '/a/..'", "weir explain"),
        ("key.path = true", "ranges", "from = 1", "bounds"),
        ("key.path_segment = 1", "map", "key = '/eu'", "\"eu\""),
        ("key.header = 'a'", "map", "key = 'a '", "weir explain"),
        (
            "key.header = 'a'\nkey_bytes_max = 2",
            "map",
            "key = 'abc'",
            "key_bytes_max",
        ),
        (joined, "map", "key = 'a|get'", "\"GET\""),
        (joined, "prefix", "prefix = 'a|'", ""),
        (joined, "prefix", "prefix = 'a|GET|'", "eu|acme"),
    ] {
        let config = sound(&with_rule(&format!(
            "{key}\n{function} = [{{ {entry}, group = 'app' }}]"
        )));
        let fixes: Vec<_> = config.warnings.iter().map(|warning| &warning.fix).collect();
        assert_eq!(
            fixes.len(),
            usize::from(!fix.is_empty()),
            "{entry}: {fixes:?}"
        );
        assert!(
            fixes.iter().all(|found| found.contains(fix)),
            "{entry}: {fixes:?}"
        );
    }
}

#[test]
fn only_entries_that_a_rule_did_not_have_are_new() {
    let rule = |source: &str, keys: &str| {
        let keys = format!("key.{source}\nmap = [{{ key = {keys}, group = 'app' }}]");
        Arc::clone(&sound(&with_rule(&keys)).shards[0])
    };
    let before = rule("host = true", "['A', 'b']");
    let count = |source, keys| rule(source, keys).new_mistyped_entries(Some(&before)).len();
    assert_eq!(count("host = true", "['c', 'A']"), 0);
    assert_eq!(count("host = true", "['A', 'C']"), 1);
    assert_eq!(count("method = true", "['A', 'b']"), 1);
    let secret = rule("cookie = 'session'", "'hunter2;'").new_mistyped_entries(None);
    assert!(!secret[0].what.contains("hunter2") && !secret[0].fix.contains("hunter2"));
}

#[test]
fn network_without_keys_and_the_variable_of_the_country_are_terms() {
    let header = serde_json::json!({"request": {"set_header": "a: {client_country}"}});
    let variable = used_terms("site", header.as_object().unwrap());
    let network = used_terms("network", &serde_json::Map::new());
    assert!(variable.contains("{client_country}") && network.contains("network"));
    assert!(variable.is_subset(&vocabulary()) && network.is_subset(&vocabulary()));
}
