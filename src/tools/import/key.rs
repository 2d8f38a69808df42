//! The configuration keys that an import can write.

use std::fmt;

use weir_config::declares;

/// Reports whether one of the sections that an import writes has a key.
const fn is_declared(key: &str) -> bool {
    let mut sections: &[&str] = &[
        "",
        "access_log",
        "certificate",
        "group",
        "group.backend",
        "listener",
        "site",
        "site.route",
    ];
    while let [section, others @ ..] = sections {
        if declares(section, key) {
            return true;
        }
        sections = others;
    }
    false
}

macro_rules! keys {
    ($($variant:ident = $name:literal,)*) => {
        /// A key of weir's configuration, relative to its section.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub(crate) enum Key {
            $($variant,)*
        }

        $(const _: () = assert!(is_declared($name), concat!("unknown key ", $name));)*

        impl Key {
            /// Returns the dotted name, as written in TOML.
            pub(crate) fn as_str(self) -> &'static str {
                match self {
                    $(Key::$variant => $name,)*
                }
            }
        }
    };
}

keys! {
    // Names and addresses.
    Name = "name",
    User = "user",
    Address = "address",
    Id = "id",
    Srv = "srv",
    Hosts = "hosts",
    Listeners = "listeners",
    Certificate = "certificate",
    CertFile = "cert_file",
    PrivateKeyFile = "key_file",
    Format = "format",

    // Conditions of routes. `path` is also the file of the access log.
    Path = "path",
    PathPrefix = "path_prefix",
    PathRegex = "path_regex",
    Target = "target",
    Method = "method",
    Header = "header",
    Query = "query",
    ClientAddress = "client_address",
    Sni = "sni",
    Not = "not",

    // Actions.
    Group = "group",
    Redirect = "redirect",
    Return = "return",

    // Access.
    Allow = "allow",
    Deny = "deny",
    BasicAuth = "basic_auth",
    ForwardAuth = "forward_auth",
    RateLimit = "rate_limit",

    // Other keys of sites and routes.
    Compression = "compression",
    Cors = "cors",
    ErrorPage = "error_page",
    IgnoreClientAbort = "ignore_client_abort",
    LimitsBodyBytes = "limits.body_bytes",
    Mirror = "mirror",
    Priority = "priority",
    RequestBuffering = "request_buffering",
    ResponseBuffering = "response_buffering",
    TimeoutsBody = "timeouts.body",
    TimeoutsResponse = "timeouts.response",
    TimeoutsTunnel = "timeouts.tunnel",

    // Changes to requests and responses.
    RequestHost = "request.host",
    RequestReplacePath = "request.replace_path",
    RequestRemoveHeader = "request.remove_header",
    RequestSetHeader = "request.set_header",
    RequestAddHeader = "request.add_header",
    RequestReplaceHeader = "request.replace_header",
    ResponseRemoveHeader = "response.remove_header",
    ResponseSetHeader = "response.set_header",
    ResponseAddHeader = "response.add_header",
    ResponseReplaceHeader = "response.replace_header",
    ResponseRule = "response.rule",
    ResponseReplaceLocation = "response.replace_location",
    ResponseReplaceCookiePath = "response.replace_cookie_path",
    ResponseReplaceCookieDomain = "response.replace_cookie_domain",

    // Listeners.
    Backlog = "backlog",
    ClientAddressHeader = "client_address_header",
    ConnectionsMax = "connections_max",
    ConnectionsMaxPerClient = "connections_max_per_client",
    Http2 = "http2",
    LimitsHeadBytes = "limits.head_bytes",
    LimitsRequestsPerConnection = "limits.requests_per_connection",
    LimitsTargetBytes = "limits.target_bytes",
    MonitorPath = "monitor_path",
    Protocol = "protocol",
    ProxyProtocolFrom = "proxy_protocol_from",
    TimeoutsHead = "timeouts.head",
    TimeoutsIdle = "timeouts.idle",
    TrustedHops = "trusted_hops",
    TrustedProxies = "trusted_proxies",
    UnixSocketGroup = "unix_socket.group",
    UnixSocketMode = "unix_socket.mode",
    UnixSocketUser = "unix_socket.user",

    // TLS.
    TlsAlpn = "tls.alpn",
    TlsCaFile = "tls.ca_file",
    TlsCertFile = "tls.cert_file",
    TlsClientAuthCaFile = "tls.client_auth.ca_file",
    TlsClientAuthCrlFile = "tls.client_auth.crl_file",
    TlsClientAuthMode = "tls.client_auth.mode",
    TlsInsecureSkipVerify = "tls.insecure_skip_verify",
    TlsKeyFile = "tls.key_file",
    TlsMinVersion = "tls.min_version",
    TlsServerName = "tls.server_name",
    TlsSessionTickets = "tls.session_tickets",
    TlsStrictSni = "tls.strict_sni",

    // Groups and backends.
    Backends = "backends",
    Backup = "backup",
    Tier = "tier",
    BoundedLoad = "bounded_load",
    BoundedLoadFloor = "bounded_load_floor",
    HashOn = "hash_on",
    HashName = "hash_name",
    IdleConnectionsMax = "idle_connections_max",
    LegacyResponses = "legacy_responses",
    OnDown = "on_down",
    Policy = "policy",
    Failback = "failback",
    ProxyProtocol = "proxy_protocol",
    QueueTimeout = "queue.timeout",
    RequestsMax = "requests_max",
    Retries = "retries",
    RetryOn = "retry.on",
    RetryAfterResetMax = "retry.after_reset_max",
    RetryPerTryTimeout = "retry.per_try_timeout",
    RetrySameBackend = "retry.same_backend",
    Reuse = "reuse",
    Source = "source",
    State = "state",
    TimeoutsConnect = "timeouts.connect",
    Weight = "weight",

    // Health checks and agents.
    Check = "check",
    CheckBody = "check.body",
    CheckDialogue = "check.dialogue",
    CheckExpect = "check.expect",
    CheckFall = "check.fall",
    CheckHeader = "check.header",
    CheckHost = "check.host",
    CheckInterval = "check.interval",
    CheckIntervalFast = "check.interval_fast",
    CheckKind = "check.kind",
    CheckMethod = "check.method",
    CheckPath = "check.path",
    CheckPort = "check.port",
    CheckProxyProtocol = "check.proxy_protocol",
    CheckRise = "check.rise",
    CheckSlowStart = "check.slow_start",
    CheckTimeout = "check.timeout",
    CheckTls = "check.tls",
    CheckUser = "check.user",
    AgentInterval = "agent.interval",
    AgentPort = "agent.port",
    AgentSend = "agent.send",

    // Sticky sessions.
    StickyCookie = "sticky.cookie",
    StickyDomain = "sticky.domain",
    StickyPath = "sticky.path",
    StickySameSite = "sticky.same_site",
    StickySecret = "sticky.secret",
    StickySecure = "sticky.secure",
    StickySessionCookie = "sticky.session.cookie",
    StickySessionHeader = "sticky.session.header",
    StickySource = "sticky.source",
    StickyTtl = "sticky.ttl",
}

/// The message to which a key applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageSide {
    Request,
    Response,
}

impl Key {
    pub(crate) fn is_condition(self) -> bool {
        self.is_path_condition()
            || matches!(
                self,
                Key::Target
                    | Key::Method
                    | Key::Header
                    | Key::Query
                    | Key::ClientAddress
                    | Key::Sni
                    | Key::Not
            )
    }

    /// Returns true for the three conditions that are alternatives to each other.
    pub(crate) fn is_path_condition(self) -> bool {
        matches!(self, Key::Path | Key::PathPrefix | Key::PathRegex)
    }

    pub(crate) fn is_action(self) -> bool {
        matches!(self, Key::Group | Key::Redirect | Key::Return)
    }

    pub(crate) fn is_authentication(self) -> bool {
        matches!(self, Key::BasicAuth | Key::ForwardAuth)
    }

    pub(crate) fn is_tls(self) -> bool {
        self.table() == Some("tls")
    }

    pub(crate) fn is_check_option(self) -> bool {
        self.table() == Some("check")
    }

    pub(crate) fn is_agent_option(self) -> bool {
        self.table() == Some("agent")
    }

    /// Returns true if the key has no effect on a route that redirects or returns a response.
    pub(crate) fn needs_backend(self) -> bool {
        matches!(self.table(), Some("request" | "timeouts"))
            || matches!(
                self,
                Key::RequestBuffering
                    | Key::ResponseBuffering
                    | Key::ResponseReplaceHeader
                    | Key::ResponseReplaceLocation
                    | Key::ResponseReplaceCookiePath
                    | Key::ResponseReplaceCookieDomain
                    | Key::Mirror
                    | Key::IgnoreClientAbort
                    | Key::Priority
            )
    }

    /// Returns the message whose headers the key changes.
    pub(crate) fn header_side(self) -> Option<MessageSide> {
        match self {
            Key::RequestRemoveHeader
            | Key::RequestSetHeader
            | Key::RequestAddHeader
            | Key::RequestReplaceHeader => Some(MessageSide::Request),
            Key::ResponseRemoveHeader
            | Key::ResponseSetHeader
            | Key::ResponseAddHeader
            | Key::ResponseReplaceHeader
            | Key::ResponseRule => Some(MessageSide::Response),
            _ => None,
        }
    }

    /// Returns true if the key discards all earlier values of its header.
    pub(crate) fn overwrites_header(self) -> bool {
        matches!(
            self,
            Key::RequestRemoveHeader
                | Key::RequestSetHeader
                | Key::ResponseRemoveHeader
                | Key::ResponseSetHeader
        )
    }

    fn table(self) -> Option<&'static str> {
        self.as_str().split_once('.').map(|(table, _)| table)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
