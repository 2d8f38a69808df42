//! The directives that are not translated, and the notes that several directives share.

use crate::directive::OldDirective;
use crate::report::Fidelity::{self, Different, Missing, NotNeeded, Routine};
use crate::report::{FixedEntry, ImportReport, is_among};

/// Directives that may reject requests and have no equivalent.
pub(super) const GUARDS: &str = "(unread) auth_* *_auth *_auth_* access_by_* rewrite_by_* \
    server_rewrite_by_* js_access secure_link* modsecurity* SecRules* *_waf* app_protect_enable \
    shib_request ssl_reject_handshake testcookie oidc_* perl ssl_client_hello_by_* \
    ssl_certificate_by_*";

/// Directives that match [`GUARDS`], but are translated or reject nothing.
pub(super) const NO_GUARDS: &str =
    "auth_basic auth_basic_user_file auth_request auth_request_set auth_delay";

/// Directives that produce the responses of their location.
pub(super) const HANDLERS: &str = "fastcgi_pass uwsgi_pass scgi_pass memcached_pass content_by_* \
    js_content echo echo_* empty_gif passenger_enabled";

/// Directives that change bodies or methods, which an application may depend on.
pub(super) const BODY_FILTERS: &str = "sub_filter subs_filter ssi add_before_body add_after_body \
    image_filter xslt_stylesheet proxy_set_body proxy_method body_filter_by_* header_filter_by_*";

/// Directives that need no translation if they are `off`.
pub(super) const OPTIONAL_FEATURES: &str = "*_cache autoindex ssi gunzip ssl_stapling*";

pub(super) const UNUSED: &str = "nothing that is carried over uses it";

pub(super) const DECODED_PATH: &str = "nginx builds the new path from the decoded one; weir keeps \
    the client's bytes, such as %2F, \"//\" or an empty query, and begins with exactly one slash";

pub(super) const DECODED_NEWLINE: &str = "nginx turns a %0A in $uri into a line break, with which \
    a client can add headers; weir keeps it encoded";

pub(super) const UNVERIFIED_USER: &str = "where no password is checked, nginx passes on the name \
    that the client claims, and weir none";

pub(super) const QUERY_STAYS: &str = "nginx drops the query of the request, and weir passes it on";

pub(super) const REPEATED_HEADER: &str = "if a header is repeated, weir tests each line; nginx \
    tests the first one, or since 1.23 all of them joined by commas";

pub(super) const SITE_WIDE_HEADER: &str = "weir removes the client's header of this name from all \
    requests to the site, also where no authentication applies";

pub(super) const HOST_AS_WRITTEN: &str = "$host keeps the client's letter case and final dot, and \
    a redirect to a path has the client's port instead of that of the listener";

pub(super) const BEHIND_WEIR: &str = "the nginx behind weir gets headers that begin with Weir- \
    and passes them on, except for the token; $server_addr, $server_protocol, $remote_port and the \
    like describe its connection from weir, and its redirects are relative; for its 444, and for a \
    malformed response, weir responds with 502 instead of closing the connection";

pub(super) const GENERAL_DIFFERENCES: [&str; 5] = [
    "weir passes on some requests that nginx rejects: TRACE, methods in lower case, paths with %00 \
     or an invalid escape, and on a site without path conditions, paths that begin with /../",
    "weir responds with 400 to targets with raw non-ASCII bytes or \"#\", and on a site with path \
     conditions, to paths with a \"..\" segment, a backslash or a leading \"//\" that could evade \
     a rule",
    "weir responds with 400 to a request whose lines end in a bare LF, and with 431 to one with \
     more than 100 headers; it accepts some heads that do not fit into the buffers of nginx",
    "weir keeps connections to backends open; for a backend with one worker for each connection, \
     set idle_connections_max = 0",
    "weir sets X-Forwarded-For, X-Forwarded-Proto and X-Request-Id, and drops the forwarding \
     headers (X-Forwarded-*, X-Real-IP, Forwarded) of clients that are not trusted_proxies",
];

/// The general differences that may let something in or out.
pub(super) const OPENINGS: [&str; 3] = [
    "weir passes on request headers with an underscore or a dot in their name, which nginx drops \
     by default; if an application trusts one, list it in request.remove_header",
    "weir passes on WebSocket upgrades in all locations, also where nginx dropped Upgrade",
    "weir does not act on X-Accel-Redirect or other X-Accel headers of backends, and passes them \
     on to the client",
];

/// Translated directives that apply to inner blocks, and may find no request to apply to.
const INHERITED: &str = "proxy_set_header proxy_hide_header proxy_timeout proxy_connect_timeout \
    proxy_read_timeout proxy_send_timeout proxy_next_upstream* proxy_redirect proxy_cookie_path \
    proxy_cookie_domain proxy_buffering proxy_request_buffering proxy_intercept_errors proxy_ssl_* \
    proxy_protocol grpc_* gzip gzip_types gzip_min_length add_header more_set_headers \
    more_clear_headers expires error_page client_max_body_size client_body_timeout send_timeout \
    keepalive_timeout client_header_timeout allow deny auth_basic auth_basic_user_file \
    auth_request satisfy limit_req limit_conn ssl_certificate ssl_certificate_key ssl_protocols \
    ssl_client_certificate ssl_verify_client ssl_crl ssl_session_tickets http2 access_log \
    valid_referers large_client_header_buffers keepalive_requests ssl proxy_ignore_client_abort \
    mirror mirror_request_body";

const ENTRIES: &[FixedEntry] = &[
    (
        "group pid daemon master_process working_directory lock_file env load_module \
         worker_rlimit_* worker_priority worker_shutdown_timeout",
        NotNeeded,
        "the service manager starts and confines weir; see docs/start/install.md",
    ),
    (
        "events use multi_accept accept_mutex* worker_* thread_pool timer_resolution pcre_jit \
         sendfile* tcp_nopush tcp_nodelay aio* directio* output_buffers postpone_output read_ahead \
         *_hash_max_size *_hash_bucket_size *_pool_size *_temp_path *_buffer_size proxy_buffers \
         proxy_busy_buffers_size proxy_max_temp_file_size proxy_temp_file_write_size gzip_buffers \
         client_body_in_* reset_timedout_connection lingering_* zone http2_* epoll_events \
         ssl_engine debug_* preread_timeout",
        NotNeeded,
        "weir sizes its workers, buffers and tables by itself",
    ),
    (
        "keepalive proxy_http_version proxy_socket_keepalive ssl_preread proxy_half_close \
         proxy_pass_header server_tokens proxy_ignore_headers",
        NotNeeded,
        "weir keeps connections alive, speaks HTTP/1.1 to backends, passes on their headers and \
         half-closes, and adds no Server header",
    ),
    (
        "keepalive_time keepalive_disable chunked_transfer_encoding proxy_force_ranges",
        Different,
        "weir keeps connections while they are used, sends chunks, and leaves ranges to backends",
    ),
    (
        "underscores_in_headers ignore_invalid_headers",
        NotNeeded,
        "weir always passes on headers with an underscore or a dot in their name",
    ),
    (
        "error_log log_not_found log_subrequest rewrite_log open_log_file_cache *_log_level \
         uninitialized_variable_warn",
        NotNeeded,
        "weir writes its own log to standard error; see [log]",
    ),
    (
        "ssl_ciphers ssl_prefer_server_ciphers ssl_dhparam ssl_ecdh_curve ssl_session_cache \
         ssl_session_timeout ssl_session_ticket_key ssl_early_data ssl_conf_command \
         proxy_ssl_ciphers proxy_ssl_protocols proxy_ssl_session_reuse proxy_ssl_server_name",
        NotNeeded,
        "weir has only ciphers with forward secrecy and AEAD, and resumes sessions by tickets",
    ),
    (
        "ssl_verify_depth proxy_ssl_verify_depth",
        Different,
        "weir accepts longer certificate chains",
    ),
    (
        "gzip_vary gzip_proxied gzip_disable gzip_comp_level gzip_http_version brotli*",
        NotNeeded,
        "compression in weir has a fixed level, and always sends Vary",
    ),
    (
        "root alias index try_files types default_type charset charset_types source_charset \
         open_file_cache* etag if_modified_since disable_symlinks gzip_static autoindex* \
         max_ranges msie_* recursive_error_pages dav_* create_full_put_path mp4* flv \
         random_index empty_gif fastcgi_* uwsgi_* scgi_* passenger_* memcached_* include",
        NotNeeded,
        "concerns files, scripts or modules of nginx, which no request needs",
    ),
    (
        "resolver resolver_timeout",
        Different,
        "weir asks the servers in /etc/resolv.conf, and again when a TTL expires; see [dns]",
    ),
    (
        "log_format",
        Routine,
        "the access log has the combined format; for another one, see template in [access_log]",
    ),
    (
        "ssl_stapling* ssl_trusted_certificate",
        Routine,
        "weir does not staple OCSP responses; clients that want one ask the CA",
    ),
    (
        "vhost_traffic_status* status_zone",
        Different,
        "weir has /metrics and a dashboard in [admin]",
    ),
    (
        "http3* quic_*",
        Different,
        "for HTTP/3, add http3 = {} to the listener with TLS",
    ),
    (
        "absolute_redirect port_in_redirect server_name_in_redirect",
        Different,
        "redirects are absolute, with the host and port of the request",
    ),
    (
        "merge_slashes",
        Different,
        "weir compares paths with their slashes merged, so \"//\" may select another location",
    ),
    (
        "set_real_ip_from real_ip_header real_ip_recursive",
        Different,
        "has no effect here: weir takes these settings from the server, and needs set_real_ip_from",
    ),
    (
        "limit_req_status limit_conn_status",
        Different,
        "a rate limit responds with 429, and a connection limit resets connections",
    ),
    (
        "proxy_cache_bypass proxy_no_cache",
        NotNeeded,
        "weir has no cache",
    ),
    (
        "proxy_cache* proxy_store* slice",
        Missing,
        "weir has no cache, so the backends get every request; keep nginx or Varnish behind it",
    ),
    (
        "sub_filter* subs_filter* ssi* addition_* add_before_body add_after_body image_filter* \
         xslt_* gunzip proxy_set_body proxy_method proxy_pass_request_*",
        Missing,
        "weir does not change bodies or methods; do it in the application",
    ),
    (
        "*lua* js_* perl* echo*",
        Missing,
        "weir runs no scripts; for decisions about access, see forward_auth",
    ),
    (
        "limit_rate* proxy_limit_rate proxy_download_rate proxy_upload_rate",
        Missing,
        "weir does not limit bandwidth",
    ),
    (
        "split_clients",
        Missing,
        "write a [[shard]] rule with hash, as in config/examples/canary.toml",
    ),
    ("health_check match", Missing, "write [group.check]"),
    (
        "mail rtmp",
        Missing,
        "weir has only HTTP and TCP; a tcp listener can relay these connections",
    ),
    (
        "upstream map geo set auth_request_set limit_req_zone limit_conn_zone",
        NotNeeded,
        UNUSED,
    ),
    (
        "location limit_except if rewrite return break internal proxy_pass stub_status",
        NotNeeded,
        "has no effect on any request that weir handles",
    ),
    (
        INHERITED,
        NotNeeded,
        "applies to no request that weir handles, or an inner block replaces it",
    ),
];

/// Returns the outcome for a directive that the translation has not used.
pub(super) fn fidelity(name: &str) -> Fidelity {
    let entry = ENTRIES.iter().find(|(names, ..)| is_among(name, names));
    entry.map_or(Missing, |(_, fidelity, _)| *fidelity)
}

/// Reports a directive that the translation has not used.
pub(super) fn look_up(directive: &OldDirective, report: &ImportReport) {
    if directive.has("on") && is_among(directive.name(), "merge_slashes proxy_pass_request_*") {
        report.not_needed(directive.id, "is the default in weir, too");
    } else {
        report.look_up(directive, directive.name(), ENTRIES);
    }
}
