//! weir in Kubernetes: a real API server, and the Helm chart with its settings and rights.

mod api_server;

use std::io::Write as _;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;

use self::api_server::{ApiServer, PATIENCE};
use crate::support::port::{Port, listens};
use crate::support::{Client, Settings, Upstream, eventually_within};

const EXAMPLE: &str = include_str!("../../../config/examples/gateway.yaml");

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

/// An Ingress that lets in only the user `me` with the password `secret`.
const PROTECTED: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: protected
  annotations:
    nginx.ingress.kubernetes.io/auth-type: basic
    nginx.ingress.kubernetes.io/auth-secret: users
spec:
  ingressClassName: weir
  rules:
    - host: protected.example.org
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: echo, port: {number: 80}}}}]
";

const USERS: &str = "
apiVersion: v1
kind: Secret
metadata: {name: users}
stringData: {auth: 'me:$apr1$weir$PiGTVPnLanMD6jMm5R9.l1'}
";

/// Returns the section `[kubernetes]` of the chart, without the path in the container.
fn chart_settings(server: &ApiServer) -> String {
    let file = server.kubectl("-n weir get configmap weir -o jsonpath={.data.weir\\.toml}");
    let lines = file.lines().skip_while(|line| *line != "[kubernetes]");
    let section = lines.take_while(|line| !line.is_empty());
    let kept = section.filter(|line| !line.starts_with("cache_file"));
    kept.collect::<Vec<_>>().join("\n")
}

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

/// Returns the name of the pod that responds, or else the status.
fn response(gateway: SocketAddr) -> String {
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
    server.start("first", "namespaces={default}");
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
            "{}\nkubeconfig = {:?}\nbind = \"{}\"\ncache_file = {cache:?}\ningress_http_port = {}",
            chart_settings(&server),
            server.file("weir"),
            gateway.ip(),
            gateway.port()
        ))
        .launch();
    wait_for("the token is rejected", || {
        proxy.stderr().contains("401 Unauthorized")
    });
    server.issue_token("weir");
    wait_for("the node is ready", || {
        listens(proxy.admin_address()) && proxy.admin("/ready").status() == 200
    });
    assert_eq!(response(gateway), "old");
    let reasons = "get httproutes -o jsonpath={..status..reason}";
    wait_for("the statuses are written", || {
        server.kubectl(reasons) == "UnsupportedValue ResolvedRefs Accepted ResolvedRefs"
    });
    check_tenant_resources(&server, gateway);

    // The next writes of the cache fail, as on a full disk.
    let draft = server.file("cache.json.new");
    wait_for("no write is in progress", || {
        std::fs::create_dir(&draft).is_ok()
    });
    server.apply(&(slice("old", &old, true) + &slice("new", &new, false)));
    wait_for("the pod that ends gets no requests", || {
        (0..20).all(|_| response(gateway) == "new")
    });
    wait_for("a write fails", || {
        proxy
            .stderr()
            .contains("cannot write kubernetes.cache_file")
    });
    std::fs::remove_dir(draft).unwrap();
    wait_for("the cache file has the new pod", || {
        std::fs::read_to_string(&cache).is_ok_and(|text| text.contains("\"name\":\"new\""))
    });

    server.kill();
    std::fs::remove_file(server.file("credential")).unwrap();
    proxy.kill_and_start();
    assert_eq!(response(gateway), "new");
    server.issue_token("weir");

    server.start("empty", "kind=DaemonSet");
    wait_for("the loss is noticed", || {
        assert_eq!(response(gateway), "new");
        let log = proxy.stderr();
        (["HTTPRoute", "EndpointSlice"].iter())
            .all(|kind| log.contains(&format!("lost 2 resources of the kind {kind}")))
    });
    server.apply(&format!("{example}{}", slice("restored", &old, false)));
    wait_for("the restored slice replaces the lost ones", || {
        (0..20).all(|_| response(gateway) == "old")
    });
    server.kubectl("delete httproute echo");
    wait_for("a deleted route goes", || response(gateway) == "404");

    let holder = "-n weir get leases -o jsonpath={..holderIdentity}";
    wait_for("the node holds the Lease", || {
        !server.kubectl(holder).is_empty()
    });
    proxy.signal(Signal::TERM);
    wait_for("the Lease is given up", || {
        server.kubectl(holder).is_empty()
    });
}

/// Checks Events, the record of hosts, and that a Secret is followed once something refers to it.
fn check_tenant_resources(server: &ApiServer, gateway: SocketAddr) {
    let status = || {
        let request = "GET / HTTP/1.1\r\nHost: protected.example.org\r\n\r\n";
        Client::connect(gateway).ask(request).status()
    };
    server.apply(&format!("{USERS}---{PROTECTED}"));
    wait_for("the Secret is read", || status() == 401);
    server.kubectl("delete secret users");
    wait_for("the Ingress closes without its Secret", || status() == 500);
    let events = "get events --field-selector source=weir -o jsonpath={..involvedObject.name}";
    wait_for("the owners get Events", || {
        let names = server.kubectl(events);
        names.contains("bad") && names.contains("protected")
    });
    server.apply(USERS);
    wait_for("the new Secret is read", || status() == 401);
    wait_for("the owners of hosts are recorded", || {
        let record = server.kubectl("-n weir get configmap weir-hosts -o jsonpath={.data.owners}");
        record.contains("default ")
    });
}
