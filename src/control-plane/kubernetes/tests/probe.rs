//! Routes requests by the configuration that a cluster has become.

use std::sync::Arc;

use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_planner::compile::plan;
use weir_planner::discovered::Resolved;
use weir_planner::explain::{HypotheticalRequest, RouteOutcome, explain};
use weir_planner::registry::Registry;

use super::*;

pub(super) struct Probe(Arc<Table>);

impl Probe {
    pub(super) fn for_cluster(cluster: &TestCluster) -> Probe {
        let config = validate(&cluster.process, &cluster.document).unwrap();
        let planned = plan(
            &config,
            &Resolved::default(),
            Epoch(1),
            &mut Registry::new(1),
        );
        Probe(planned.table)
    }

    /// Returns what a client gets for a URL: the Service and the target that it sees, or a status
    /// and a location. The kind of authentication precedes them.
    pub(super) fn ask(&self, url: &str) -> String {
        self.ask_with(url, |_| {})
    }

    pub(super) fn ask_with(&self, url: &str, edit: impl Fn(&mut HypotheticalRequest)) -> String {
        let (scheme, rest) = url.split_once("://").unwrap();
        let (host, target) = rest.split_at(rest.find('/').unwrap());
        let mut request = HypotheticalRequest {
            method: "GET".to_owned(),
            host: host.to_owned(),
            target: target.to_owned(),
            client: Some([198, 51, 100, 1].into()),
            is_secure: scheme == "https",
            ..HypotheticalRequest::default()
        };
        edit(&mut request);
        let port = if scheme == "https" { 443 } else { 80 };
        let mut listeners = self.0.listeners.iter().flatten();
        let Some(listener) = listeners.find(|listener| listener.address.port() == port) else {
            return "refused".to_owned();
        };
        let explanation = explain(&self.0, listener, &request, 0);
        let changes = explanation.changes.iter();
        let mut lines = changes.flat_map(|changes| changes.request.iter().chain(&changes.response));
        let outcome = match explanation.outcome {
            RouteOutcome::Group(group) => match self.0.group(group).name().split('.').nth(2) {
                Some(service) => {
                    let new = lines.find_map(|line| line.strip_prefix("+ GET "));
                    let new = new.map(|line| line.trim_end_matches(" HTTP/1.1"));
                    format!("{service} {}", new.unwrap_or(target))
                }
                None => "500".to_owned(),
            },
            RouteOutcome::Local => {
                let (status, location) = explanation.response.unwrap();
                let set = lines.find_map(|line| line.strip_prefix("+ Location: "));
                let location = location.as_deref().or(set).unwrap_or_default();
                format!("{status} {location}").trim_end().to_owned()
            }
            RouteOutcome::Denied => return "403".to_owned(),
            RouteOutcome::NoRoute => "404".to_owned(),
            RouteOutcome::Misdirected => "421".to_owned(),
            RouteOutcome::Ambiguous | RouteOutcome::Rejected(_) => "400".to_owned(),
        };
        match explanation.access.authentication {
            Some(_) => format!("login, {outcome}"),
            None => outcome,
        }
    }

    /// Checks lines of a URL and its outcome, separated by ` -> `.
    #[track_caller]
    pub(super) fn check(cluster: &TestCluster, lines: &str) {
        let probe = Probe::for_cluster(cluster);
        for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (url, expected) = line.split_once(" -> ").unwrap();
            assert_eq!(probe.ask(url), expected, "{url}: {:#?}", cluster.warnings);
        }
    }
}

/// An Ingress in the making.
pub(super) struct TestIngress {
    name: String,
    resource: Value,
}

impl TestIngress {
    /// Creates an Ingress without paths. `name` is `NAMESPACE/NAME`.
    pub(super) fn new(name: &str, host: &str) -> TestIngress {
        let rules = json!([{"host": host, "http": {"paths": []}}]);
        TestIngress {
            name: name.to_owned(),
            resource: json!({"spec": {"ingressClassName": "weir", "rules": rules}}),
        }
    }

    pub(super) fn path(mut self, kind: &str, path: &str, service: &str) -> TestIngress {
        let backend = json!({"service": {"name": service, "port": {"number": 80}}});
        let paths = &mut self.resource["spec"]["rules"][0]["http"]["paths"];
        let path = json!({"path": path, "pathType": kind, "backend": backend});
        paths.as_array_mut().unwrap().push(path);
        self
    }

    pub(super) fn with(mut self, annotation: &str, value: &str) -> TestIngress {
        let key = format!("nginx.ingress.kubernetes.io/{annotation}");
        self.resource["metadata"]["annotations"][key] = value.into();
        self
    }

    pub(super) fn tls(mut self, host: &str, secret: &str) -> TestIngress {
        self.resource["spec"]["tls"] = json!([{"hosts": [host], "secretName": secret}]);
        self
    }

    pub(super) fn text(&self) -> String {
        format!("Ingress {}: {}\n", self.name, self.resource)
    }

    pub(super) fn apply(&self, cluster: &mut TestCluster) {
        cluster.apply(&self.text());
    }
}
