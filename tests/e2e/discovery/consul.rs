//! A service in Consul, which cuts its responses over UDP short without saying so.

use std::process::{Child, Command, Stdio};

use serde_json::json;

use super::{shares, under_traffic};
use crate::support::port::Port;
use crate::support::{
    PATIENCE, ServerResponse, Settings, Upstream, eventually_within, proxy, tool,
};

const INSTANCES: usize = 40;

struct Agent(Child);

impl Drop for Agent {
    fn drop(&mut self) {
        proxy::kill(&mut self.0);
    }
}

#[test]
#[ignore = "needs Consul"]
fn all_instances_are_used_through_a_reload_and_an_upgrade() {
    let program = tool::cached("CONSUL", "consul/bin/consul");
    let upstreams: Vec<_> = (0..INSTANCES)
        .map(|number| Upstream::http(move |_| ServerResponse::text(number.to_string())))
        .collect();
    let services = upstreams.iter().map(|upstream| {
        let port = upstream.address().port();
        json!({"id": format!("app-{port}"), "name": "app", "port": port})
    });
    let ports: [Port; 3] = std::array::from_fn(|_| Port::fresh());
    let [dns, server, serf] = ports.each_ref().map(|port| port.address().port());
    let config = json!({
        "node_name": "test",
        "disable_update_check": true,
        "ports": {
            "dns": dns, "server": server, "serf_lan": serf, "serf_wan": -1, "http": -1, "grpc": -1
        },
        "services": Vec::from_iter(services),
    });
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("consul.json");
    std::fs::write(&file, config.to_string()).unwrap();
    let mut command = Command::new(program);
    command
        .args(["agent", "-dev", "-config-file"])
        .arg(file)
        .stdout(Stdio::null());
    let _agent = Agent(command.spawn().unwrap());

    let settings = Settings::http_to(&[])
        .backend("srv = \"_app._tcp.service.consul\"")
        .group_with("check", "{ path = \"/\" }")
        .section(&format!(
            "[dns]\nservers = \"127.0.0.1:{dns}\"\nrefresh = \"1s\""
        ));
    let mut proxy = settings.start();
    eventually_within(3 * PATIENCE, "all instances are used", || {
        proxy.client().get("/").status() == 200 && shares(&proxy, INSTANCES).len() == INSTANCES
    });
    proxy.reload(settings.group_with("retries", "0"));
    assert_eq!(shares(&proxy, INSTANCES).len(), INSTANCES);
    proxy.upgrade();
    assert_eq!(shares(&proxy, INSTANCES).len(), INSTANCES);
    let epoch = proxy.status()["epoch"].clone();
    under_traffic(&proxy, || {
        std::thread::sleep(std::time::Duration::from_secs(2))
    });
    assert_eq!(
        proxy.status()["epoch"]["found"],
        epoch["found"],
        "lookups change nothing"
    );
    assert_eq!(shares(&proxy, INSTANCES).len(), INSTANCES);
}
