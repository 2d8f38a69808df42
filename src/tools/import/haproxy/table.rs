//! The keywords of HAProxy that are not translated, with their entries in the report. A keyword of
//! two words, such as `option httplog`, has a colon between them here.

use crate::report::Fidelity::{Different, Missing, NotNeeded, Routine};
use crate::report::FixedEntry;

/// Actions that neither keep requests out nor decide where they go.
pub(super) const HARMLESS_ACTIONS: &str = "track-sc* sc-* set-var* unset-var* capture \
    set-log-level set-nice set-tos set-mark set-fc-* set-bc-* set-priority-offset set-timeout \
    wait-for-* cache-* early-hint strict-mode inspect-delay disable-l7-retry set-bandwidth-limit \
    do-log add-acl del-acl set-map del-map set-status set-retries";

/// Options of `bind` and `server` that do not affect requests, without and with a value.
pub(super) const TUNING_FLAGS: &str = "tfo defer-accept no-sslv* no-tlsv* no-ssl-reuse ssl-reuse \
    prefer-client-ciphers allow-0rtt no-ca-names tls-tickets stick no-agent-check";
pub(super) const TUNING_OPTIONS: &str = "name id nice process thread shards mss tcp-ut npn \
    init-addr resolvers resolve-* cookie guid* log-proto";

/// Options of `bind` and `server` for which weir keeps its own behavior, without and with a value.
pub(super) const IGNORED_FLAGS: &str = "force-tlsv1* non-stick";
pub(super) const IGNORED_OPTIONS: &str = "ciphers ciphersuites curves ecdhe sigalgs ssl-max-ver \
    tls-ticket-keys minconn maxqueue error-limit observe on-error check-alpn check-proto check-sni \
    proxy-v2-options ws init-state pool-* max-reuse";

pub(super) const ENTRIES: &[FixedEntry] = &[
    (
        "daemon user group uid gid chroot pidfile ulimit-n master-worker mworker-* debug quiet \
         insecure-* set-dumpable setcap zero-warning strict-limits expose-* node description \
         localpeer *setenv resetenv default-path unix-bind id guid enabled",
        NotNeeded,
        "the service manager starts and confines weir; see docs/start/install.md",
    ),
    (
        "hard-stop-after grace timeout:client-fin timeout:server-fin timeout:tarpit \
         timeout:client-hs tcp-request:inspect-delay *tcpka-*",
        Routine,
        "weir uses its own time limits; see [shutdown], [upgrade] and timeouts",
    ),
    (
        "tune.http.maxhdr",
        Different,
        "a request may have 100 headers; see limits.fields",
    ),
    (
        "option:prefer-last-server",
        Different,
        "weir balances each request, except those of NTLM and Negotiate",
    ),
    (
        "tune.* nbproc nbthread cpu-* thread-group* bind-process maxpipes maxzlibmem maxcomp* \
         nosplice noepoll nokqueue nopoll noreuseport fd-hard-limit spread-checks \
         max-spread-checks fullconn option:splice-* option:tcp-smart-* option:http-no-delay \
         option:http-use-htx option:nolinger option:independent-streams \
         filter:compression compression:offload compression:direction hash-type numa-* \
         busy-polling",
        NotNeeded,
        "weir sizes and tunes its workers, buffers and tables by itself",
    ),
    (
        "option:http-server-close option:httpclose option:forceclose",
        Different,
        "this line closes no connections; to close those to a backend, set idle_connections_max = \
         0 in its group",
    ),
    (
        "option:http-keep-alive option:http-pretend-keepalive *tcpka option:abortonclose \
         option:redispatch redispatch option:http-ignore-probes option:idle-close-on-response \
         option:contstats option:socket-stats",
        NotNeeded,
        "weir does by default what this option turns on",
    ),
    (
        "log log-tag log-send-hostname option:dontlognull option:dontlog-normal option:logasap \
         option:log-health-checks option:log-separate-errors option:httplog option:httpslog \
         option:tcplog capture declare *:capture *:set-log-level error-log-format ring log-profile",
        NotNeeded,
        "weir writes its own log to standard error, and requests to [access_log]",
    ),
    (
        "ssl-default-* ssl-dh-param-file ssl-mode-async ssl-engine ssl-load-extra-* maxsslconn \
         maxsslrate ssl-provider*",
        NotNeeded,
        "weir has TLS 1.2 and 1.3, and only ciphers with forward secrecy and AEAD",
    ),
    (
        "unique-id-format",
        NotNeeded,
        "weir gives each request an X-Request-Id",
    ),
    (
        "resolvers",
        Different,
        "weir asks the servers in /etc/resolv.conf, and again when a TTL expires; see [dns]",
    ),
    (
        "stats:*",
        Routine,
        "statistics and commands are in the admin interface: its dashboard, weir top and weir ctl",
    ),
    (
        "log-format log-format-sd",
        Routine,
        "the access log has the format httplog; for another one, see template in [access_log]",
    ),
    (
        "server-state-* load-server-state-from-file",
        Different,
        "weir keeps the state of backends over reloads and upgrades; for restarts, see [store]",
    ),
    (
        "peers",
        Different,
        "nodes need no shared tables for sticky sessions; see [cluster]",
    ),
    (
        "monitor",
        Different,
        "monitor_path fails only while the node drains or is cut off from its backends",
    ),
    (
        "option:accept-invalid-http-request option:accept-unsafe-violations-in-http-request",
        Missing,
        "weir rejects malformed requests",
    ),
    (
        "cache *:cache-* filter:cache",
        Missing,
        "weir has no cache, so the backends get every request; keep Varnish behind it",
    ),
    (
        "lua-* filter:* *:lua.* program fcgi-app use-fcgi-app option:external-check external-check",
        Missing,
        "weir runs no scripts or filters; see forward_auth for access, and [group.agent] for \
         health",
    ),
    (
        "mailers email-alert",
        Missing,
        "weir sends no mail; alert on its metrics",
    ),
    (
        "rate-limit maxconnrate maxsessrate",
        Missing,
        "weir limits the rate of each client, not of all; see rate_limit",
    ),
    (
        "stick-table *:track-sc* *:set-var* *:unset-var* acl userlist http-errors crt-store \
         crt-base ca-base key-base",
        NotNeeded,
        "nothing that is carried over uses it",
    ),
    (
        "timeout:* clitimeout srvtimeout contimeout retries retry-on balance maxconn mode \
         default-server default_backend errorfile errorfiles option:forwardfor option:httpchk \
         option:tcp-check http-check tcp-check http-reuse compression:* cookie backlog \
         option:http-buffer-request unique-id-header *chk option:ldap-check option:mysql-check \
         option:pgsql-check option:redis-check",
        NotNeeded,
        "has no effect in this place, or a later line replaces it",
    ),
];
