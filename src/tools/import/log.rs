//! Lines of access logs: the combined format, HAProxy's `httplog`, and JSON.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::net::IpAddr;
use std::path::Path;

use serde_json::Value;
use weir_config::Config;
use weir_telemetry::access_log::text_line::{HttplogFields, TextLine};

use crate::model::LogHints;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct OldRequest<'l> {
    pub(crate) client: Option<IpAddr>,
    pub(crate) method: &'l str,
    pub(crate) target: &'l str,
    pub(crate) host: Option<&'l str>,
    pub(crate) port: Option<u16>,
    pub(crate) is_tls: Option<bool>,
    pub(crate) frontend: Option<&'l str>,
    pub(crate) headers: Vec<(&'l str, &'l str)>,
    pub(crate) status: u16,
    pub(crate) responder: LoggedResponder<'l>,
}

/// The sender of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum LoggedResponder<'l> {
    #[default]
    Unknown,
    Proxy,
    /// A backend of HAProxy, by its name.
    Backend(&'l str),
    /// A server, by its address.
    Upstream(&'l str),
}

pub(crate) struct LogReader<'a> {
    path: &'a Path,
    hints: &'a LogHints,
    /// The host for lines without one.
    host: Option<&'a str>,
}

const LINE_BYTES_MAX: u64 = 256 << 10;

impl<'a> LogReader<'a> {
    /// Prepares to read a log. Lines without a host get `host`, or that of the one server that
    /// writes to the file, or any host if `config` does the same for all.
    pub(crate) fn new(
        path: &'a Path,
        host: Option<&'a str>,
        hints: &'a LogHints,
        config: &Config,
    ) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Rotation appends to the name.
        let writers = hints
            .hosts
            .iter()
            .filter(|(file, _)| name.starts_with(&**file));
        let hosts: Vec<&str> = writers
            .flat_map(|(_, hosts)| hosts)
            .map(String::as_str)
            .collect();
        let only = hosts
            .first()
            .filter(|first| hosts.iter().all(|host| host == *first));
        let depends_on_host = config.sites.iter().any(|site| {
            let mut headers = site.routes.iter().flat_map(|route| {
                route
                    .headers
                    .iter()
                    .chain(route.not.iter().flat_map(|not| &not.headers))
            });
            !site.hosts.is_empty() || headers.any(|header| &*header.name == "host")
        });
        let any = (!depends_on_host).then_some("");
        let host = host.or(only.copied()).or(any);
        LogReader {
            path,
            hints,
            host: host.map(|host| if host.is_empty() { "localhost" } else { host }),
        }
    }

    /// Calls `visit` with the number of each line and its request, until it returns false. Returns
    /// the number of lines without a request.
    ///
    /// # Errors
    /// If the file cannot be read, has no request, or has one whose host is not known.
    pub(crate) fn read(
        &self,
        visit: &mut dyn FnMut(u64, &OldRequest<'_>) -> bool,
    ) -> Result<u64, String> {
        let name = self.path.display();
        let mut input: Box<dyn BufRead> = if self.path == Path::new("-") {
            Box::new(io::stdin().lock())
        } else {
            let file = File::open(self.path).map_err(|error| format!("{name}: {error}"))?;
            Box::new(BufReader::with_capacity(1 << 16, file))
        };
        let mut bytes = Vec::new();
        let mut number = 0;
        let mut skipped = 0;
        loop {
            bytes.clear();
            let read = input
                .by_ref()
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut bytes);
            if read.map_err(|error| format!("{name}: {error}"))? == 0 {
                break;
            }
            number += 1;
            let line = String::from_utf8_lossy(&bytes);
            let object = line
                .starts_with('{')
                .then(|| serde_json::from_str(&line).ok())
                .flatten();
            let parsed = object
                .as_ref()
                .map_or_else(|| of_text(&line, self.hints), from_json);
            let Some(mut request) = parsed else {
                skipped += 1;
                continue;
            };
            request.host = request.host.or(self.host);
            if request.host.is_none() {
                return Err(format!(
                    "{name}:{number}: the line has no host, and the sites differ by host; fix: add \
                     --host NAME, or log the host (vhost_combined, JSON, capture request header \
                     Host)"
                ));
            }
            if !visit(number, &request) {
                break;
            }
        }
        if skipped == number {
            return Err(format!(
                "{name}:1: no line has a request in the combined format, httplog or JSON; fix: \
                 for a compressed log, write zcat FILE | weir import --log - ..."
            ));
        }
        Ok(skipped)
    }
}

impl<'l> OldRequest<'l> {
    /// Creates a request from a method and a path or URL.
    pub(crate) fn new(method: &'l str, url: &'l str) -> Option<OldRequest<'l>> {
        let mut request = OldRequest {
            method,
            target: url,
            ..OldRequest::default()
        };
        if !url.starts_with('/') {
            let (scheme, rest) = url.split_once("://")?;
            let (host, target) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            request.is_tls = Some(scheme == "https");
            request.host = Some(host);
            request.target = if target.is_empty() { "/" } else { target };
        }
        let is_method = !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_uppercase());
        is_method.then_some(request)
    }

    fn from_line(line: &'l str) -> Option<OldRequest<'l>> {
        let mut words = line.split(' ');
        OldRequest::new(words.next()?, words.next()?)
    }

    fn add_header(&mut self, name: &'l str, value: &'l str) {
        if matches!(value, "" | "-") {
            return;
        }
        if name.eq_ignore_ascii_case("host") {
            self.host = Some(value);
        } else {
            self.headers.push((name, value));
        }
    }
}

fn of_text<'l>(line: &'l str, hints: &'l LogHints) -> Option<OldRequest<'l>> {
    let line = TextLine::parse(line)?;
    let mut request = OldRequest::from_line(line.request)?;
    request.status = line.status;
    request.client = line.client.parse().ok();
    request.add_header("referer", line.referer);
    request.add_header("user-agent", line.user_agent);
    if let Some(host) = line.virtual_host {
        let (host, port) = host.rsplit_once(':').unwrap_or((host, ""));
        request.host = Some(host);
        request.port = port.parse().ok();
    }
    if let Some(fields) = line.httplog {
        add_httplog(&mut request, fields, hints);
    }
    Some(request)
}

fn add_httplog<'l>(request: &mut OldRequest<'l>, fields: HttplogFields<'l>, hints: &'l LogHints) {
    let is_local = fields.termination.starts_with(['L', 'P']);
    request.is_tls = Some(fields.frontend.ends_with('~'));
    let frontend = fields.frontend.trim_end_matches('~');
    request.frontend = Some(frontend);
    let has_no_server = fields.server.starts_with('<');
    request.responder = if has_no_server && (is_local || fields.backend == frontend) {
        LoggedResponder::Proxy
    } else {
        LoggedResponder::Backend(fields.backend)
    };
    let names = hints.captures.get(frontend).into_iter().flatten();
    for (name, value) in names.zip(fields.captures.split('|')) {
        request.add_header(name, value);
    }
}

fn from_json(object: &Value) -> Option<OldRequest<'_>> {
    let mut request = match text(object, &["request", "http_request", "request_line"])
        .and_then(OldRequest::from_line)
    {
        Some(request) => request,
        None => OldRequest::new(
            text(object, &["request_method", "method", "http_method"])?,
            text(
                object,
                &["request_uri", "target", "uri", "url", "path", "http_uri"],
            )?,
        )?,
    };
    request.status = number(object, &["status", "status_code", "response_status"])?;
    request.port = number(object, &["server_port", "frontend_port"]);
    request.client = text(
        object,
        &["remote_addr", "client_ip", "client_address", "client"],
    )
    .and_then(|address| address.parse().ok());
    request.is_tls = text(object, &["scheme"])
        .map(|scheme| scheme == "https")
        .or(request.is_tls);
    request.frontend =
        text(object, &["frontend_name", "frontend"]).map(|name| name.trim_end_matches('~'));
    for (name, names) in [
        ("host", &["host", "http_host", "vhost"][..]),
        (
            "referer",
            &["http_referer", "http_referrer", "referer", "referrer"],
        ),
        ("user-agent", &["http_user_agent", "user_agent"]),
    ] {
        request.add_header(name, text(object, names).unwrap_or_default());
    }
    request.responder = match (
        text(object, &["backend_name"]),
        text(object, &["upstream_addr", "upstream"]),
    ) {
        (Some(_), _)
            if text(object, &["server_name"]).is_some_and(|name| name.starts_with('<')) =>
        {
            LoggedResponder::Proxy
        }
        (Some(name), _) => LoggedResponder::Backend(name),
        (_, Some("" | "-")) => LoggedResponder::Proxy,
        (_, Some(addresses)) => LoggedResponder::Upstream(addresses.rsplit(' ').next()?),
        _ => LoggedResponder::Unknown,
    };
    Some(request)
}

/// Returns the first of the fields `names` that an object has.
fn field<'v>(object: &'v Value, names: &[&str]) -> Option<&'v Value> {
    names.iter().find_map(|name| object.get(name))
}

fn text<'v>(object: &'v Value, names: &[&str]) -> Option<&'v str> {
    field(object, names)?.as_str()
}

fn number(object: &Value, names: &[&str]) -> Option<u16> {
    match field(object, names)? {
        Value::String(digits) => digits.parse().ok(),
        value => u16::try_from(value.as_u64()?).ok(),
    }
}
