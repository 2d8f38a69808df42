//! Real Redis servers have one writer, through a reload, an upgrade, a failover and a restart.

use std::process::{Child, Command, Stdio};

use crate::support::port::{Port, listens};
use crate::support::proxy::kill;
use crate::support::tool::needs;
use crate::support::{Proxy, Settings, Wire, eventually};

struct Redis(Child);

impl Redis {
    fn start(port: &Port) -> Redis {
        let address = port.address();
        let child = Command::new("redis-server")
            .args(["--bind", &address.ip().to_string()])
            .args(["--port", &address.port().to_string(), "--save", ""])
            .stdout(Stdio::null())
            .spawn();
        let redis = Redis(child.unwrap());
        eventually("Redis listens", || listens(address));
        redis
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        kill(&mut self.0);
    }
}

/// Returns the reply to a command; it is empty if the session has ended.
fn command(session: &mut Wire, line: &str) -> String {
    session.try_send(format!("{line}\r\n"));
    String::from_utf8(session.read_some().unwrap_or_default()).unwrap()
}

fn is_at(session: &mut Wire, port: &Port) -> bool {
    command(session, "CONFIG GET port").contains(&port.address().port().to_string())
}

fn reaches(proxy: &Proxy, port: &Port) -> bool {
    Wire::try_connect(proxy.address()).is_ok_and(|mut session| is_at(&mut session, port))
}

fn with_server(settings: &Settings, id: &str, port: &Port) -> Settings {
    settings
        .clone()
        .backend(&format!("id = '{id}'\naddress = '{}'", port.address()))
}

fn failover(expected: &str) -> Settings {
    let step = format!("{{ send = \"ROLE\\r\\n\", expect = '{expected}' }}");
    Settings::tcp_to(&[])
        .workers("2")
        .group_with("policy", "'failover'")
        .group_with(
            "check",
            &format!("{{ interval = '300ms', dialogue = [{step}] }}"),
        )
}

#[test]
#[ignore = "needs redis-server"]
fn replica_gets_no_write_before_it_is_promoted() {
    needs("redis-server");
    let ports = [Port::fresh(), Port::fresh()];
    let primary = Redis::start(&ports[0]);
    let _replica = Redis::start(&ports[1]);
    let mut direct = Wire::connect(ports[1].address());
    // It needs only the role; a synchronization would write a file.
    command(&mut direct, "REPLICAOF 127.0.0.1 1");
    let empty = failover("master");
    let mut proxy = with_server(&empty, "primary", &ports[0]).start();
    let mut session = proxy.connect();
    assert_eq!(command(&mut session, "INCR n"), ":1\r\n");

    // The replica comes first, so only its check keeps it from taking over.
    proxy.reload(with_server(
        &with_server(&empty, "replica", &ports[1]),
        "primary",
        &ports[0],
    ));
    for count in 2..100 {
        if count == 50 {
            proxy.upgrade();
        }
        assert_eq!(
            command(&mut proxy.connect(), "INCR n"),
            format!(":{count}\r\n")
        );
    }
    assert_eq!(command(&mut session, "INCR n"), ":100\r\n");
    drop(primary);
    command(&mut direct, "REPLICAOF NO ONE");
    eventually("the replica takes over", || reaches(&proxy, &ports[1]));
}

#[test]
#[ignore = "needs redis-server"]
fn stale_server_returns_only_by_command_and_then_ends_the_sessions_of_an_old_process() {
    needs("redis-server");
    let ports = [Port::fresh(), Port::fresh()];
    let first = Redis::start(&ports[0]);
    let _second = Redis::start(&ports[1]);
    let empty = failover(".").group_with("failback", "'none'").with_store();
    // The order of the configuration counts, and not that of the ids.
    let mut proxy = with_server(&with_server(&empty, "z", &ports[0]), "a", &ports[1]).start();
    assert!(reaches(&proxy, &ports[0]));
    drop(first);
    eventually("the maintenance is stored", || {
        proxy.ctl().run("history").contains("maint")
    });
    let _first = Redis::start(&ports[0]);
    proxy.kill_and_start();

    let mut old = proxy.connect();
    assert!(is_at(&mut old, &ports[1]));
    proxy.upgrade();
    assert!(reaches(&proxy, &ports[1]) && is_at(&mut old, &ports[1]));
    assert!(
        proxy
            .status()
            .to_string()
            .contains("group app uses a instead of z")
    );
    proxy.ctl().run("backend ready app z");
    eventually("it takes over again", || reaches(&proxy, &ports[0]));
    assert_eq!(command(&mut old, "INCR n"), "");
}
