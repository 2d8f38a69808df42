//! A node that is started as root switches to its `user`, and can still be reloaded and upgraded.

use std::fs::{self, Permissions};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use serde_json::json;
use weir_fixtures::certificates::Ca;

use crate::support::{PATIENCE, Proxy, Settings, Upstream, eventually, tool};

const NOBODY: u32 = 65534;

/// Returns an address with a port that only root may bind. No other test uses its IP address.
fn low_address(port: u16) -> SocketAddr {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    SocketAddr::from(([127, 200, high, low], port))
}

/// Adds `user` to the configuration in a directory, and gives the directory to that user. The
/// command runs a copy of the binary, which the user can start again, with a supplementary group
/// and a working directory that only root may enter.
fn with_user(directory: &Path) -> Command {
    let file = directory.join("weir.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("user = \"{NOBODY}:{NOBODY}\"\n{text}")).unwrap();
    chown(directory, Some(NOBODY), None).unwrap();
    let binary = directory.join("weir");
    tool::run(
        "cp",
        &[env!("CARGO_BIN_EXE_weir"), binary.to_str().unwrap()],
    );
    let private = directory.join("private");
    fs::create_dir(&private).unwrap();
    fs::set_permissions(&private, Permissions::from_mode(0o700)).unwrap();
    let mut command = Command::new("setpriv");
    command.current_dir(private);
    command.args(["--groups", "4"]).arg(binary);
    command.args(["run", "-c"]).arg(file);
    command
}

#[track_caller]
fn assert_unprivileged(proxy: &Proxy) {
    let ids = [NOBODY; 4].map(|id| id.to_string()).join("\t");
    let none = "0000000000000000";
    for task in fs::read_dir(format!("/proc/{}/task", proxy.pid())).unwrap() {
        // A thread may end meanwhile.
        let Ok(status) = fs::read_to_string(task.unwrap().path().join("status")) else {
            continue;
        };
        for (key, expected) in [
            ("Uid:", &*ids),
            ("Gid:", &*ids),
            ("Groups:", ""),
            ("CapPrm:", none),
            ("CapEff:", none),
            ("CapAmb:", none),
            ("NoNewPrivs:", "1"),
        ] {
            let value = status.lines().find_map(|line| line.strip_prefix(key));
            assert_eq!(value.map(str::trim), Some(expected), "{key} in {status}");
        }
    }
}

#[track_caller]
fn wait_for_log(proxy: &Proxy, text: &str) {
    eventually(text, || proxy.stderr().contains(text));
}

#[test]
#[ignore = "needs root"]
fn node_gives_up_root_and_keeps_its_low_ports_through_an_upgrade() {
    tool::needs("root");
    let upstream = Upstream::named("b");
    let low = low_address(443);
    let settings = Settings::http_to(&[&upstream])
        .with_store()
        .access_log("json")
        .section(&format!(
            "[[listener]]\nname = \"low\"\naddress = \"{low}\"\ntls = {{}}\nhttp3 = {{}}"
        ))
        .section("[[site]]\nhosts = \"a.test\"\nlisteners = \"low\"\ngroup = \"app\"")
        .section("[tls]\ncertificate_directory = \"DIRECTORY\"");
    let mut proxy = Proxy::started_as(&settings, &with_user);
    assert_eq!(proxy.client().get("/").status(), 200);
    assert_unprivileged(&proxy);
    for name in ["store.redb", "access.log", "admin.sock"] {
        let owner = fs::metadata(proxy.directory().join(name)).unwrap().uid();
        assert_eq!(owner, NOBODY, "{name}");
    }

    let reply = proxy.api().patch("/v1/settings", json!({"user": "root"}));
    assert!(
        format!("{reply:?}").contains("process setting"),
        "{reply:?}"
    );
    let first_open = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").unwrap();
    if first_open.trim().parse::<u16>().unwrap() > 81 {
        let listener = json!({"address": low_address(81), "protocol": "tcp", "group": "app"});
        let reply = proxy.api().put("/v1/listeners/new", listener);
        let advice = "start weir again as root";
        assert!(format!("{reply:?}").contains(advice), "{reply:?}");
    }

    proxy.upgrade();
    assert_eq!(proxy.client().get("/").status(), 200);
    TcpStream::connect(low).unwrap();
    assert_unprivileged(&proxy);
    assert!(!proxy.stderr().contains("running as root"));
}

#[test]
#[ignore = "needs root"]
fn files_that_only_root_may_use_are_reported_with_what_to_grant() {
    tool::needs("root");
    let upstream = Upstream::named("b");
    let private = tempfile::tempdir().unwrap();
    let certificate = private.path().join("site.pem");
    let issued = Ca::new().issue(&["a.test"]);
    fs::write(&certificate, issued.certificate + &issued.key).unwrap();
    fs::set_permissions(&certificate, Permissions::from_mode(0o600)).unwrap();
    let settings = Settings::http_to(&[&upstream])
        .access_log("json")
        .section("[acme]\nstorage = \"DIRECTORY/absent/acme.json\"")
        .section(&format!("[[certificate]]\ncert_file = {certificate:?}"));
    let proxy = Proxy::started_as(&settings, &with_user);
    wait_for_log(&proxy, "renewed certificates will not be loaded");
    wait_for_log(&proxy, "site.pem: permission denied; allow user");
    assert!(!proxy.stderr().contains("acme.json"), "{}", proxy.stderr());

    let log = proxy.directory().join("access.log");
    chown(&log, Some(0), Some(0)).unwrap();
    proxy.signal(Signal::USR1);
    wait_for_log(&proxy, "to write to it and to its directory");
    assert_eq!(proxy.client().get("/").status(), 200);
}

#[test]
#[ignore = "needs root"]
fn node_does_not_start_without_its_directory_of_certificates() {
    tool::needs("root");
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(&directory, Permissions::from_mode(0o700)).unwrap();
    let upstream = Upstream::named("b");
    let mut proxy = Settings::http_to(&[&upstream])
        .workers(&format!("1\nuser = \"{NOBODY}:{NOBODY}\""))
        .section(&format!(
            "[tls]\ncertificate_directory = {:?}",
            directory.path()
        ))
        .launch();
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(1));
    assert!(proxy.stderr().contains("to read it"), "{}", proxy.stderr());
}

#[test]
#[ignore = "needs root"]
fn node_that_stays_root_warns() {
    tool::needs("root");
    let upstream = Upstream::named("b");
    let proxy = Settings::http_to(&[&upstream]).start();
    wait_for_log(&proxy, "WARN running as root");
}
