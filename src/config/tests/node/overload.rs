//! Overload settings.

use super::*;

fn overload(lines: &str) -> Overload {
    sound(&format!("{LISTENER}{GROUP}[overload]\n{lines}")).overload
}

#[test]
fn it_is_on_with_thresholds_that_follow_each_other() {
    let plain = sound(&format!("{LISTENER}{GROUP}")).overload;
    assert_eq!(plain, overload(""));
    assert_eq!(plain.disable_keepalive_at, Some(85));
    assert_eq!(plain.close_idle_at, Some(90));
    assert_eq!(plain.reject_at, Some(95));
    assert_eq!(plain.connections_max, None);
    assert_eq!(plain.memory_max, None);
    assert_eq!(plain.reject_with, RejectWith::Unavailable);
}

#[test]
fn every_action_can_be_switched_off() {
    let settings = overload(
        "disable_keepalive_at = \"never\"\nclose_idle_at = \"never\"\nreject_at = \"never\"",
    );
    assert_eq!(settings.disable_keepalive_at, None);
    assert_eq!(settings.close_idle_at, None);
    assert_eq!(settings.reject_at, None);
}

#[test]
fn limits_are_read() {
    let settings = overload(
        "connections_max = 5\nmemory_max = \"1GiB\"\nmemory_pressure_max = 30\nidle_min = \"2s\"\n\
         reject_with = \"reset\"\nhysteresis = 0",
    );
    assert_eq!(settings.connections_max, Some(5));
    assert_eq!(settings.memory_max, Some(Bytes(1 << 30)));
    assert_eq!(settings.memory_pressure_max, Some(30));
    assert_eq!(settings.idle_min, Duration::from_secs(2));
    assert_eq!(settings.reject_with, RejectWith::Reset);
    assert_eq!(settings.hysteresis, 0);
}

#[test]
fn errors_name_their_key_and_their_fix() {
    for (line, words) in [
        ("reject_at = 5", "10"),
        ("reject_at = \"95\"", "without quotes"),
        ("close_idle_at = 101", "100"),
        ("hysteresis = 10", "9"),
        ("memory_max = \"1KiB\"", "32MiB"),
        ("connections_max = 0", "1"),
        ("reject_with = \"504\"", "503"),
        ("refuse = 3", "reject_at"),
    ] {
        let text = format!("{LISTENER}{GROUP}[overload]\n{line}\n");
        let found = load(&text, "weir.toml").expect_err(line).to_string();
        let key = line.split(' ').next().unwrap();
        assert!(found.contains(key), "{line}: {found}");
        assert!(found.contains(words), "{line}: {found}");
    }
}

#[test]
fn addresses_that_connections_come_from_are_read_and_rejected() {
    let group = |source: &str| format!("{LISTENER}{GROUP}source = {source}\n");
    let config = sound(&group("[\"127.0.0.2\", \"10.0.0.0/28\", \"fd00::1/112\"]"));
    let written: Vec<String> = config.groups[0]
        .source
        .iter()
        .map(|source| match source {
            GroupSource::Local(network) => network.to_string(),
            GroupSource::Client => unreachable!(),
        })
        .collect();
    assert_eq!(written, ["127.0.0.2", "10.0.0.0/28", "fd00::1/112"]);
    for (source, words) in [
        ("[\"nowhere\"]", "neither an IP address nor a prefix"),
        ("[\"127.0.0.2:80\"]", "neither an IP address nor a prefix"),
        ("[\"10.0.0.0/33\"]", "has an invalid prefix length"),
        ("[\"10.0.0.0/8\"]", "at least 16 bits"),
        ("[\"fd00::/64\"]", "at least 112 bits"),
        ("[\"0.0.0.0\"]", "cannot be a source address"),
        ("[\"127.0.0.2\", \"127.0.0.2\"]", "is listed twice"),
    ] {
        let found = errors(&group(source));
        assert!(found.len() == 1 && found[0].contains(words), "{found:#?}");
        assert!(found[0].contains("group[app].source"), "{found:#?}");
    }
}
