//! Keys and sections that a running process cannot change.

use super::*;

const SITE: &str = "[[site]]\nbackends = [\"127.0.0.1:8000\"]\n";

#[test]
fn only_changed_keys_that_are_marked_need_a_restart() {
    let started = sound(SITE);
    for (keys, expected) in [
        ("", &[][..]),
        ("[shutdown]\ndrain_timeout = \"1s\"", &[]),
        ("workers = 3", &["workers"]),
        (
            "io = \"epoll\"\n[upgrade]\ntimeout = \"5s\"",
            &["io", "upgrade"],
        ),
    ] {
        let next = sound(&format!("{keys}\n{SITE}"));
        assert_eq!(started.changes_that_need_restart(&next), expected, "{keys}");
    }
}
