//! The admin interface of a node with a minimal `[admin]` section or none, and clients that find it
//! without configuration.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use crate::support::port::Port;
use crate::support::proxy::kill;
use crate::support::{Api, Settings, Upstream, eventually};

/// A node that shares a runtime directory with its clients.
struct Node {
    directory: tempfile::TempDir,
    child: Child,
    _listener: Port,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn weir(directory: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_weir"));
    command.args(words).stdin(Stdio::null());
    command.env("RUNTIME_DIRECTORY", directory);
    command.env_remove("WEIR_ADMIN").env_remove("WEIR_TOKEN");
    command
}

/// Writes a configuration with these lines in `[admin]`, and returns the port of its listener.
fn configure(directory: &Path, lines: &str) -> Port {
    let settings = Settings::http_to(&[&Upstream::named("x")]);
    let text = settings.toml(directory);
    let (before, rest) = text.split_once("[admin]\n").unwrap();
    let (_, after) = rest.split_once('[').unwrap();
    let lines = lines.replace("DIRECTORY", &directory.to_string_lossy());
    let text = format!("{before}[admin]\n{lines}\n[{after}");
    fs::write(directory.join("weir.toml"), text).unwrap();
    settings.listeners[0].port.clone()
}

impl Node {
    /// Starts a node with these lines in `[admin]`; `DIRECTORY` stands for its directory.
    fn start(lines: &str) -> Node {
        let directory = tempfile::tempdir().unwrap();
        let listener = configure(directory.path(), lines);
        let child = Node::run(directory.path()).spawn().unwrap();
        let node = Node {
            directory,
            child,
            _listener: listener,
        };
        node.wait_until_ready();
        node
    }

    fn run(directory: &Path) -> Command {
        let file = directory.join("weir.toml");
        weir(directory, &["run", "-c", file.to_str().unwrap()])
    }

    fn wait_until_ready(&self) {
        eventually("the node answers at its socket", || {
            self.ctl(&["epoch"]).status.success()
        });
    }

    fn ctl(&self, words: &[&str]) -> Output {
        let words = [&["ctl"], words].concat();
        weir(self.directory.path(), &words).output().unwrap()
    }
}

#[test]
fn default_admin_socket_is_private_and_usable_after_a_kill() {
    let mut node = Node::start("");
    let socket = node.directory.path().join("admin.sock");
    let mode = fs::metadata(&socket).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let second = Node::run(node.directory.path()).output().unwrap();
    let said = String::from_utf8_lossy(&second.stderr).into_owned();
    assert_eq!(second.status.code(), Some(4), "{said}");
    let process = format!("weir, pid {}, is listening there", node.child.id());
    assert!(said.contains(&process), "{said}");
    kill(&mut node.child);
    assert!(socket.exists());
    node.child = Node::run(node.directory.path()).spawn().unwrap();
    node.wait_until_ready();
}

#[test]
fn without_an_admin_section_the_first_node_gets_the_socket_and_the_second_runs_without() {
    let directory = tempfile::tempdir().unwrap();
    let ports = [Port::fresh(), Port::fresh()];
    let start = |port: &Port, log: &str| {
        let text = format!(
            "workers = 1\n[[listener]]\nname = \"web\"\naddress = \"{}\"\n\
             [[site]]\nreturn = {{ status = 200 }}\n",
            port.address()
        );
        fs::write(directory.path().join("weir.toml"), text).unwrap();
        let log = directory.path().join(log);
        let mut command = Node::run(directory.path());
        command.stderr(fs::File::create(&log).unwrap());
        let node = Node {
            directory: tempfile::tempdir().unwrap(),
            child: command.spawn().unwrap(),
            _listener: port.clone(),
        };
        eventually("the node serves", || {
            let logged = fs::read_to_string(&log).unwrap();
            logged.contains("listener web serves")
        });
        (node, fs::read_to_string(&log).unwrap())
    };
    let (first, _) = start(&ports[0], "first.log");
    let (_second, logged) = start(&ports[1], "second.log");
    let owner = format!("weir, pid {}, is listening there", first.child.id());
    assert!(logged.contains(&owner), "{logged}");
    let exported = weir(directory.path(), &["export"]).output().unwrap();
    let text = String::from_utf8_lossy(&exported.stdout);
    assert!(
        text.contains(&ports[0].address().to_string()),
        "{exported:?}"
    );
}

#[test]
fn admin_socket_is_there_beside_an_address_and_belongs_to_the_first_node() {
    let ports = [Port::fresh(), Port::fresh()];
    let [first, second] = ports.each_ref().map(|port| port.address().to_string());
    // Starting it includes a command that finds the socket.
    let mut node = Node::start(&format!("address = \"{first}\""));
    let _listener = configure(node.directory.path(), &format!("address = \"{second}\""));
    let mut other = Node::run(node.directory.path())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    eventually("the second node answers at its address", || {
        node.ctl(&["--admin", &second, "epoch"]).status.success()
    });
    other.kill().unwrap();
    let said = other.wait_with_output().unwrap().stderr;
    let said = String::from_utf8_lossy(&said);
    assert!(said.contains(&format!("--admin {second}")), "{said}");
    assert!(node.ctl(&["epoch"]).status.success());

    kill(&mut node.child);
    let lost = node.ctl(&["epoch"]);
    let said = String::from_utf8_lossy(&lost.stderr);
    assert!(said.contains("try --admin 127."), "{said}");
}

#[test]
fn generated_token_is_found_by_clients_with_the_same_runtime_directory() {
    let port = Port::fresh();
    let address = port.address().to_string();
    let lines = format!("address = \"{address}\"\nunix = \"DIRECTORY/admin.sock\"");
    let node = Node::start(&lines);
    let rejected = Api::at(port.address()).get("/v1/export");
    rejected.rejected(401);
    assert!(rejected.text.contains("--token-file"), "{rejected:?}");
    let found = node.ctl(&["--admin", &address, "status"]);
    assert!(found.status.success(), "{found:?}");
    let exported = weir(node.directory.path(), &["export", "--admin", &address]).output();
    assert!(exported.unwrap().status.success());

    // A node that cannot bind the address leaves the token unchanged.
    let file = node.directory.path().join("weir.toml");
    let text = fs::read_to_string(&file).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with("unix"));
    fs::write(&file, lines.collect::<Vec<_>>().join("\n")).unwrap();
    let second = Node::run(node.directory.path()).output().unwrap();
    assert_eq!(second.status.code(), Some(4), "{second:?}");
    let found = node.ctl(&["--admin", &address, "status"]);
    assert!(found.status.success(), "{found:?}");

    let other = tempfile::tempdir().unwrap();
    let stranger = weir(other.path(), &["ctl", "--admin", &address, "status"]).output();
    assert_eq!(stranger.unwrap().status.code(), Some(1));
}
