//! The main process of a container cannot be upgraded, because the container would end with it.

use std::process::Command;

use crate::support::{Proxy, Settings, Upstream, eventually, tool};

#[test]
#[ignore = "needs root"]
fn process_1_rejects_an_upgrade_and_keeps_serving() {
    let upstream = Upstream::named("ok");
    let proxy = Proxy::started_as(&Settings::http_to(&[&upstream]), &|directory| {
        let mut command = Command::new("unshare");
        command.args([
            "--pid",
            "--kill-child",
            "--mount-proc",
            env!("CARGO_BIN_EXE_weir"),
            "run",
        ]);
        command.arg(directory.join("weir.toml"));
        command
    });
    let child = tool::run_any("pgrep", &["-P", &proxy.pid().to_string()]).stdout;
    tool::run("kill", &["-USR2", str::from_utf8(&child).unwrap().trim()]);
    eventually("the upgrade is rejected", || {
        proxy.stderr().contains("replace the container")
    });
    assert_eq!(proxy.client().get("/").text(), "ok");
}
