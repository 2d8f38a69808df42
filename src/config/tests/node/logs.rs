//! The access log and tracing.

use super::*;

fn access_log(keys: &str) -> Result<AccessLog, Vec<String>> {
    let text = format!("[access_log]\n{keys}\n{LISTENER}{GROUP}");
    match load(&text, "weir.toml") {
        Ok(config) => Ok(config.access_log.unwrap()),
        Err(errors) => Err(errors.errors.iter().map(ToString::to_string).collect()),
    }
}

#[test]
fn lines_go_to_one_place() {
    for (keys, wanted) in [
        ("path = \"-\"", LogDestination::File("-".into())),
        ("path = \"/a\"", LogDestination::File("/a".into())),
        (
            "syslog = \"/dev/log\"",
            LogDestination::Syslog(LogReceiver::Unix("/dev/log".into())),
        ),
        (
            "syslog = \"10.0.0.1:514\"\nfacility = \"daemon\"",
            LogDestination::Syslog(LogReceiver::Udp("10.0.0.1:514".parse().unwrap())),
        ),
        (
            "udp = \"[::1]:9000\"",
            LogDestination::Udp("[::1]:9000".parse().unwrap()),
        ),
    ] {
        assert_eq!(access_log(keys).unwrap().destination, wanted, "{keys}");
    }
}

#[test]
fn log_errors_are_reported_with_a_fix() {
    for (keys, wanted) in [
        ("", "access_log.path: is missing; fix: add path = "),
        (
            "path = \"-\"\nudp = \"10.0.0.1:9000\"",
            "access_log.udp: cannot be combined with path; fix: keep one of path, syslog, udp",
        ),
        (
            "syslog = \"logs.example\"",
            "access_log.syslog: \"logs.example\" is not an IP address with a port; fix: write the \
             path",
        ),
        (
            "udp = \"10.0.0.1:0\"",
            "access_log.udp: \"10.0.0.1:0\" is not an IP address with a port",
        ),
        (
            "path = \"-\"\nfacility = \"local1\"",
            "access_log.facility: applies only to syslog; fix: remove it",
        ),
        (
            "path = \"-\"\ntemplate = \"$remote_addr [$time_local] $status $x $status\"",
            "has no variable in braces; fix: write {client_address} for $remote_addr, \
             {time_combined} for $time_local, {status} for $status",
        ),
        (
            "path = \"-\"\ntemplate = \"%ci:%cp %ST\"",
            "fix: write {client_address} for %ci, {client_port} for %cp, {status} for %ST",
        ),
        (
            "path = \"-\"\ntemplate = \"request\"",
            "has no variable in braces; fix: write it like \"{client_address} {status}\"",
        ),
        (
            "path = \"-\"\nformat = \"$remote_addr $status\"",
            "fix: write the line as template = ",
        ),
        (
            "path = \"-\"\ntemplate = \"{stats}\"",
            "has the unknown variable {stats}; fix: write {status}",
        ),
        (
            "path = \"-\"\nformat = \"combined\"\ntemplate = \"{status}\"",
            "access_log.format: cannot be combined with template",
        ),
        (
            "path = \"-\"\ntemplate = \"{http_a}{http_b}{http_c}{http_d}{http_e}{http_f}{http_g}\
             {sent_http_h}{sent_http_i}\"",
            "has too many headers; fix: write at most 8",
        ),
        (
            "syslog = \"/dev/log\"\nfacility = \"local8\"",
            "access_log.facility: unknown value \"local8\"; fix: write \"local0\"",
        ),
    ] {
        let errors = access_log(keys).unwrap_err();
        assert!(
            errors.iter().any(|text| text.contains(wanted)),
            "{keys}: {errors:?}"
        );
    }
}

fn errors(section: &str) -> Vec<String> {
    let text = format!("{section}\n{LISTENER}{GROUP}");
    let errors = load(&text, "weir.toml").expect_err("it has mistakes");
    errors.errors.iter().map(ToString::to_string).collect()
}

#[test]
fn tracing_has_defaults() {
    let section = "[tracing]\notlp = \"http://c:4318/v1/traces\"";
    let config = load(&format!("{section}\n{LISTENER}{GROUP}"), "weir.toml").unwrap();
    let tracing = config.tracing.unwrap();
    let collector = HttpUrl {
        is_tls: false,
        authority: "c:4318".into(),
        path: "/v1/traces".into(),
    };
    assert_eq!(
        (tracing.otlp, tracing.sample, &*tracing.service),
        (collector, 100, "weir")
    );
}

#[test]
fn tracing_errors_are_reported() {
    for (section, wanted) in [
        (
            "[tracing]\nsample = 3",
            "tracing.otlp: is missing; fix: add otlp = ",
        ),
        (
            "[tracing]\notlp = \"ftp://c:4318/v1/traces\"",
            "tracing.otlp: \"ftp://c:4318/v1/traces\" is not an http URL; \
             fix: write",
        ),
        (
            "[tracing]\notlp = \"http://c/v1/traces\"",
            "tracing.otlp: \"http://c/v1/traces\" is not an http URL",
        ),
        (
            "[tracing]\notlp = \"http://c:1/\"\nsample = 0",
            "tracing.sample: 0 is out of range",
        ),
    ] {
        let errors = errors(section);
        assert!(
            errors.iter().any(|text| text.contains(wanted)),
            "{section}: {errors:?}"
        );
    }
}
