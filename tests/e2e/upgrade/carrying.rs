//! Connections that move to the new process. `carry.py` has the clients, and a larger default size.

use crate::support::tool;

#[test]
#[ignore = "needs root"]
fn relays_and_websockets_lose_no_byte_in_two_upgrades() {
    run("--connections 120 --upgrades 2");
}

#[test]
#[ignore = "needs root"]
fn clients_that_do_not_read_stay_in_the_old_process() {
    run("--connections 200 --upgrades 1 --stalled 8");
}

#[test]
#[ignore = "needs root"]
fn death_of_the_new_process_leaves_no_connection_with_two_writers() {
    run("--connections 400 --kill new");
}

#[test]
#[ignore = "needs root, PostgreSQL and mosquitto"]
fn real_clients_keep_their_sessions_and_update_their_keys() {
    tool::needs("psql");
    tool::needs("mosquitto");
    run("--programs");
}

fn run(options: &str) {
    tool::needs("root");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/upgrade/carry.py");
    let weir = env!("CARGO_BIN_EXE_weir");
    let mut words = vec!["-npf", "--mount-proc", "--kill-child"];
    words.extend(["python3", script, weir, "--untimed"]);
    words.extend(options.split(' '));
    let said = tool::run("unshare", &words);
    assert!(said.contains("passed"), "{said}");
}
