//! The effects of changes, with a health that follows from the port of each backend.

use super::*;

const GROUPS: &str = "listener = [{ name = 'web', address = '127.0.0.1:80' }]
    group = [
        { name = 'blue', backends = ['10.0.0.1:1', '10.0.0.2:1'] },
        { name = 'green', backends = '10.0.0.3:1' },
        { name = 'dead', backends = '10.0.0.4:2' },
        { name = 'half', backends = ['10.0.0.5:1', '10.0.0.5:2'] },
        { name = 'starting', backends = '10.0.0.6:3' },
        { name = 'unchecked', backends = '10.0.0.7:4' },
    ]\n";

fn effects(before: &str, after: &str) -> ChangeEffects {
    let load = |text| weir_config::load(text, "weir.toml").unwrap_or_else(|all| panic!("{all}"));
    let knowledge = NodeKnowledge {
        facts: &Discovered::default(),
        health: &|_, _, address| match address.port() {
            1 => Outlook::Up,
            2 => Outlook::Out("down".to_owned()),
            3 => Outlook::Unchecked,
            _ => Outlook::Unknown,
        },
    };
    knowledge.effects(&load(before), &load(after))
}

fn lost(effects: &ChangeEffects) -> Vec<&str> {
    let lost = effects.unserved.iter().filter(|group| group.new);
    lost.map(|group| &*group.group).collect()
}

fn site(keys: &str) -> String {
    format!("{GROUPS}[[site]]\n{keys}\n")
}

fn rule(entries: &[&str]) -> String {
    let entries = entries.iter().enumerate();
    let map = entries.map(|(key, group)| format!("{{ key = '{key}', group = '{group}' }},"));
    let map: String = map.collect();
    site(&format!(
        "shard = 's'\n[[shard]]\nname = 's'\nkey.header = 'k'\nmap = [{map}]"
    ))
}

#[test]
fn served_traffic_that_would_reach_a_dead_group_is_lost() {
    let blue = site("group = 'blue'");
    let route = site("group = 'blue'\nroute = [{ path = '/a', group = 'dead' }]");
    let login = site("group = 'blue'\nforward_auth = { group = 'dead', path = '/' }");
    for (before, after) in [
        (&blue, site("group = 'dead'")),
        (&blue, route),
        (&blue, login),
        (&blue, rule(&["blue", "dead"])),
        (&rule(&["blue", "dead"]), rule(&["dead", "dead"])),
    ] {
        assert_eq!(lost(&effects(before, &after)), ["dead"], "{after}");
    }
    let starting = effects(&blue, &site("group = 'starting'"));
    assert!(starting.awaits_checks && lost(&starting) == ["starting"]);
}

#[test]
fn traffic_that_is_not_served_now_is_not_lost() {
    let dead = site("group = 'dead'");
    assert!(effects(&dead, &dead).unserved.is_empty());
    let blue = site("group = 'blue'");
    let added = effects(
        &blue,
        &format!("{blue}[[site]]\nhosts = 'a'\ngroup = 'dead'"),
    );
    assert!(lost(&added).is_empty() && added.unserved.len() == 1);
}

#[test]
fn last_backend_that_is_up_must_stay_in_a_group_with_traffic() {
    for (used, expected) in [("half", &["half"][..]), ("blue", &[])] {
        let before = site(&format!("group = '{used}'"));
        let after = before.replace("'10.0.0.5:1', ", "");
        assert_eq!(lost(&effects(&before, &after)), expected);
    }
    let labelled = "backend = [{ address = '10.0.0.3:1', labels = 'gpu' }, { address = 'a:1' }]";
    let before = site("route = [{ group = 'green', require = 'gpu' }]")
        .replace("backends = '10.0.0.3:1'", labelled);
    let after = before.replace("labels =", "weight = 0, labels =");
    assert_eq!(lost(&effects(&before, &after)), ["green"]);
}

#[test]
fn switch_to_a_group_that_may_not_cope_gets_a_warning() {
    for (group, expected) in [
        ("green", &[][..]),
        ("half", &["group half has only 1 of 2 backends up"]),
        (
            "unchecked",
            &["the health of group unchecked is unknown: no check has passed"],
        ),
    ] {
        let found = effects(
            &site("group = 'blue'"),
            &site(&format!("group = '{group}'")),
        );
        assert_eq!(found.into_warnings(), expected);
    }
}

#[test]
fn change_that_may_cut_off_a_group_gets_a_warning() {
    let before = site("group = 'green'");
    for (backends, expected) in [
        ("'10.0.0.3:1', protocol = 'h2'", "in another way"),
        ("'10.0.0.3:1', check.port = 9", "in another way"),
        ("['10.0.0.3:1', '127.0.0.1:80']", "requests loop"),
    ] {
        let warnings = effects(&before, &before.replace("'10.0.0.3:1'", backends)).warnings;
        assert!(warnings.concat().contains(expected), "{warnings:?}");
    }
}

#[test]
fn change_that_ends_sessions_gets_a_warning() {
    const STICKY: &str = "sticky = { cookie = 'weir', secret = 'the current secret' }, ";
    let before = site("group = 'blue'").replacen("backends", &format!("{STICKY}backends"), 1);
    for (from, to, advice) in [
        ("current", "following", Some("write a list")),
        (
            "'the current secret'",
            "['the following secret', 'the current secret']",
            None,
        ),
        ("'blue'", "'shop'", Some("hash_name = \"blue\"")),
        ("'weir'", "'other'", Some("sticky.cookie")),
        (STICKY, "", Some("without sticky")),
        (", '10.0.0.2:1'", "", Some("sessions at 10.0.0.2:1 end")),
        (
            "group = 'blue'",
            "group = 'green'",
            Some("leaves group blue"),
        ),
    ] {
        let warnings = effects(&before, &before.replace(from, to)).warnings;
        assert_eq!(warnings.len(), advice.iter().len(), "{to}: {warnings:?}");
        for (warning, advice) in warnings.iter().zip(advice) {
            assert!(warning.contains(advice), "{warning}");
        }
    }
}

#[test]
fn change_that_drops_a_host_or_a_restriction_gets_a_warning() {
    const ROUTE: &str = "route = [{ path_prefix = '/admin/', allow = ['::1'] }]";
    const KEYS: &str = "name = 's'\nhosts = ['a', 'b']\ngroup = 'blue'\nallow = '::1'";
    let before = site(&format!("{KEYS}\n{ROUTE}"));
    for (old, new, expected) in [
        ("allow = '::1'", "", "site s no longer has allow"),
        ("'a', 'b'", "'a'", "site s no longer serves b"),
        (KEYS, "hosts = 'c'\ngroup = 'blue'", "no longer serves a"),
        (ROUTE, "", "\"/admin/\" with allow"),
        ("path_prefix", "path", "\"/admin/\" with allow"),
        ("127.0.0.1:80", "127.0.0.1:81", "no longer accepts clients"),
        ("'web',", "'web', proxy_protocol_from = '::1',", "protocol"),
        ("'web',", "'www',", ""),
        ("name = 's'", "name = 't'", ""),
        ("hosts = ['a', 'b']", "", ""),
        ("'/admin/'", "['/admin', '/x']", ""),
        ("[{ path_", "[{ path = '/y', group = 'blue' }, { path_", ""),
    ] {
        let warnings = effects(&before, &before.replace(old, new)).warnings;
        assert_eq!(
            warnings.len(),
            usize::from(!expected.is_empty()),
            "{warnings:?}"
        );
        assert!(warnings.concat().contains(expected), "{warnings:?}");
    }
}

#[test]
fn change_of_the_protocol_of_a_listener_gets_a_warning() {
    let before = GROUPS.replace("'web',", "'web', group = 'blue', protocol = 'tcp',");
    let warnings = effects(&before, &before.replace("'tcp'", "'mqtt'")).warnings;
    assert!(
        warnings.concat().contains("another protocol"),
        "{warnings:?}"
    );
}

#[test]
fn change_of_a_network_a_shard_key_or_a_udp_group_gets_a_warning() {
    let denied = site("group = 'blue'\ndeny = '@n'\n[[network]]\nname = 'n'\naddresses = '::2'");
    let udp = GROUPS.replace("'web',", "'web', protocol = 'udp', group = 'blue',");
    for (before, from, to, expected) in [
        (denied, "::2", "::/0", "keeps out all clients"),
        (rule(&["blue"]), "'k'", "'j'", "another key"),
        (udp, "group = 'blue'", "group = 'green'", "serves UDP"),
    ] {
        let warnings = effects(&before, &before.replace(from, to)).warnings;
        assert!(warnings.concat().contains(expected), "{warnings:?}");
        assert!(effects(&before, &before).warnings.is_empty());
    }
}

#[test]
fn change_that_leads_around_a_restriction_gets_a_warning() {
    let direct = site("name = 's'\nhosts = '*.a'\ngroup = 'blue'\nallow = '::1'");
    let before = direct.replace("'web',", "'web', trusted_proxies = '::2',");
    let with_site = |keys| format!("{before}[[site]]\n{keys}");
    for (after, expected) in [
        (direct, "no longer has trusted_proxies"),
        (with_site("hosts = 'b.a'\ngroup = 'blue'"), "takes b.a"),
        (with_site("hosts = 'b.a'\ngroup = 'green'"), ""),
        (with_site("hosts = 'b'\ngroup = 'blue'"), ""),
        (before.replace("'*.a'", "['*.a', 'b.a']"), ""),
    ] {
        let warnings = effects(&before, &after).warnings.concat();
        assert_eq!(warnings.is_empty(), expected.is_empty(), "{warnings}");
        assert!(warnings.contains(expected), "{warnings}");
    }
}
