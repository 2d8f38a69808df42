//! The directives of nginx that are not translated, with their entries in the report.

use crate::report::Fidelity::{Different, Missing, NotNeeded};
use crate::report::FixedEntry;

/// Directives that may keep requests out, and have no counterpart. Their locations are closed.
pub(super) const GUARDS: &str = "(unread) auth_* *_auth *_auth_* access_by_* rewrite_by_* \
    server_rewrite_by_* js_access secure_link* modsecurity* SecRules* *_waf* app_protect_enable \
    shib_request ssl_reject_handshake \
    testcookie oidc_* perl ssl_client_hello_by_* ssl_certificate_by_*";

/// Those that match [`GUARDS`], but are translated or keep nothing out.
pub(super) const NO_GUARDS: &str = "auth_basic auth_basic_user_file auth_request auth_request_set \
                                    auth_delay";

/// Directives that answer the requests of their location.
pub(super) const HANDLERS: &str = "fastcgi_pass uwsgi_pass scgi_pass memcached_pass content_by_* \
                                   js_content echo echo_* empty_gif passenger_enabled";

/// Translated directives that hold for the blocks inside theirs, and may find none to apply to.
const INHERITED: &str = "proxy_set_header proxy_hide_header proxy_timeout \
    proxy_connect_timeout proxy_read_timeout proxy_send_timeout \
    proxy_next_upstream* proxy_redirect proxy_cookie_path proxy_cookie_domain proxy_buffering \
    proxy_request_buffering proxy_intercept_errors proxy_ssl_* proxy_protocol grpc_* gzip \
    gzip_types gzip_min_length add_header more_set_headers more_clear_headers expires error_page \
    client_max_body_size client_body_timeout send_timeout keepalive_timeout client_header_timeout \
    allow deny auth_basic auth_basic_user_file auth_request satisfy limit_req limit_conn \
    ssl_certificate ssl_certificate_key ssl_protocols ssl_client_certificate ssl_verify_client \
    ssl_crl ssl_session_tickets http2 set_real_ip_from real_ip_header access_log root alias index \
    try_files valid_referers large_client_header_buffers keepalive_requests ssl \
    proxy_ignore_client_abort mirror mirror_request_body";

pub(super) const ENTRIES: &[FixedEntry] = &[
    (
        "group pid daemon master_process working_directory lock_file env load_module \
         worker_rlimit_* worker_priority worker_shutdown_timeout",
        NotNeeded,
        "the service manager starts and confines weir; see docs/install.md",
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
        "keepalive keepalive_time keepalive_disable proxy_http_version chunked_transfer_encoding \
         proxy_socket_keepalive ssl_preread proxy_half_close proxy_pass_header \
         real_ip_recursive merge_slashes server_tokens ignore_invalid_headers \
         underscores_in_headers proxy_force_ranges proxy_ignore_headers",
        NotNeeded,
        "weir keeps connections alive, speaks HTTP/1.1 to backends and adds no Server header",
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
         ssl_verify_depth proxy_ssl_ciphers proxy_ssl_protocols proxy_ssl_session_reuse \
         proxy_ssl_verify_depth proxy_ssl_server_name",
        NotNeeded,
        "weir has only ciphers with forward secrecy and AEAD, and resumes sessions by tickets",
    ),
    (
        "gzip_vary gzip_proxied gzip_disable gzip_comp_level gzip_http_version brotli_*",
        NotNeeded,
        "compression in weir has a fixed level, and always sends Vary",
    ),
    (
        "types default_type charset charset_types source_charset open_file_cache* etag \
         if_modified_since disable_symlinks gzip_static autoindex_* max_ranges msie_* \
         recursive_error_pages",
        NotNeeded,
        "concerns static files, which weir does not serve",
    ),
    (
        "resolver resolver_timeout",
        Different,
        "weir asks the servers in /etc/resolv.conf, and again when a TTL expires; see [dns]",
    ),
    (
        "log_format",
        Different,
        "the access log has the combined format; for another one, see template in [access_log]",
    ),
    (
        "ssl_stapling* ssl_trusted_certificate",
        Different,
        "weir does not staple OCSP responses; clients that want one ask the authority",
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
        "limit_req_status limit_conn_status",
        Different,
        "a rate limit answers 429, and a limit of connections resets them",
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
        "fastcgi_* uwsgi_* scgi_* passenger_* memcached_*",
        Missing,
        "weir speaks only HTTP to backends; let the application do so, or keep nginx behind weir",
    ),
    (
        "autoindex dav_* create_full_put_path mp4* flv random_index empty_gif",
        Missing,
        super::location::NO_FILES,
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
        "upstream map geo set limit_req_zone limit_conn_zone",
        NotNeeded,
        "nothing that is carried over uses it",
    ),
    (
        INHERITED,
        NotNeeded,
        "applies to no request that weir handles, or an inner block replaces it",
    ),
];
