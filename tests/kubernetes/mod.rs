//! weir in Kubernetes: a real API server, the manifests of `config/deploy/kubernetes`, and their
//! rights.

mod api_server;

use std::io::Write as _;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use self::api_server::{ApiServer, PATIENCE};
use crate::support::port::{Port, listens};
use crate::support::{Client, Settings, Upstream, eventually_within};

const EXAMPLE: &str = include_str!("../../config/deploy/kubernetes/example.yaml");

/// A route that the API server accepts and weir does not.
const BAD_ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: bad}
spec:
  parentRefs: [{name: web}]
  hostnames: [echo.example.org]
  rules: [{matches: [{path: {type: RegularExpression, value: '/('}}]}]
";

/// Returns an address of this machine that is not on loopback, which endpoints must not be.
fn own_address() -> IpAddr {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    // This only chooses a route, and sends nothing.
    socket.connect("198.51.100.1:9").expect("a default route");
    socket.local_addr().unwrap().ip()
}

fn pod(name: &str) -> Upstream {
    Upstream::named_at(name, &format!("{}:0", own_address())).unwrap()
}

/// Returns an EndpointSlice of the Service `echo` with one pod.
fn slice(name: &str, pod: &Upstream, is_terminating: bool) -> String {
    let (ip, port) = (pod.address().ip(), pod.address().port());
    format!(
        "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n\
         metadata: {{name: {name}, labels: {{kubernetes.io/service-name: echo}}}}\n\
         ports: [{{name: '', port: {port}}}]\n\
         endpoints: [{{addresses: [{ip}], conditions: {{terminating: {is_terminating}}}}}]\n"
    )
}

/// Returns the name of the pod that answers, or else the status.
fn answer(gateway: SocketAddr) -> String {
    let request = "GET / HTTP/1.1\r\nHost: echo.example.org\r\n\r\n";
    let response = Client::connect(gateway).ask(request);
    match response.status() {
        200 => response.text(),
        status => status.to_string(),
    }
}

#[track_caller]
fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    eventually_within(PATIENCE, what, || {
        let holds = condition();
        if !holds {
            std::thread::sleep(Duration::from_millis(100));
        }
        holds
    });
}

#[test]
#[ignore = "needs etcd, kube-apiserver and the definitions of the Gateway API"]
fn example_is_served_whatever_happens_to_the_api_server() {
    let Some(definitions) = std::env::var_os("GATEWAY_API") else {
        // Bypasses the test harness, which shows only the output of failing tests.
        let note = "\nLeft out: the test with Kubernetes, because GATEWAY_API is not set.\n";
        return std::io::stderr().write_all(note.as_bytes()).unwrap();
    };
    let mut server = ApiServer::new(Path::new(&definitions));
    server.start("first");
    let (port, old, new) = (Port::fresh(), pod("old"), pod("new"));
    let gateway = port.address();
    let example = EXAMPLE.replace("HTTP, port: 80", &format!("HTTP, port: {}", gateway.port()));
    server.apply(&format!(
        "{example}---{BAD_ROUTE}{}",
        slice("old", &old, false)
    ));
    let cache = server.file("cache.json");
    let mut proxy = Settings::new()
        .section(&format!(
            "[kubernetes]\nkubeconfig = {:?}\nbind = \"{}\"\ncache_file = {cache:?}",
            server.file("weir"),
            gateway.ip()
        ))
        .launch();
    wait_for("the node is ready", || {
        listens(proxy.admin_address()) && proxy.admin("/ready").status() == 200
    });
    assert_eq!(answer(gateway), "old");
    let reasons = "get httproutes -o jsonpath={..status..reason}";
    wait_for("the statuses are written", || {
        server.kubectl(reasons) == "UnsupportedValue ResolvedRefs Accepted ResolvedRefs"
    });
    server.kubectl("create --dry-run=server -f own/deployment.yaml -f own/daemonset.yaml");

    server.apply(&(slice("old", &old, true) + &slice("new", &new, false)));
    wait_for("the pod that ends gets no requests", || {
        (0..20).all(|_| answer(gateway) == "new")
    });
    wait_for("the cache file has the new pod", || {
        std::fs::read_to_string(&cache).is_ok_and(|text| text.contains("\"name\":\"new\""))
    });

    server.kill();
    proxy.kill_and_start();
    assert_eq!(answer(gateway), "new");

    server.start("empty");
    wait_for("the loss is noticed", || {
        assert_eq!(answer(gateway), "new");
        let log = proxy.stderr();
        (["HTTPRoute", "EndpointSlice"].iter())
            .all(|kind| log.contains(&format!("lost 2 resources of the kind {kind}")))
    });
    server.apply(&format!("{example}{}", slice("restored", &old, false)));
    wait_for("the restored slice replaces the lost ones", || {
        (0..20).all(|_| answer(gateway) == "old")
    });
    server.kubectl("delete httproute echo");
    wait_for("a deleted route goes", || answer(gateway) == "404");
}
