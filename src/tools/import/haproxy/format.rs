//! The formats of HAProxy, such as `%[src]`, as texts with the variables of weir.

use super::acl::{AclReader, SampleFetch};
use crate::keys::without_variables;

impl AclReader<'_, '_> {
    /// Returns a format as a text with the variables of weir; `{unknown}` stands for the others.
    pub(super) fn text(&self, format: &str) -> String {
        let mut parts = format.split('%');
        let mut text = without_variables(parts.next().unwrap_or_default());
        while let Some(part) = parts.next() {
            let (name, rest) = match part.strip_prefix('[').and_then(|it| it.split_once(']')) {
                Some((fetch, rest)) => (self.variable(&self.fetch(fetch)), rest),
                None if part.is_empty() => {
                    text += &format!("%{}", without_variables(parts.next().unwrap_or_default()));
                    continue;
                }
                None => {
                    let rest = part.trim_start_matches(char::is_alphabetic);
                    let name = match &part[..part.len() - rest.len()] {
                        "ci" => "client_address",
                        "cp" => "client_port",
                        "fp" => "server_port",
                        "ID" => "request_id",
                        "HU" => "request_uri",
                        "HP" => "path",
                        "ST" => "status",
                        "s" => "backend",
                        "b" => "group",
                        _ => "unknown",
                    };
                    (name.to_owned(), rest)
                }
            };
            text += &format!("{{{name}}}{}", without_variables(rest));
        }
        text.replace("?{bare_query}", "{query}")
    }

    fn variable(&self, fetch: &SampleFetch) -> String {
        let captures = self.proxy.all("capture");
        let mut captured = captures
            .iter()
            .filter(|it| it.word(1) == "request")
            .map(|it| it.word(3));
        let header = match &*fetch.name {
            "hdr" => Some(&*fetch.argument),
            "capture.req.hdr" => fetch.argument.parse().ok().and_then(|at| captured.nth(at)),
            _ => None,
        };
        let converters: Vec<_> = fetch
            .converters
            .iter()
            .map(|(name, it)| (&**name, &**it))
            .collect();
        let name = match (&*fetch.name, header, &converters[..]) {
            (_, Some(name), []) => {
                return format!("http_{}", name.to_ascii_lowercase().replace('-', "_"));
            }
            (_, Some("host" | "Host"), [("field", "1,:") | ("host_only" | "lower", _)]) => "host",
            ("ssl_fc", _, [("iif", "https,http")]) => "scheme",
            (_, _, [_, ..]) => "unknown",
            ("src", ..) => "client_address",
            ("src_port", ..) => "client_port",
            ("dst_port", ..) => "server_port",
            ("path", ..) => "path",
            ("query", ..) => "bare_query",
            ("url" | "pathq" | "capture.req.uri", ..) => "request_uri",
            ("unique-id" | "uuid", ..) => "request_id",
            ("ssl_c_s_dn", ..) if fetch.argument.is_empty() => "client_subject",
            ("srv_name", ..) => "backend",
            ("be_name", ..) => "group",
            _ => "unknown",
        };
        name.to_owned()
    }
}
