//! The health checks of a backend.

use super::ProxySection;
use crate::directive::OldDirective;
use crate::document::{InlineTable, TomlKeys, quoted};
use crate::key::Key;
use crate::keys;
use crate::report::{DirectiveId, ImportReport};

const ONLY_CONNECTS: &str = "the health check only connects; see [group.check] and [group.agent]";

pub(super) fn add_keys(proxy: &ProxySection<'_>, is_tcp: bool, keys: &mut TomlKeys) {
    if let Some((time, line)) = proxy.timeout(&["timeout:check"]) {
        keys::timeout(keys, Key::CheckTimeout, time, line.id, proxy.report);
    }
    // The last of these options replaces all others.
    if let Some(line) = proxy.setting(&[
        "option:httpchk",
        "option:tcp-check",
        "option:mysql-check",
        "option:pgsql-check",
        "option:redis-check",
        "option:smtpchk",
        "option:ldap-check",
        "option:ssl-hello-chk",
        "option:external-check",
    ]) {
        match line.word(1) {
            "httpchk" => http_check(proxy, line, keys),
            "tcp-check" => dialogue(proxy, keys),
            "mysql-check" => database_check("mysql", line, keys),
            "pgsql-check" => database_check("postgresql", line, keys),
            "redis-check" => {
                let step = r#"{ send = "PING\r\n", expect = "PONG" }"#;
                keys.put(Key::CheckDialogue, "", step, line.id);
            }
            "external-check" => proxy.report.missing(line.id, ONLY_CONNECTS),
            _ => proxy.report.different(line.id, ONLY_CONNECTS),
        }
    }
    // Behind a tcp listener, the default would check a backend only after a failure.
    let mut lines = proxy.lines.iter().map(|(_, line)| line);
    if is_tcp
        && !keys.has(Key::CheckKind)
        && !keys.has(Key::CheckPath)
        && let Some(server) = lines.find(|line| line.has("check"))
    {
        keys.set_text(Key::CheckKind, "tcp", server.id);
    }
}

/// Returns the lines with these keywords. Those of the proxy replace all of its defaults.
fn steps<'a>(proxy: &ProxySection<'a>, keywords: &[&str]) -> Vec<&'a OldDirective> {
    let mut lines = proxy.all(keywords);
    let first_own = lines.iter().position(|line| line.id > proxy.section.id);
    lines.split_off(first_own.unwrap_or(0))
}

/// Translates a `connect` step, which has the options of the server only with `default`.
fn connect(line: &OldDirective, keys: &mut TomlKeys, report: &ImportReport) {
    for (option, key, of_server) in [
        ("ssl", Key::CheckTls, Key::TlsInsecureSkipVerify),
        ("send-proxy", Key::CheckProxyProtocol, Key::ProxyProtocol),
    ] {
        let is_inherited = keys.has(key) || keys.has(of_server);
        if line.has(option) || is_inherited && !line.has("default") {
            keys.set(key, line.has(option), line.id);
        }
    }
    if let Some(port) = line.after("port") {
        keys.set(Key::CheckPort, port.parse().unwrap_or(0), line.id);
    }
    for option in ["addr", "alpn", "proto", "sni", "via-socks4"] {
        if line.has(option) {
            report.missing(line.id, format!("the check connects without {option}"));
        }
    }
}

fn dialogue(proxy: &ProxySection<'_>, keys: &mut TomlKeys) {
    let mut lines = steps(proxy, &["tcp-check", "option:httpchk"]);
    lines.retain(|line| line.name() == "tcp-check");
    for (index, line) in lines.into_iter().enumerate() {
        proxy.report.carried(line.id);
        let text = line.word(3);
        let step = match (line.word(1), line.word(2)) {
            ("connect", _) if index == 0 => {
                connect(line, keys, proxy.report);
                continue;
            }
            ("comment", _) => continue,
            ("send", text) if !text.to_ascii_uppercase().starts_with("AUTH") => {
                InlineTable::new("send", quoted(text))
            }
            ("expect", "string") => InlineTable::new("expect", quoted(&regex::escape(text))),
            ("expect", "rstring") => InlineTable::new("expect", quoted(text)),
            _ => {
                let note = "this step is left out; see dialogue in [group.check], which takes \
                            passwords as secret";
                proxy.report.missing(line.id, note);
                continue;
            }
        };
        keys.put(Key::CheckDialogue, &index.to_string(), step, line.id);
    }
}

fn database_check(kind: &str, option: &OldDirective, keys: &mut TomlKeys) {
    keys.set_text(Key::CheckKind, kind, option.id);
    if let Some(user) = option.after("user") {
        keys.set_text(Key::CheckUser, user, option.id);
    }
}

fn http_check(proxy: &ProxySection<'_>, option: &OldDirective, keys: &mut TomlKeys) {
    let report = proxy.report;
    let mut lines = steps(proxy, &["http-check", "option:httpchk"]);
    let has_request = lines.iter().any(|line| line.id == option.id);
    lines.retain(|line| line.name() == "http-check");
    let request = if has_request { option.rest(2) } else { &[] };
    let (method, path) = match request {
        [] => ("OPTIONS", "/"),
        [path] => ("OPTIONS", &**path),
        [method, path, ..] => (&**method, &**path),
    };
    keys.set_text(Key::CheckMethod, method, option.id);
    keys.set_text(
        Key::CheckPath,
        if path == "*" { "/" } else { path },
        option.id,
    );
    // Old versions take headers after the HTTP version.
    for line in request.get(2..).unwrap_or_default().join(" ").split("\r\n") {
        if let Some((name, value)) = line.split_once(':') {
            add_header(name, value.trim(), option.id, keys, report);
        }
    }
    for (index, line) in lines.into_iter().enumerate() {
        let from = line.id;
        let text = line.word(3);
        report.carried(from);
        match (line.word(1), line.word(2)) {
            ("send", _) => {
                for (word, key) in [("meth", Key::CheckMethod), ("uri", Key::CheckPath)] {
                    if let Some(value) = line.after(word) {
                        keys.set_text(key, value, from);
                    }
                }
                for words in line.words.windows(3).filter(|words| words[0] == "hdr") {
                    add_header(&words[1], words[2].trim(), from, keys, report);
                }
            }
            ("comment", _) => {}
            ("connect", _) if index == 0 => connect(line, keys, report),
            ("expect", "string") => keys.set_text(Key::CheckBody, &regex::escape(text), from),
            ("expect", "rstring") => keys.set_text(Key::CheckBody, text, from),
            ("expect", _)
                if !keys.has(Key::CheckExpect)
                    && let Some(ranges) = expected_statuses(line) =>
            {
                for range in ranges {
                    keys.push_text(Key::CheckExpect, &range, from);
                }
            }
            _ => report.missing(from, "this step is left out; see [group.check]"),
        }
    }
    // A test of the body replaces that of the status.
    if let Some(body) = keys.find(Key::CheckBody)
        && !keys.has(Key::CheckExpect)
    {
        keys.push_text(Key::CheckExpect, "200-599", body.from);
    }
}

fn add_header(
    name: &str,
    value: &str,
    from: DirectiveId,
    keys: &mut TomlKeys,
    report: &ImportReport,
) {
    let line = format!("{name}: {value}");
    if name.eq_ignore_ascii_case("host") {
        keys.set_text(Key::CheckHost, value, from);
    } else if weir_config::credential(&line).is_some() {
        report.missing(
            from,
            format!("secrets are not copied; add {name} to check.header"),
        );
    } else if !name.eq_ignore_ascii_case("connection") {
        keys.push_text(Key::CheckHeader, &line, from);
    }
}

/// Returns the statuses that `expect status` or `expect rstatus` accept, with or without `!`.
fn expected_statuses(line: &OldDirective) -> Option<Vec<String>> {
    if line.word(2) == "status" {
        return Some(line.word(3).split(',').map(str::to_owned).collect());
    }
    let exact = line.after("status").map(|status| format!("^{status}$"));
    let regex = regex::Regex::new(line.after("rstatus").or(exact.as_deref())?).ok()?;
    let passing: Vec<u16> = (200..600_u16)
        .filter(|status| regex.is_match(&status.to_string()) != line.has("!"))
        .collect();
    let runs = passing.chunk_by(|one, next| one + 1 == *next);
    Some(
        runs.map(|run| format!("{}-{}", run[0], run[run.len() - 1]))
            .collect(),
    )
}
