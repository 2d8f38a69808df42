//! Hints for unknown keys: typing errors, keys that belong to another section, terms of HAProxy,
//! nginx and Envoy, and features that weir does not have.

use std::sync::LazyLock;

use super::declare::{Key, Section as _, Shape};
use super::problem::{Reader, nearest};
use super::removed_keys::{self, REMOVED_KEY};
use super::value::{Data, Place, TableEntry, Value};
use crate::Config;

/// Keys, each with its names in other proxies and common wrong names. If a word maps to several
/// keys, the one in the current section is chosen, or else the first.
const OTHER_WORDS: &str = "\
group: backend, cluster, groups, upstream
listener: frontend, listeners
site: server, sites, vhost, virtual_host
site.hosts: domains, host, hostname, server_name, server_names
site.listeners: entrypoints, listener
acme.directory: ca_server, caserver
acme.email: contact
certificate.cert_file: cert_file, crt, ssl_certificate
certificate.key_file: key, key_file, ssl_certificate_key
certificate.names: domains
listener.address: bind, listen, port
listener.client_address_header: real_ip_header
listener.connections_max: max_connections, maxconn
listener.connections_max_per_client: limit_conn
listener.forwarded: option forwardfor
listener.limits.age_max: keepalive_time, max_age, max_connection_age, max_connection_duration
site.group: backend, cluster, default_backend, pool, proxy_pass, reverse_proxy, service, upstream
site.error_page: errorfile, handle_errors, http-error, local_reply_config
site.error_page.intercept: intercept, proxy_intercept_errors
site.compression: compress, compressor, encode, gzip, zstd
site.compression.algorithms: encodings
site.compression.length_min: gzip_min_length, min_length, minsize-res
site.compression.types: gzip_types
site.cors.origins: allow_origin, allow_origins, allowed_origins
site.cors.methods: allow_methods, allowed_methods
site.cors.headers: allow_headers, allowed_headers
site.cors.credentials: allow_credentials
site.response.replace_location: proxy_redirect
site.response.replace_cookie_path: proxy_cookie_path
site.response.replace_cookie_domain: proxy_cookie_domain
site.route.compression: compress, gzip
site.route.response.replace_location: proxy_redirect
site.route.response.replace_cookie_path: proxy_cookie_path
site.redirect: redir, redirectregex, redirectscheme
site.return: direct_response, respond
site.route: handle, handle_path, locations, routes
site.certificate: cert_resolver, certresolver
site.tls.min_version: minversion, ssl-min-ver, ssl_protocols
site.limits.body_bytes: client_max_body_size
site.ignore_client_abort: option abortonclose, proxy_ignore_client_abort
site.priority: set-priority-class
site.route.priority: set-priority-class
site.mirror: mirroring, mirrors, request_mirror_policies, shadow
site.route.ignore_client_abort: proxy_ignore_client_abort
site.route.mirror: mirroring, mirrors, request_mirror_policies, shadow
listener.protocol: mode
listener.proxy_protocol_from: accept-proxy, expect-proxy, proxy_protocol
site.route.basic_auth: auth_basic
site.route.forward_auth: auth_request, ext_authz
site.route.forward_auth.pass_cookies: addauthcookiestoresponse, response_header, set_cookie
site.forward_auth.pass_cookies: addauthcookiestoresponse, response_header, set_cookie
site.route.group: backend, cluster, pool, proxy_pass, upstream, use_backend
site.route.host: hostname, server_name
site.route.path_prefix: location, path_beg, path_begin, path_dir, prefix
site.route.path_regex: path_end, path_reg, path_sub
site.route.rate_limit.requests: rate
site.route.rate_limit.exempt: allow, except, exclude, excludedips, geo, skip, whitelist
site.route.rate_limit.zone: limit_req_zone, name, table
site.rate_limit.exempt: allow, except, exclude, excludedips, geo, skip, whitelist
site.rate_limit.zone: limit_req_zone, name, table
listener.rate_limit.exempt: allow, except, exclude, excludedips, geo, skip, whitelist
listener.rate_limit.zone: limit_req_zone, name, table
listener.rate_limit: limit_req, rate_limits
listener.rate_limit.requests: rate
site.request: http-request
site.request.replace_path: prefix_rewrite, regex_rewrite, replace-path, rewrite
site.request.set_header: proxy_set_header, request_headers_to_add, set_header
site.route.request.replace_path: prefix_rewrite, regex_rewrite, replace-path, rewrite
site.route.request.set_header: proxy_set_header, request_headers_to_add, set_header
site.response: http-response
site.response.set_header: response_headers_to_add
site.request_buffering: proxy_request_buffering
site.response_buffering: proxy_buffering
site.timeouts.body: client_body_timeout
site.tls.client_auth: ssl_verify_client, verify
listener.http3: h3, quic
listener.public_port: advertised_port, external_port, https_port
listener.http3.congestion_control: quic-cc-algo
listener.timeouts.head: client_header_timeout, timeout http-request
listener.timeouts.idle: client, timeout
listener.timeouts.idle: idle_timeout, keepalive_timeout, timeout client, timeout http-keep-alive
listener.tls: ssl, transport_socket
listener.tls.client_auth: ssl_verify_client, verify
shutdown.spread_percent: close-spread-time
upgrade.drain_timeout: hard-stop-after, worker_shutdown_timeout
listener.timeouts.tcp_keepalive: clitcpka, option clitcpka, so_keepalive
listener.trusted_proxies: set_real_ip_from, trust_forwarded
access_log.template: log-format, log_format
admin: stats
buffer.directory: client_body_temp_path, proxy_temp_path
admin.unix: socket, unix_socket
admin.address: bind, listen, port
control_cpu: main_cpu, master_cpu
workers: concurrency, cores, nbthread, threads, worker_processes
group.backend.connections_max: connections_max, max_connections
group.backend.id: name, server_id
group.backend.requests_max: max_requests, maxconn, requests_max
group.backends: endpoints, load_assignment, server, servers, upstream, upstreams
group.breaker: circuit_breakers
group.breaker.connections_max: max_connections
group.requests_max: max_requests
group.check.dialogue: send, tcp-check
group.check: health_check, health_checks, httpchk, option httpchk
group.check.interval: inter, interval
group.check.slow_start: slowstart
group.check.timeout: timeout check
group.idle_connections_max: keepalive
group.on_down: on-marked-down
group.outlier: fail_timeout, outlier_detection
group.outlier.consecutive_5xx: max_fails
group.policy: algorithm, balance, hash-type, hash_type, lb_policy
group.protocol: http2_protocol_options, proto, proxy_http_version
group.proxy_protocol: send-proxy, send-proxy-v2, send_proxy
group.request.replace_header: replace-header, replace-value
group.request.replace_path: prefix_rewrite, regex_rewrite, replace-path, rewrite
group.request.set_header: proxy_set_header, request_headers_to_add, set_header
group.queue.timeout: timeout queue
group.request_buffering: buffer_requests, option http-buffer-request, proxy_request_buffering
group.response_buffering: buffer_responses, proxy_buffering, proxy_max_temp_file_size
group.retries: num_retries
group.retry.on: proxy_next_upstream, retry_on
group.reuse: http-reuse
group.sticky: stick
group.tls: ssl, transport_socket
group.tls.cert_file: crt, proxy_ssl_certificate
group.tls.insecure_skip_verify: insecure, proxy_ssl_verify, skip_verify, verify
group.tls.server_name: auto_sni, proxy_ssl_name, sni
group.timeouts.connect: connect_timeout, proxy_connect_timeout, timeout connect
group.timeouts.half_closed: timeout client-fin
group.timeouts.response: proxy_read_timeout, server, timeout, timeout server
group.timeouts.tcp_keepalive: option srvtcpka, proxy_socket_keepalive, srvtcpka
group.timeouts.tunnel: timeout tunnel";

/// Returns each key of [`OTHER_WORDS`] with its words.
fn other_words() -> impl Iterator<Item = (&'static str, &'static str)> {
    OTHER_WORDS.lines().filter_map(|line| line.split_once(": "))
}

/// Features that weir does not have, the words for them, and what to do instead.
const UNSUPPORTED: &[(&str, &str, &str)] = &[
    ("caching", "cache, proxy_cache", "let a CDN do it"),
    (
        "FastCGI",
        "fastcgi, fastcgi_pass, fcgi-app, php_fastcgi, use-fcgi-app",
        "for PHP, use a server such as Apache, nginx or FrankenPHP as the backend",
    ),
    (
        "serving files",
        "alias, file_server, root, try_files",
        "let the application, a web server behind weir or a CDN serve them",
    ),
    (
        "Brotli",
        "brotli",
        "write compression = true in a [[site]], for zstd and gzip",
    ),
];

/// Words at the top of a file that have no key, and what to do instead.
const WITHOUT_KEY: &[(&str, &str)] = &[
    (
        "defaults",
        "write the settings of sites in [site_defaults], and the others in each [[group]]",
    ),
    ("global", "write its settings at the top of the file"),
    (
        "user",
        "start weir as this user, such as with User= in its systemd unit",
    ),
];

/// Reports whether a word is in a comma-separated list.
fn lists(words: &str, word: &str) -> bool {
    words.split(", ").any(|known| known == word)
}

/// Returns the keys as they can be written in a section: a key of the shape `Flat` is replaced by
/// the keys of its table.
pub(super) fn plain(keys: &'static [Key]) -> Vec<&'static Key> {
    keys.iter()
        .flat_map(|key| match (key.shape, key.table) {
            (Shape::Flat, table) => table.map_or_else(Vec::new, |table| plain(table.keys)),
            _ => vec![key],
        })
        .collect()
}

/// Returns the names of the keys that are not deprecated.
fn current_names(keys: &'static [Key]) -> impl Iterator<Item = &'static str> + Clone {
    plain(keys)
        .into_iter()
        .filter(|key| key.deprecated.is_none())
        .map(|key| key.name)
}

/// Reports whether a section has a key of this name.
pub(super) fn has_key(keys: &'static [Key], name: &str) -> bool {
    find_key(keys, name).is_some()
}

/// Returns the key of a section that has this name.
pub(crate) fn find_key(keys: &'static [Key], name: &str) -> Option<&'static Key> {
    keys.iter().find_map(|key| match key.shape {
        Shape::Flat => find_key(key.table?.keys, name),
        _ => (key.name == name).then_some(key),
    })
}

/// Returns the name under which a required key is reported as missing, and a fix.
pub(super) fn missing(key: &'static Key) -> (&'static str, String) {
    let keys = match key.shape {
        Shape::Flat => plain(std::slice::from_ref(key)),
        _ => vec![key],
    };
    let first = keys.first().copied().unwrap_or(key);
    let others: Vec<&str> = keys.iter().skip(1).map(|key| key.name).collect();
    let or = match &others[..] {
        [] => String::new(),
        [other] => format!(", or {other}"),
        others => format!(", or one of {}", others.join(", ")),
    };
    let like = first.like.unwrap_or("...");
    (first.name, format!("add {} = {like}{or}", first.name))
}

/// Notes an unknown key of the current section, which has `keys` and begins at `begin`.
pub(super) fn note_unknown(
    entry: &TableEntry<'_>,
    begin: Place,
    keys: &'static [Key],
    reader: &mut Reader<'_>,
) {
    if reader.is_full() {
        return reader.unknown_key(entry, "");
    }
    let section = reader.section();
    if let Some(fix) = removed_keys::fix(&format!("{section}.{}", entry.key)) {
        return if reader.reads_files() {
            reader.wrong_key(entry, REMOVED_KEY, fix)
        } else {
            reader.warning(entry.value.place, REMOVED_KEY, fix)
        };
    }
    let word = entry.key.to_ascii_lowercase();
    if let Some((feature, _, instead)) =
        UNSUPPORTED.iter().find(|(_, words, _)| lists(words, &word))
    {
        let what = format!("weir does not support {feature}");
        return reader.wrong_key(entry, &what, *instead);
    }
    let fix = if let Some((_, fix)) = WITHOUT_KEY
        .iter()
        .find(|(known, _)| section.is_empty() && *known == word)
    {
        (*fix).to_owned()
    } else if let Some(path) = meant(entry, &section, keys, reader) {
        // The backends of a site stand for its group.
        let name = if path == "site.backends" {
            "group"
        } else {
            last(&path)
        };
        reader.note_meant(entry, name);
        // Of several alternatives, the first is reported as missing.
        if let Some(key) = keys
            .iter()
            .find(|key| has_key(std::slice::from_ref(*key), name))
        {
            reader.note_meant(entry, missing(key).0);
        }
        let fix = move_to(&path, &section, begin, reader);
        if first(&section) == "site" && first(&path) == "group" && reader.reads_files() {
            fix + "; a site refers to its [[group]] by group = \"NAME\", instead of backends"
        } else {
            fix
        }
    } else {
        let names: Vec<&str> = current_names(keys).collect();
        format!("use one of the known keys: {}", names.join(", "))
    };
    reader.unknown_key(entry, fix);
}

/// Returns the path of the key that an unknown key in `section` probably stands for. In this order:
/// a key inside the section, one of a section around it, a term of another proxy, a typing error,
/// and a key that has this name in another section.
fn meant(
    entry: &TableEntry<'_>,
    section: &str,
    keys: &'static [Key],
    reader: &Reader<'_>,
) -> Option<String> {
    let found = known(entry, section)
        .map(str::to_owned)
        .or_else(|| {
            let name = nearest(&entry.key, current_names(keys))?;
            Some(format!("{}{name}", section_prefix(section)))
        })
        .or_else(|| same_elsewhere(entry, section).map(str::to_owned));
    // [[group.server]] has the keys of a backend, unlike `server = ["10.0.0.1:80"]`.
    let mut items = entry.value.items().iter();
    let has_keys = items.any(|item| matches!(item.data, Data::Table(_)));
    let values = entry.value.as_list().iter();
    let has_address = values
        .filter_map(Value::text)
        .any(|text| text.contains(':'));
    match found.as_deref() {
        Some("site.group") if has_address && reader.reads_files() => Some("site.backends".into()),
        Some("group.backends") if has_keys => Some("group.backend".to_owned()),
        _ => found,
    }
}

/// Returns the path of the key whose name, or whose term in another proxy, is that of an unknown
/// key in `section`. Keys of unrelated sections are left out.
fn known(entry: &TableEntry<'_>, section: &str) -> Option<&'static str> {
    let prefix = section_prefix(section);
    let terms = paths_of_term(entry);
    terms
        .iter()
        .copied()
        .filter(|path| path.starts_with(&prefix))
        .min_by_key(|path| depth(path))
        .or_else(|| {
            only_shallowest(paths_named(&entry.key).filter(|path| path.starts_with(&prefix)))
        })
        .or_else(|| {
            paths_named(&entry.key)
                .filter(|path| is_around(path, section) && can_hold(path, entry))
                .max_by_key(|path| depth(path))
        })
        .or_else(|| {
            let related = terms
                .iter()
                .copied()
                .filter(|path| is_related(path, section));
            related.min_by_key(|path| first(path) != first(section))
        })
}

/// Reports whether the value of an entry could be moved to `path`. A string cannot be a section,
/// but one with the name of a main section probably means that.
fn can_hold(path: &str, entry: &TableEntry<'_>) -> bool {
    entry.value.text().is_none() || !is_section(path) || depth(path) == 0
}

/// Reports whether the key at `path` is in a section around `section`.
fn is_around(path: &str, section: &str) -> bool {
    let parent = parent(path);
    let may_move = !parent.is_empty() || !is_section(path);
    may_move && section.starts_with(&section_prefix(parent))
}

/// Returns the path of a key with this name in another section, which resembles `section` or is a
/// main one.
fn same_elsewhere(entry: &TableEntry<'_>, section: &str) -> Option<&'static str> {
    let fitting = paths_named(&entry.key).filter(|path| can_hold(path, entry));
    only_shallowest(fitting.filter(|path| {
        first(path) == first(section)
            || last(parent(path)) == last(section)
            || depth(path) <= 1 && is_related(path, section)
    }))
}

/// Returns the keys for which a key stands in other proxies. The first word of its value may belong
/// to the term, as in `option = "httpchk"`.
fn paths_of_term(entry: &TableEntry<'_>) -> Vec<&'static str> {
    let key = entry.key.to_ascii_lowercase();
    let value = entry.value.text().and_then(|text| text.split(' ').next());
    let longer = paths_with_word(&format!("{key} {}", value.unwrap_or_default()));
    if longer.is_empty() {
        paths_with_word(&key)
    } else {
        longer
    }
}

/// Returns the keys that have this word in [`OTHER_WORDS`].
fn paths_with_word(word: &str) -> Vec<&'static str> {
    other_words()
        .filter(|(_, words)| lists(words, word))
        .map(|(path, _)| path)
        .collect()
}

/// Reports whether an unknown key in `section` may stand for the key at `path`. Nobody expects the
/// settings of traffic in a section of the process, such as `[admin]`, or a section in itself.
fn is_related(path: &str, section: &str) -> bool {
    let may_have = section.is_empty() || !is_traffic(path) || is_traffic(section);
    may_have && path != first(section)
}

/// Reports whether a path leads to settings of traffic, unlike those of the process.
fn is_traffic(path: &str) -> bool {
    first(path) == "tls" || is_list(first(path))
}

/// Returns the path with the fewest parts, unless there are several.
fn only_shallowest(paths: impl Iterator<Item = &'static str> + Clone) -> Option<&'static str> {
    let least = paths.clone().map(depth).min()?;
    let mut shallowest = paths.filter(|path| depth(path) == least);
    let first = shallowest.next()?;
    shallowest.next().is_none().then_some(first)
}

/// Returns the fix for an unknown key in `section` that stands for the one at `path`.
fn move_to(path: &str, section: &str, begin: Place, reader: &Reader<'_>) -> String {
    let prefix = section_prefix(section);
    let parent = parent(path);
    let is_main_section = section.is_empty() && is_section(path);
    match path.strip_prefix(&prefix) {
        Some(_) if is_section(path) && is_list(path) && reader.reads_files() => {
            format!("write {}", header(path))
        }
        Some(rest) if !has_lists(path, &prefix) && !is_main_section => format!("write {rest}"),
        // In TOML a section ends where the next one begins, whatever the indentation.
        None if reader.reads_files()
            && !parent.is_empty()
            && section.starts_with(&section_prefix(parent)) =>
        {
            let around = header(parent);
            let inside = header(section);
            let place = reader.place(begin);
            let key = last(path);
            format!("write {key} directly below {around}: {inside} begins {place}")
        }
        _ => belongs(path),
    }
}

/// Returns what the paths of all keys inside a section begin with.
fn section_prefix(section: &str) -> String {
    if section.is_empty() {
        String::new()
    } else {
        format!("{section}.")
    }
}

/// Returns the section of a key.
fn parent(path: &str) -> &str {
    path.rsplit_once('.').map_or("", |(parent, _)| parent)
}

fn first(path: &str) -> &str {
    path.split('.').next().unwrap_or_default()
}

fn last(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or_default()
}

fn depth(path: &str) -> usize {
    path.matches('.').count()
}

/// Returns the fix for an unknown value of the current key, if it belongs to another key.
pub(super) fn for_value(text: &str, reader: &Reader<'_>) -> Option<String> {
    let is_template = text.contains(['$', '%', '{', ' ']);
    let is_tls = ["https", "ssl", "tls"].contains(&&*text.to_ascii_lowercase());
    let fix = match &*reader.section() {
        "access_log.format" if is_template => "write the line as template = \"...\"",
        "group.protocol" if is_tls => "write \"http/1.1\", and add [group.tls]",
        "listener.protocol" if is_tls => "write \"http\", and add [listener.tls]",
        _ => return None,
    };
    Some(fix.to_owned())
}

/// Returns the fix for a line that is not TOML: a value without quotes, or the syntax of another
/// proxy.
pub(super) fn for_line(line: &str) -> Option<String> {
    if let Some((key, value)) = line.split_once('=')
        && is_bare_key(key.trim())
    {
        return quoted(value).map(|value| format!("write {} = {value}", key.trim()));
    }
    let line = line.trim_start().to_ascii_lowercase();
    let words = other_words().flat_map(|(path, words)| {
        let leading = words.split(", ").filter(|word| {
            let rest = line.strip_prefix(*word);
            rest.is_some_and(|rest| rest.starts_with([' ', '\t', ';', '{']))
        });
        leading.map(str::len).max().map(|length| (length, path))
    });
    // If the longest word stands for several keys, the first one is used.
    let longest = words.reduce(|best, next| if next.0 > best.0 { next } else { best });
    longest.map(|(_, path)| belongs(path))
}

/// Reports whether a string can be a key in TOML without quotes; dots separate its parts.
fn is_bare_key(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Returns the value of a line in quotes, if it is one word without them.
fn quoted(value: &str) -> Option<String> {
    let value = value.split(" #").next().unwrap_or_default().trim();
    let word = value.trim_matches(['"', '\'']);
    let is_word = !word.is_empty() && !word.contains([' ', '"', '\'', ',', '[', ']', '{', '}']);
    is_word.then(|| match word {
        "yes" | "on" => "true".to_owned(),
        "no" | "off" => "false".to_owned(),
        word => format!("{word:?}"),
    })
}

/// Returns a hint about the section of a key, such as `write policy = ... in the section [group]`.
fn belongs(path: &str) -> String {
    match parent(path) {
        "" if is_section(path) => format!("write {}", header(path)),
        "" => format!("write {path} at the top of the file"),
        parent => format!(
            "write {} = ... in the section {}",
            last(path),
            header(parent)
        ),
    }
}

/// Returns a section as it begins in a file: `[[section]]` if it is written once for each object.
fn header(section: &str) -> String {
    if is_list(section) {
        format!("[[{section}]]")
    } else {
        format!("[{section}]")
    }
}

fn is_list(section: &str) -> bool {
    key_at(section).is_some_and(|key| key.shape == Shape::List)
}

fn is_section(path: &str) -> bool {
    key_at(path).is_some_and(|key| key.table.is_some_and(|table| !table.inline))
}

/// Reports whether a section between `prefix` and a key inside it is a list.
fn has_lists(path: &str, prefix: &str) -> bool {
    let dots = path.match_indices('.').map(|(at, _)| at);
    let mut sections = dots.filter(|at| *at >= prefix.len());
    sections.any(|at| is_list(&path[..at]))
}

fn key_at(path: &str) -> Option<&'static Key> {
    let mut keys = all_keys().iter();
    keys.find(|(known, _)| known == path).map(|(_, key)| *key)
}

/// Returns the paths of all keys with this name.
fn paths_named(name: &str) -> impl Iterator<Item = &'static str> + Clone {
    let keys = all_keys().iter().filter(move |(_, key)| key.name == name);
    keys.map(|(path, _)| path.as_str())
}

/// Returns every key of a file with its path, except for those of inline tables.
pub(crate) fn all_keys() -> &'static [(String, &'static Key)] {
    static ALL: LazyLock<Vec<(String, &'static Key)>> = LazyLock::new(|| {
        let mut found = Vec::new();
        let mut open = vec![(String::new(), Config::KEYS)];
        while let Some((path, keys)) = open.pop() {
            for key in plain(keys) {
                let path = format!("{path}{}", key.name);
                let table = key.table.filter(|table| !table.inline);
                open.extend(table.map(|table| (format!("{path}."), table.keys)));
                found.push((path, key));
            }
        }
        found
    });
    &ALL
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the fix for an unknown key in `line`, which follows a sound listener and `before`.
    fn fix_after(before: &str, line: &str) -> String {
        let start = "[[site]]\ngroup = \"app\"\n\
                     [[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\n";
        let text = format!("{start}{before}{line}\n");
        let errors = crate::load(&text, "").unwrap_err().errors;
        let found = errors.iter().find(|error| error.what == "unknown key");
        found.map_or_else(String::new, |error| error.fix.clone())
    }

    const GROUP: &str = "[[group]]\nname = \"app\"\n";

    #[test]
    fn hints_lead_to_the_section_where_the_key_is_meant() {
        for (before, line, fix) in [
            (GROUP, "timeout = \"5s\"", "write timeouts.response"),
            (GROUP, "timeouts = { server = \"5s\" }", "write response"),
            (
                GROUP,
                "[[group.server]]\naddress = \"127.0.0.1:2\"",
                "write [[group.backend]]",
            ),
            (
                GROUP,
                "maxconn = 9",
                "write requests_max = ... in the section [[group.backend]]",
            ),
            ("", "bind = \"127.0.0.1:2\"", "write address"),
            (
                "",
                "policy = \"random\"",
                "write policy = ... in the section [[group]]",
            ),
            (
                "[listener.tls]\n",
                "cert_file = \"a.pem\"",
                "write cert_file = ... in the section [[certificate]]",
            ),
            ("[admin]\n", "port = 9901", "write address"),
            ("[[certificate]]\n", "key = \"a.key\"", "write key_file"),
            (
                "[[group]]\nname = \"app\"\n[[group.backend]]\n",
                "name = \"a\"",
                "write id",
            ),
            ("[[site.route]]\n", "backend = \"app\"", "write group"),
            (
                "[[site.route]]\n",
                "path_beg = \"/static\"",
                "write path_prefix",
            ),
            (
                "[[site.route]]\n",
                "rewrite = \"/v1\"",
                "write request.replace_path",
            ),
            ("[admin]\n", "unix_socket = \"/x\"", "write unix"),
            (GROUP, "ssl = true", "write tls"),
            (
                GROUP,
                "mode = \"tcp\"",
                "write protocol = ... in the section [[listener]]",
            ),
            (GROUP, "hash_type = \"consistent\"", "write policy"),
            (GROUP, "set_header = \"X-A: 1\"", "write request.set_header"),
            (GROUP, "tls = { sni = \"a\" }", "write server_name"),
            (
                GROUP,
                "tls = { verify = false }",
                "write insecure_skip_verify",
            ),
            (GROUP, "check = { send = \"PING\" }", "write dialogue"),
            (GROUP, "option = \"httpchk GET /health\"", "write check"),
            ("", "access_log = \"/var/log/a\"", "write [access_log]"),
            (
                "",
                "rate_limit = { rate = \"3/s\", burst = 5 }",
                "write requests",
            ),
        ] {
            assert_eq!(fix_after(before, line), fix, "{line}");
        }
    }

    #[test]
    fn sections_of_other_proxies_lead_to_ours() {
        for (section, fix) in [
            ("[[frontend]]", "write [[listener]]"),
            ("[[backend]]", "write [[group]]"),
            ("[[upstream]]", "write [[group]]"),
            ("[[server]]", "write [[site]]"),
            ("[stats]", "write [admin]"),
            (
                "[defaults]",
                "write the settings of sites in [site_defaults], and the others in each [[group]]",
            ),
        ] {
            assert_eq!(fix_after(section, ""), fix, "{section}");
        }
    }

    #[test]
    fn a_key_below_a_subsection_is_moved_up() {
        for (before, line, fix) in [
            (
                "[listener.timeouts]\nhead = \"5s\"\n",
                "via = \"weir\"",
                "write via directly below [[listener]]: [listener.timeouts] begins on line 6",
            ),
            (
                "[[group]]\nname = \"app\"\n[group.check]\n",
                "backends = [\"127.0.0.1:2\"]",
                "write backends directly below [[group]]: [group.check] begins on line 8",
            ),
            ("", "workers = 2", "write workers at the top of the file"),
        ] {
            assert_eq!(fix_after(before, line), fix, "{line}");
        }
    }

    #[test]
    fn hints_do_not_lead_to_unrelated_sections() {
        for (before, line) in [
            ("[admin]\n", "ssl = true"),
            ("[log]\n", "rate = 5"),
            ("[[site.route]]\n", "panic_threshold = 5"),
        ] {
            let fix = fix_after(before, line);
            assert!(
                fix.starts_with("use one of the known keys: "),
                "{line}: {fix}"
            );
        }
    }

    #[test]
    fn every_hint_names_a_key_that_exists() {
        for (path, _) in other_words() {
            let mut keys = Config::KEYS;
            for name in path.split('.') {
                let known = plain(keys).into_iter().find(|key| key.name == name);
                let known = known.unwrap_or_else(|| panic!("{path}"));
                keys = known.table.map_or(&[], |table| table.keys);
            }
        }
    }
}
