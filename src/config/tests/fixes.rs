//! Common errors have one message each, and a file is valid once its fix is applied.

use crate::{Problem, load};

const SITE: &str = "[[site]]\nhosts = \"shop.example.org\"\nbackends = \"10.0.0.1:80\"\n";
const GROUP: &str =
    "[[site]]\ngroup = \"app\"\n[[group]]\nname = \"app\"\nbackends = \"10.0.0.1:80\"\n";

#[test]
fn each_error_has_one_message_whose_fix_works() {
    let in_site = |line: &str| GROUP.replace("[[group]]", &format!("{line}\n[[group]]"));
    let listener = format!("{GROUP}[[listener]]\nname = \"web\"\n");
    for text in [
        SITE.replace(".org", ".org:8080"),
        SITE.replace(".org", ".org/api"),
        SITE.replace("\"shop", "\"https://shop"),
        SITE.replace("\"shop.example.org\"", "5"),
        SITE.replace("hosts", "host"),
        SITE.replace("backends", "backend"),
        SITE.replace("backends", "proxy_pass"),
        SITE.replace("\"10.", "\"http://10."),
        SITE.replace(":80", ""),
        format!("{SITE}name = \"my shop\""),
        format!("{SITE}rate_limit = 10"),
        format!("{SITE}forward_auth.url = \"login/verify\""),
        in_site("timeouts.response = \"5m\""),
        in_site("timeouts.connect = \"5s\""),
        in_site("policy = \"random\""),
        GROUP.replace("group = \"app\"", "group = \"ap\""),
        format!("{GROUP}timeouts.response = 30"),
        format!("{GROUP}timeout = \"5s\""),
        format!("{GROUP}retires = 1"),
        format!("{GROUP}retries = \"1\""),
        format!("{GROUP}check.path = \"health\""),
        format!("{GROUP}[admin]\ntls.cert_file = \"/a.pem\""),
        format!("{listener}address = \"80\""),
        format!("{listener}address = \"0.0.0.0:443\""),
        listener,
    ] {
        let found = problems(&text);
        assert_eq!(found.len(), 1, "{text}\n{found:#?}");
        let fixed = with_fix(&text, &found[0]);
        let left = problems(&fixed);
        assert!(left.is_empty(), "{}\n{fixed}\n{left:#?}", found[0]);
    }
}

#[test]
fn no_error_follows_from_a_key_that_cannot_be_read() {
    let file = r#"store.etcd = "https://10.0.0.1:2379"
        store.ca_file = "/ca.pem"
        store.path = "/copy"
        [[listener]]
        name = "db"
        address = "0.0.0.0:5432"
        protocol = "tcp"
        group = "db"
        [[site]]
        shard = "tenants"
        [[shard]]
        name = "tenants"
        key.header = "x-tenant"
        hash = { groups = [{ group = "app" }] }
        [[group]]
        name = "app"
        protocol = "h2"
        check.kind = "grpc"
        check.service = "orders"
        backends = "10.0.0.2:80"
        [[group]]
        name = 'db'
        backends = '10.0.0.3:5432'"#;
    super::sound(file);
    for line in file.lines() {
        let Some((key, value)) = line.split_once(" = ") else {
            continue;
        };
        for wrong in [format!("{key}x = {value}"), format!("{key} = -5")] {
            let found = problems(&file.replacen(line, &wrong, 1));
            assert_eq!(found.len(), 1, "{wrong}\n{found:#?}");
        }
    }
}

#[test]
fn site_needs_no_name_for_any_valid_host() {
    for host in ["*.example.org", "[::1]", &format!("{}.org", "a".repeat(63))] {
        let found = problems(&SITE.replace("shop.example.org", host));
        assert!(found.is_empty(), "{found:#?}");
    }
}

#[test]
fn port_that_contradicts_tls_gets_a_hint() {
    let listener = "[[listener]]\nname = \"web\"\naddress = \"0.0.0.0:80\"\ntls = {}";
    for (text, hint) in [
        (GROUP.replace(":80", ":443"), "port 443 gets plain"),
        (format!("{GROUP}{listener}"), "on port 80"),
    ] {
        let hints = crate::advice(&load(&text, "weir.toml").unwrap()).concat();
        assert!(hints.contains(hint), "{hints}");
    }
}

fn problems(text: &str) -> Vec<Problem> {
    match load(text, "weir.toml") {
        Ok(config) => config.warnings.to_vec(),
        Err(errors) => errors.errors,
    }
}

/// Follows a fix to the letter. A key for another section goes to the end of the file.
fn with_fix(text: &str, problem: &Problem) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let index = problem.line - 1;
    let line = lines[index].clone();
    let (key, value) = line.split_once(" = ").unwrap_or_default();
    let fix = problem.fix.split("; ").next().unwrap();
    let (verb, rest) = fix.split_once(' ').unwrap();
    let is_assignment = rest.split(' ').nth(1) == Some("=");
    if let Some((key, section)) = rest.split_once(" = ... in the section ") {
        lines.remove(index);
        if !text.contains(section) {
            lines.push(section.to_owned());
        }
        lines.push(format!("{key} = {value}"));
    } else if is_assignment && verb == "add" {
        lines.insert(index + 1, rest.to_owned());
    } else if is_assignment {
        lines[index] = rest.to_owned();
    } else if let Some(example) = rest.split('"').nth(1) {
        lines[index] = format!("{key} = {example:?}");
    } else {
        lines[index] = format!("{rest} = {value}");
    }
    lines.join("\n")
}
