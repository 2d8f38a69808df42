//! Asks the new configuration about each request of an old log, with the code of `weir explain`.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Write as _;
use std::sync::Arc;

use weir_balance::table::{Listener, Protocol, Table};
use weir_base::epoch::Epoch;
use weir_config::Config;
use weir_planner::compile::plan;
use weir_planner::discovered::Resolved;
use weir_planner::explain::{Explanation, HypotheticalRequest, RouteOutcome, explain_destination};
use weir_planner::registry::Registry;
use weir_tls::TlsFiles;

use crate::log::{LogReader, LoggedResponder, OldRequest};
use crate::model::LogHints;
use crate::report::printable;

/// Counts requests by the way in which they differ, and keeps the first of each kind.
#[derive(Default)]
pub(crate) struct DifferenceCounts {
    kinds: HashMap<String, (u64, String)>,
    pub(crate) total: u64,
}

impl DifferenceCounts {
    pub(crate) fn add(&mut self, mut kind: String, example: impl FnOnce() -> String) {
        const KINDS_MAX: usize = 1000;
        if self.kinds.len() >= KINDS_MAX && !self.kinds.contains_key(&kind) {
            kind = "other differences".to_owned();
        }
        self.total += 1;
        self.kinds.entry(kind).or_insert_with(|| (0, example())).0 += 1;
    }

    /// Writes the kinds, the most frequent first.
    pub(crate) fn write(&self, title: &str, out: &mut String) {
        let mut kinds: Vec<_> = self.kinds.iter().collect();
        kinds.sort_by_key(|(kind, (count, _))| (std::cmp::Reverse(*count), *kind));
        if !kinds.is_empty() {
            let _ = writeln!(out, "{title}");
            for (kind, (count, example)) in kinds {
                let _ = writeln!(out, "{count:>9}  {}", printable(kind));
                let _ = writeln!(out, "{:9}  {}", "", printable(example));
            }
            out.push('\n');
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LogAgreement {
    Same,
    /// weir forwards it, and the log does not tell whether the old proxy responded itself.
    Uncertain,
    Differs,
}

struct LogReplay<'a> {
    table: &'a Table,
    config: &'a Config,
    hints: &'a LogHints,
    /// The http listeners, those with TLS first.
    listeners: Vec<&'a Arc<Listener>>,
    /// For each group whose backends all have addresses, these.
    addresses: HashMap<&'a str, Vec<String>>,
    sketch: HypotheticalRequest,
    differences: DifferenceCounts,
    uncertain: DifferenceCounts,
    requests: u64,
    without_listener: u64,
    without_responder: u64,
}

/// Returns the result of a replay as text, and whether all requests go where they went.
///
/// # Errors
/// As for [`LogReader::read`].
pub(crate) fn replay(
    config: &Config,
    tls_files: TlsFiles,
    hints: &LogHints,
    log: &LogReader<'_>,
) -> Result<(String, bool), String> {
    // A site without a certificate is not served over TLS, so the table depends on the files.
    let mut resolved = Resolved::default();
    resolved.tls.files = Arc::new(tls_files);
    let table = plan(config, &resolved, Epoch(1), &mut Registry::new(1)).table;
    let all = table.listeners.iter().flatten();
    let mut listeners: Vec<_> = all
        .filter(|listener| listener.config.protocol == Protocol::Http)
        .collect();
    listeners.dedup_by_key(|listener| (Arc::clone(&listener.config.name), listener.address.port()));
    listeners.sort_by_key(|listener| listener.config.tls.is_none());
    let groups = table.groups.iter().zip(&config.groups);
    let addresses = groups
        .filter(|(group, written)| group.backends().len() == written.backends.len())
        .map(|(group, _)| {
            let backends = group.backends().iter();
            (
                group.name(),
                backends
                    .map(|backend| backend.address.to_string())
                    .collect(),
            )
        });
    let mut replay = LogReplay {
        table: &table,
        config,
        hints,
        listeners,
        addresses: addresses.collect(),
        sketch: HypotheticalRequest::default(),
        differences: DifferenceCounts::default(),
        uncertain: DifferenceCounts::default(),
        requests: 0,
        without_listener: 0,
        without_responder: 0,
    };
    let skipped = log.read(&mut |line, request| {
        replay.ask(line, request);
        true
    })?;
    Ok((replay.text(skipped), replay.differences.total == 0))
}

impl LogReplay<'_> {
    fn ask(&mut self, line: u64, request: &OldRequest<'_>) {
        self.requests += 1;
        self.without_responder += u64::from(request.responder == LoggedResponder::Unknown);
        self.describe(request);
        let ports = request.frontend.and_then(|name| self.hints.ports.get(name));
        let candidates = self.listeners.iter().filter(|listener| {
            let old_port = self.hints.listener_ports.get(&*listener.config.name);
            let port = old_port.copied().unwrap_or(listener.address.port());
            request
                .is_tls
                .is_none_or(|is_tls| is_tls == listener.config.tls.is_some())
                && request.port.is_none_or(|logged| logged == port)
                && ports.is_none_or(|ports| ports.contains(&port))
        });
        self.without_listener += u64::from(candidates.clone().nth(1).is_some());
        // Where the log does not tell the listener, the one that agrees best was probably it.
        let mut best: Option<(LogAgreement, &Listener, Explanation)> = None;
        for listener in candidates {
            self.sketch.is_secure = listener.config.tls.is_some();
            self.sketch.server_name = if self.sketch.is_secure {
                self.sketch
                    .host
                    .split(':')
                    .next()
                    .map(str::to_ascii_lowercase)
            } else {
                None
            };
            let explanation = explain_destination(self.table, listener, &self.sketch, 0);
            let agreement = self.agreement(request, &explanation);
            if best.as_ref().is_none_or(|(so_far, ..)| agreement < *so_far) {
                best = Some((agreement, listener, explanation));
            }
            if agreement == LogAgreement::Same {
                break;
            }
        }
        let (agreement, new) = match &best {
            Some((LogAgreement::Same, ..)) => return,
            Some((agreement, listener, explanation)) => {
                (*agreement, self.outcome(listener, explanation))
            }
            None => (LogAgreement::Differs, "has no such listener".to_owned()),
        };
        let old = match request.responder {
            LoggedResponder::Backend(name) | LoggedResponder::Upstream(name) => {
                format!("went to {name}")
            }
            LoggedResponder::Proxy | LoggedResponder::Unknown => format!("got {}", request.status),
        };
        let list = if agreement == LogAgreement::Differs {
            &mut self.differences
        } else {
            &mut self.uncertain
        };
        // The query may have secrets.
        let path = request.target.split('?').next().unwrap_or_default();
        list.add(format!("{old}; weir {new}"), || {
            format!("line {line}: {} {}{path}", request.method, self.sketch.host)
        });
    }

    fn describe(&mut self, request: &OldRequest<'_>) {
        let sketch = &mut self.sketch;
        let host = request.host.unwrap_or_default();
        request.method.clone_into(&mut sketch.method);
        request.target.clone_into(&mut sketch.target);
        host.clone_into(&mut sketch.host);
        sketch.client = request.client.map(|client| client.to_canonical());
        sketch
            .fields
            .resize(request.headers.len() + 1, Default::default());
        let headers = [("host", host)]
            .into_iter()
            .chain(request.headers.iter().copied());
        for (field, (name, value)) in sketch.fields.iter_mut().zip(headers) {
            name.clone_into(&mut field.0);
            value.clone_into(&mut field.1);
        }
    }

    fn agreement(&self, request: &OldRequest<'_>, explanation: &Explanation) -> LogAgreement {
        let old = request.status;
        let has_authentication = explanation.access.authentication.is_some();
        // These depend on bodies, timing and passwords.
        let is_accidental =
            matches!(old, 400 | 408 | 413 | 429 | 499) || old == 401 && has_authentication;
        let is_same = match (explanation.outcome, request.responder) {
            (RouteOutcome::Group(group), LoggedResponder::Backend(name)) => {
                let group = self.table.group(group).name();
                let own = self
                    .hints
                    .old_names
                    .get(group)
                    .map_or(group, String::as_str);
                own.split('/').next() == Some(name)
            }
            (RouteOutcome::Group(group), LoggedResponder::Upstream(address)) => {
                let group = self.table.group(group).name();
                // nginx logs the name of an upstream that has no live server.
                !address.contains(':')
                    || self
                        .addresses
                        .get(group)
                        .is_none_or(|known| known.iter().any(|own| own == address))
            }
            (_, LoggedResponder::Proxy | LoggedResponder::Unknown) if is_accidental => true,
            (RouteOutcome::Group(_), LoggedResponder::Proxy) => false,
            (RouteOutcome::Group(_), LoggedResponder::Unknown) => {
                if matches!(old, 301..=303 | 307 | 308 | 401 | 403) {
                    return LogAgreement::Uncertain;
                }
                old != 444
            }
            (_, LoggedResponder::Backend(_) | LoggedResponder::Upstream(_)) => {
                old == 503 && local_status(explanation) == 503
            }
            _ => local_status(explanation) == old,
        };
        if is_same {
            LogAgreement::Same
        } else {
            LogAgreement::Differs
        }
    }

    fn outcome(&self, listener: &Listener, explanation: &Explanation) -> String {
        let mut text = match explanation.outcome {
            RouteOutcome::Group(group) => {
                format!("sends it to group {}", self.table.group(group).name())
            }
            _ => format!("responds with {}", local_status(explanation)),
        };
        if let Some(at) = explanation.route {
            let site = listener.site(at);
            let _ = write!(text, " (site {}", site.name());
            if (at.route as usize) < site.config.routes.len() {
                let _ = write!(text, ", route {}", at.route + 1);
            }
            text.push(')');
        }
        text
    }

    fn text(&self, skipped: u64) -> String {
        let mut out = String::new();
        self.differences
            .write("Requests that weir would handle differently", &mut out);
        let title = "Redirects and rejections that are the same only if a backend sent them";
        self.uncertain.write(title, &mut out);
        out += "Not in the log, and so not tested\n  bodies, passwords, the pace of requests, the \
                targets of redirects\n";
        let routes = self.config.sites.iter().flat_map(|site| &site.routes);
        let headers = routes.flat_map(|route| {
            route
                .headers
                .iter()
                .chain(route.not.iter().flat_map(|not| &not.headers))
        });
        let names: BTreeSet<&str> = headers
            .map(|header| &*header.name)
            .filter(|name| *name != "host")
            .collect();
        out += "  headers, unless a line has them; the others count as absent";
        if !names.is_empty() {
            let _ = write!(out, " (routes test {})", Vec::from_iter(names).join(", "));
        }
        out.push('\n');
        if self.without_responder > 0 {
            let count = self.without_responder;
            let _ = writeln!(
                out,
                "  the backend of {count} requests: only their status is compared"
            );
        }
        if self.without_listener > 0 {
            let count = self.without_listener;
            let _ = writeln!(
                out,
                "  the port of {count} requests: they agree if they do on any listener"
            );
        }
        let different = self.differences.total;
        let uncertain = self.uncertain.total;
        let _ = writeln!(
            out,
            "\n{} requests: {} the same, {different} different, {uncertain} uncertain; {skipped} \
             lines without a request",
            self.requests,
            self.requests - different - uncertain,
        );
        out
    }
}

/// Returns the status of a request that no backend gets.
pub(crate) fn local_status(explanation: &Explanation) -> u16 {
    match (explanation.outcome, &explanation.response) {
        (_, Some((status, _))) => *status,
        (RouteOutcome::Denied, _) => 403,
        (RouteOutcome::NoRoute, _) => 404,
        (RouteOutcome::Misdirected, _) => 421,
        _ => 400,
    }
}
