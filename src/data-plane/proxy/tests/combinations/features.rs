//! The features: each is a few configuration keys, with what they are permitted to do.
//!
//! A feature names the clients that it rejects and the headers that it changes. Whatever it does
//! not name must stay as it is. Honest clients pass every feature, so that none hides another.
//!
//! In a value, `GROUP` stands for the group of the first tenant, `NEIGHBOUR` for the tcp group of
//! the second, and `AUTHORITY` for the files of the CA that is trusted at the time.

use std::sync::LazyLock;

use super::feature::Feature;
use super::feature::Section::{
    Backend, Group, Listener, OwnRoute, Route, SecondSite, Shard, Site, SiteDefaults, TcpListener,
    TcpSite, ThirdBackend,
};
use super::personas::Tenant;
use super::table::Protocol;

/// Number of requests that the rate limits permit each client.
pub(super) const RATE_MAX: usize = 14;

/// A feature without keys: the HTTP backends of the first tenant refuse connections around the
/// event, so that its requests wait for them.
pub(super) const RESTART: &str = "backends restart";

pub(super) static FEATURES: LazyLock<Vec<Feature>> = LazyLock::new(|| {
    let lists = [
        tls(),
        access(),
        identities(),
        paths(),
        rules(),
        bodies(),
        listeners(),
        shards(),
        limits(),
        groups(),
    ];
    lists.into_iter().flatten().collect()
});

const REQUESTED: &str = "tls.client_auth.ca_file = 'AUTHORITY.pem'
    tls.client_auth.mode = 'requested'";

fn tls() -> Vec<Feature> {
    const REQUIRED: &str = "tls.client_auth.ca_file = 'AUTHORITY.pem'
        tls.client_auth.crl_file = 'AUTHORITY.crl'
        tls.client_auth.forward = true";
    const OPTIONAL: &str = "tls.client_auth.ca_file = 'AUTHORITY.pem'
        tls.client_auth.mode = 'optional'";

    let feature = |name| Feature::new(name).topic("tls").with_tcp();
    vec![
        feature("listener requires certificates")
            .set(Listener, REQUIRED)
            .rejects(|access| access.is_secure() && !access.is_verified()),
        feature("listener has optional certificates")
            .set(Listener, OPTIONAL)
            .rejects(|access| access.has_invalid_certificate()),
        feature("listener requests certificates").set(Listener, REQUESTED),
        feature("site requires certificates")
            .set(Site, REQUIRED)
            .rejects(|access| !access.is_verified()),
        feature("site has optional certificates")
            .set(Site, OPTIONAL)
            .rejects(|access| !access.is_secure() || access.has_invalid_certificate()),
        Feature::new("route requires certificates")
            .topic("tls")
            .set(Site, REQUESTED)
            .set(
                OwnRoute,
                "not = { client_certificate = { present = true } }\nreturn.status = 403",
            )
            .rejects(|access| !access.has_trusted_issuer()),
        feature("site and listener trust different CAs")
            .set(Listener, "tls.client_auth.ca_file = 'OTHER_AUTHORITY.pem'")
            .set(Listener, "tls.client_auth.mode = 'requested'")
            .set(Site, REQUIRED)
            .rejects(|access| {
                access.record.role.persona.tenant == Tenant::First && !access.is_verified()
            }),
        feature("site needs TLS 1.3")
            .set(Site, "tls.min_version = '1.3'")
            .rejects(|access| access.lacks_tls13()),
        feature("listener needs TLS 1.3")
            .set(Listener, "tls.min_version = '1.3'")
            .rejects(|access| access.lacks_tls13()),
        feature("passthrough").set(TcpSite, "tls = 'passthrough'\ntimeouts.idle = '20s'"),
        Feature::new("handshakes").set(
            Listener,
            "tls.alpn = ['h2', 'http/1.1']
            tls.default_certificate = 'b.test'
            tls.strict_sni = false
            tls.session_tickets = false
            tls.handshake_timeout = '5s'",
        ),
    ]
}

const SERVICE_GROUP: &str = "forward_auth.group = 'login'
    forward_auth.path = '/verify'
    forward_auth.share_connections = true
    forward_auth.set_header = 'remote-user'";

const TOKEN: &str = "jwt.issuer = 'https://login.test'
    jwt.audience = 'shop'
    jwt.keys = 'KEY_SET'
    jwt.require = { sub = 'alice' }
    jwt.set_header = 'remote-user: /sub'";

fn access() -> Vec<Feature> {
    const NETWORKS: &str = "allow = ['198.51.100.0/24', '203.0.0.0/16']\ndeny = '203.0.113.0/24'";
    const RATE: &str = "rate_limit.requests = 14
        rate_limit.per = '1h'
        rate_limit.burst = 14";
    const PASSWORD: &str = "basic_auth.users = 'bob:$5$x'
        basic_auth.realm = 'a'
        basic_auth.user_header = 'x-user'
        basic_auth.attempts_max = 2
        basic_auth.cache = '1m'";
    const SERVICE: &str = "forward_auth.url = 'http://10.8.0.1:80/'
        forward_auth.protocol = 'ext_authz'
        forward_auth.timeout = '2s'
        forward_auth.set_header = 'remote-user'
        forward_auth.send_header = 'X-Original-Method: {method}'
        forward_auth.login = '/login?next={target}'
        forward_auth.pass_cookies = true";
    let networks = |name, section| {
        let feature = Feature::new(name).topic("networks").set(section, NETWORKS);
        feature.rejects(|access| access.is_stranger())
    };
    let rate = |name, section| {
        let feature = Feature::new(name).topic("rate").set(section, RATE);
        feature.rejects(|access| access.exceeds_rate())
    };
    let login = |name, section, keys| {
        let feature = Feature::new(name).topic("login").set(section, keys);
        feature.rejects(|access| access.lacks_credentials())
    };
    vec![
        networks("networks of listener", Listener).with_tcp(),
        networks("networks of site", Site).with_tcp(),
        networks("networks of route", Route),
        Feature::new("networks of defaults and site")
            .topic("networks")
            .set(SiteDefaults, "deny = '203.0.113.0/24'")
            .set(Site, "deny = '192.0.2.0/24'")
            .with_tcp()
            .rejects(|access| access.is_stranger()),
        rate("rate of listener", Listener)
            .set(Listener, "rate_limit.key = { client_address = true }")
            .set(
                Listener,
                "rate_limit.exempt = '10.0.0.0/16'\nrate_limit.zone = 'all'",
            )
            .with_tcp(),
        rate("rate of site", Site),
        rate("rate of route", Route),
        login("password of site", Site, PASSWORD)
            .set(Site, "authentication = true")
            .set(
                OwnRoute,
                "path_prefix = '/app/public/'\nauthentication = false",
            )
            .vouches_for(&["x-user"]),
        login("service of site", Site, SERVICE)
            .set(
                OwnRoute,
                "path_prefix = '/app/public/'\nauthentication = false",
            )
            .vouches_for(&["remote-user"]),
        login("password of route", Route, PASSWORD).vouches_for(&["x-user"]),
        login("service of route", Route, SERVICE_GROUP).vouches_for(&["remote-user"]),
        login("token of route", Route, TOKEN).vouches_for(&["remote-user"]),
    ]
}

/// Returns rules that read headers which only weir or a login may set. A rule that copies one
/// writes it to a header with the prefix `seen-`.
fn identities() -> Vec<Feature> {
    const COPIES: &str = "request.set_header = ['seen-remote-user: {http_remote_user}', \
        'seen-x-user: {http_x_user}', 'seen-x-subject: {http_x_subject}', \
        'seen-client-cert: {http_client_cert}', 'seen-x-forwarded-for: {http_x_forwarded_for}']";
    vec![
        Feature::new("identity in variables")
            .set(Route, COPIES)
            .changes(&[
                "seen-remote-user",
                "seen-x-user",
                "seen-x-subject",
                "seen-client-cert",
                "seen-x-forwarded-for",
            ]),
        Feature::new("forwarding header in a condition")
            .topic("proxies")
            .set(Listener, "trusted_proxies = '10.9.0.0/16'")
            .set(
                OwnRoute,
                "header = { name = 'forwarded', present = true }\nreturn.status = 403",
            ),
        Feature::new("claim of a token in keys")
            .topic("login")
            .topic("selection")
            .topic("fairness")
            .set(Site, TOKEN)
            .set(Site, "shard = 'rule'")
            .set(Shard, "name = 'rule'\nkey = { header = 'remote-user' }")
            .set(Shard, "map = [{ key = 'alice', group = 'GROUP' }]")
            .set(Group, "queue.fair_by = { header = 'remote-user' }")
            .rejects(|access| access.lacks_credentials())
            .vouches_for(&["remote-user"]),
        Feature::new("user of a login in keys")
            .topic("login")
            .topic("selection")
            .set(Site, "forward_auth.url = 'http://10.8.0.1:80/'")
            .set(
                Site,
                "forward_auth.set_header = 'remote-user'\nshard = 'rule'",
            )
            .set(Shard, "name = 'rule'\nkey = { header = 'remote-user' }")
            .set(Shard, "map = [{ key = 'alice', group = 'GROUP' }]")
            .set(Group, "queue.fair_by = { header = 'remote-user' }")
            .topic("fairness")
            .rejects(|access| access.lacks_credentials())
            .vouches_for(&["remote-user"]),
    ]
}

fn paths() -> Vec<Feature> {
    let guard = |name, route| {
        let feature = Feature::new(name).topic("guard").set(OwnRoute, route);
        feature.rejects(|access| access.is_for_admin())
    };
    let site_responds = |name, keys| {
        Feature::new(name)
            .topic("guard")
            .topic("selection")
            .set(Site, keys)
            .set(Route, "path_prefix = '/app/'\ngroup = 'GROUP'")
            .rejects(|access| access.is_for_admin())
    };
    let replacement = |name, section, key| {
        let feature = Feature::new(name).topic("replacement").set(section, key);
        feature.changes(&[":path", "location", "set-cookie"])
    };
    vec![
        guard(
            "denied path",
            "path = '/admin'\npath_prefix = '/admin/'\ndeny = '0.0.0.0/0'",
        ),
        guard(
            "only one path",
            "not = { path_prefix = '/app/' }\ndeny = '0.0.0.0/0'",
        ),
        guard(
            "hidden path",
            "path_regex = '^/admin/'\nreturn = { status = 404 }",
        ),
        guard(
            "redirected path",
            "path_prefix = '/admin/'
            not = { client_address = '10.0.0.0/8' }
            redirect = { host = 'login.test' }",
        ),
        site_responds(
            "only one path has a group",
            "return = { status = 404, body = 'no', content_type = 'text/plain' }",
        ),
        site_responds(
            "other paths are redirected",
            "redirect.status = 307
            redirect.scheme = 'https'
            redirect.host = 'login.test'
            redirect.replace_path = { prefix = '/', with = '/from/' }
            redirect.always = true",
        ),
        replacement(
            "prefix removed",
            Site,
            "request.replace_path = { prefix = '/app/', with = '/' }",
        ),
        replacement(
            "prefix replaced",
            Group,
            "request.replace_path = { prefix = '/app/', with = '/v2/' }",
        ),
        replacement(
            "prefix made longer",
            Route,
            "request.replace_path = { prefix = '/app/', with = '/v2/app/' }",
        ),
        replacement(
            "path replaced by regex",
            Site,
            "request.replace_path = { regex = '^/app/(.*)$', with = '/$1' }",
        ),
        Feature::new("conditions")
            .topic("tls")
            .set(Listener, REQUESTED)
            .set(
                OwnRoute,
                "name = 'beta'
            host = 'a.test'
            method = 'DELETE'
            header = { name = 'x-odd', prefix = 'a' }
            query = { name = 'beta', present = true }
            client_address = '198.51.100.0/24'
            sni = 'a.test'
            client_certificate = { present = false }
            group = 'GROUP'",
            ),
        Feature::new("neighbour has a wildcard").set(SecondSite, "hosts = '*.test'"),
    ]
}

fn rules() -> Vec<Feature> {
    const HEADERS: &str = "request.host = 'app.internal'
        request.remove_header = 'x-secret'
        request.set_header = 'x-set: {host}'
        request.add_header = 'x-added: {scheme}'
        request.replace_header = [{ name = 'x-set', regex = '^a', with = '{public_port}' }]
        response.when = { status = '2xx' }
        response.replace_header = [{ name = 'x-set', regex = '^(.)', with = '$1xx' }]
        response.remove_header = 'server'
        response.set_header = 'x-set: {status}'
        response.add_header = 'x-added: {backend}'
        response.rule = [{ when = { status = 503 }, set_header = 'retry-after: 30' }]";
    const BY_PREFIX: &str =
        "response.replace_location = [{ prefix = 'http://app.internal/', with = '/' }]
        response.replace_cookie_path = [{ prefix = '/v2/', with = '/' }]
        response.replace_cookie_domain = [{ prefix = 'app.internal', with = 'a.test' }]";
    const BY_REGEX: &str = "response.replace_location = [{ regex = '^.*/v2(/.*)$', with = '$1' }]
        response.replace_cookie_path = false
        response.replace_cookie_domain = false";
    const CORS: &str = "cors.origins = 'https://app.test'
        cors.methods = '*'
        cors.headers = '*'
        cors.expose_headers = 'x-id'
        cors.credentials = true
        cors.insecure_any_origin = false
        cors.max_age = '1h'";
    let headers = |name, section| {
        let names = &[
            "host",
            "x-secret",
            "x-set",
            "x-added",
            "server",
            "location",
            "set-cookie",
        ];
        Feature::new(name).set(section, HEADERS).changes(names)
    };
    let addresses = |name, section, keys| {
        let feature = Feature::new(name).topic("addresses").set(section, keys);
        feature.changes(&["location", "set-cookie"])
    };
    let cors = |name, section| {
        let feature = Feature::new(name).set(section, CORS);
        feature.changes(&[
            "access-control-allow-origin",
            "access-control-allow-credentials",
            "access-control-expose-headers",
            "vary",
        ])
    };
    vec![
        headers("headers of site", Site),
        headers("headers of route", Route),
        headers("headers of group", Group),
        addresses("addresses of site", Site, BY_REGEX),
        addresses("addresses of route", Route, BY_PREFIX),
        addresses("addresses of group", Group, BY_PREFIX),
        cors("cors of site", Site),
        cors("cors of route", Route),
        Feature::new("subject in a header")
            .set(Site, "request.set_header = 'x-subject: {client_subject}'")
            .vouches_for(&["x-subject"]),
        Feature::new("error pages")
            .set(
                Site,
                "error_page = [{ status = 403, body = 'no', content_type = 'text/plain' }]",
            )
            .set(
                Route,
                "error_page = [{ status = 503, body = '{status}', intercept = true }]",
            ),
    ]
}

fn bodies() -> Vec<Feature> {
    const BUFFERS: &str = "request_buffering = '1MiB'\nresponse_buffering = '16KiB'";
    let compression = |name, section, keys| {
        let feature = Feature::new(name).set(section, keys);
        feature.changes(&["content-encoding", "etag", "vary"])
    };
    let limit = |name, section| {
        let feature = Feature::new(name).set(section, "limits.body_bytes = '64KiB'");
        feature
            .topic("limit")
            .rejects(|access| access.has_long_body())
    };
    vec![
        compression(
            "compression of site",
            Site,
            "compression = { types = 'text/*', length_min = '1B', algorithms = 'gzip' }",
        ),
        compression("compression of route", Route, "compression = true"),
        limit("body limit of site", Site),
        limit("body limit of route", Route),
        Feature::new("buffers of site").set(Site, BUFFERS),
        Feature::new("buffers of route").set(Route, BUFFERS),
        Feature::new("buffers of group").set(
            Group,
            "request_buffering = '16KiB'\nresponse_buffering = 'none'",
        ),
        Feature::new("mirror of site").set(
            Site,
            "mirror = { group = 'mirror', percent = 50, body_bytes = '16KiB' }",
        ),
        Feature::new("mirror of route").set(Route, "mirror.group = 'mirror'"),
        Feature::new("aborts are ignored")
            .set(Site, "ignore_client_abort = true")
            .set(Route, "ignore_client_abort = true"),
        Feature::new("priorities")
            .set(Site, "priority = 'low'")
            .set(Route, "priority = 'high'"),
        Feature::new("timeouts")
            .set(Listener, "timeouts.head = '20s'\ntimeouts.idle = '30s'")
            .set(Site, "timeouts.body = '20s'")
            .set(
                Route,
                "timeouts.body = '30s'\ntimeouts.response = '30s'\ntimeouts.tunnel = '30s'",
            )
            .set(Group, "timeouts.connect = '2s'\ntimeouts.response = '20s'")
            .set(Group, "timeouts.half_closed = '10s'")
            .set(Group, "queue.restart_timeout = '20s'")
            .set(Group, "timeouts.tunnel = '20s'\ntimeouts.removed = '20s'"),
    ]
}

fn listeners() -> Vec<Feature> {
    vec![
        Feature::new("limits of heads")
            .set(Listener, "limits.head_bytes = '4KiB'\nlimits.fields = 30")
            .set(Listener, "limits.target_bytes = '1KiB'")
            .set(Group, "limits.head_bytes = '4KiB'")
            .rejects(|access| access.record.request.field("x-long").is_some()),
        Feature::new("short connections").set(
            Listener,
            "limits.requests_per_connection = 2\nlimits.age_max = '1s'",
        ),
        Feature::new("limits of connections")
            .set(
                Listener,
                "connections_max = 200\nconnections_max_per_client = 5",
            )
            .with_tcp(),
        Feature::new("small windows").set(
            Listener,
            "http2.concurrent_streams_max = 2
            http2.initial_window = '65535B'
            http2.connection_window = '65535B'
            http3.concurrent_streams_max = 2
            http3.stream_window = '16KiB'
            http3.congestion_control = 'cubic'
            http3.connection_window = '64KiB'",
        ),
        Feature::new("proxies in front")
            .topic("proxies")
            .set(
                Listener,
                "forwarded = 'forwarded'\nclient_address_header = 'forwarded'",
            )
            .set(
                Listener,
                "trusted_proxies = '10.9.0.0/16'\ntrusted_hops = 1",
            ),
        Feature::new("PROXY header from clients")
            .set(Listener, "proxy_protocol_from = '10.9.0.1'")
            .with_tcp(),
        Feature::new("announcements")
            .set(
                Listener,
                "request_id = false\ndecision_headers = true\nvia = 'weir'",
            )
            .set(Listener, "monitor_path = '/healthz'")
            .set(Listener, "http3.alt_svc = 'h3'\npublic_port = 443")
            .changes(&["via", "x-weir-epoch", "x-weir-backend"]),
    ]
}

fn shards() -> Vec<Feature> {
    let shard = |name, section, keys| {
        Feature::new(name)
            .topic("selection")
            .set(section, "shard = 'rule'")
            .set(Shard, "name = 'rule'")
            .set(Shard, keys)
    };
    vec![
        shard(
            "stateful shard",
            Site,
            "key = { host = true }
            map = [{ key = 'acme', group = 'GROUP' }]
            default = 'GROUP'
            missing = 'default'
            stateful = true
            hold_timeout = '5s'
            redirect_to = ['GROUP']",
        )
        .changes(&["weir-epoch"]),
        shard(
            "shard by body",
            Route,
            "key = { json = '/tenant', body_bytes = '64KiB' }
            key_bytes_max = 16
            map = [{ key = 'acme', group = 'GROUP' }]
            default = 'GROUP'
            missing = 'default'
            malformed = 'default'
            oversized = 'default'
            compressed = 'default'",
        ),
        shard(
            "shard by hash",
            Site,
            "key = { path = true }\nhash = { groups = [{ group = 'GROUP' }] }\nrequire = 'gpu'",
        )
        .set(Backend, "labels = 'gpu'"),
        shard(
            "shard by server name",
            TcpListener,
            "key = { sni = true }\nprefix = [{ prefix = 'b.', group = 'NEIGHBOUR' }]",
        )
        .topic("tcp listener")
        .with_tcp(),
        Feature::new("group of tcp listener")
            .topic("tcp listener")
            .set(TcpListener, "group = 'NEIGHBOUR'")
            .with_tcp(),
        shard(
            "shard in a handover",
            Route,
            "key = { header = 'x-id' }
            ranges = [{ from = 0, group = 'GROUP' }]
            handover = { window = '1h', since = '2027-01-15T08:00:00Z', modulo = ['GROUP'] }",
        ),
    ]
}

fn limits() -> Vec<Feature> {
    let queue = |name, limit| {
        let feature = Feature::new(name).set(Backend, limit).with_tcp();
        feature.set(Group, "queue.length_max = 100\nqueue.timeout = '20s'")
    };
    vec![
        queue("few requests", "requests_max = 2"),
        queue("few connections", "connections_max = 2")
            .topic("fairness")
            .set(Group, "queue.fair_by.path = true\nqueue.order = 'newest'"),
        Feature::new(RESTART),
        Feature::new("breaker")
            .set(
                Group,
                "breaker.connections_max = 100
                breaker.retries_max = 50",
            )
            .with_tcp(),
        Feature::new("group limit")
            .set(Group, "requests_max = 2\nqueue.timeout = '20s'")
            .with_tcp(),
        Feature::new("automatic limit")
            .set(Group, "requests_max = 'auto'")
            .with_tcp(),
    ]
}

fn groups() -> Vec<Feature> {
    const HTTP1: &[Protocol] = &[Protocol::Http1, Protocol::Http1Tls];
    const HTTP2: &[Protocol] = &[Protocol::Http2, Protocol::Http2Tls];
    vec![
        Feature::new("labels")
            .topic("selection")
            .set(Route, "require = 'gpu'")
            .set(Backend, "labels = 'gpu'"),
        Feature::new("backup")
            .set(ThirdBackend, "backup = true\ntier = 2")
            .set(Group, "backup_when = 'full'")
            .with_tcp(),
        Feature::new("least request")
            .set(
                Group,
                "policy = 'least_request'\nchoices = 3\nempty_status = 503\non_down = 'close'\n\
                 rebalance_connections = '1m'",
            )
            .set(Backend, "weight = 3")
            .with_tcp(),
        Feature::new("hashing").topic("affinity").set(
            Group,
            "policy = 'maglev'\nhash_on = { header = 'x-id' }\nhash_name = 'a'\n\
             bounded_load = 150\nbounded_load_floor = 1",
        ),
        Feature::new("hashing by body").topic("affinity").set(
            Group,
            "policy = 'rendezvous'\nhash_on = { json = '/tenant', body_bytes = '1MiB' }",
        ),
        Feature::new("prefixes").with_tcp().set(
            Group,
            "policy = 'prefix'
            prefix.json = ['/tenant', '/messages']
            prefix.body_bytes = '1MiB'
            prefix.memory = '64KiB'",
        ),
        Feature::new("sticky")
            .topic("affinity")
            .set(
                Group,
                "sticky.cookie = 'weir'
                sticky.secret = 'sixteen characters'
                sticky.ttl = '30d'
                sticky.path = '/app'
                sticky.domain = 'a.test'
                sticky.secure = true
                sticky.same_site = 'strict'
                sticky.source = false
                sticky.spill_over = false
                sticky.drain_timeout = '1m'",
            )
            .changes(&["set-cookie", "cache-control"]),
        Feature::new("named sessions")
            .topic("affinity")
            .set(
                Group,
                "sticky.session.cookie = 'id'\nsticky.secret = 'sixteen characters'",
            )
            .changes(&["set-cookie"]),
        Feature::new("hedges").set(Group, "hedge = '30ms'"),
        Feature::new("retries").set(Route, "retries = 3").set(
            Group,
            "retries = 1
            retry.after_reset_max = 2
            retry.on = ['5xx', 'reset', 'non-idempotent']
            retry.same_backend = true
            retry.per_try_timeout = '10s'
            retry.budget_percent = 100
            retry.budget_floor = 100",
        ),
        Feature::new("young backend connections").set(Group, "connection_age_max = '1s'"),
        Feature::new("careful reuse")
            .set(
                Group,
                "reuse = 'safe'\nidle_connections_max = 1\nlegacy_responses = true",
            )
            .only_with(HTTP1),
        Feature::new("few streams")
            .set(
                Group,
                "http2.concurrent_streams_max = 4\nhttp2.initial_window = '65535B'",
            )
            .only_with(HTTP2),
        Feature::new("PROXY header to backends")
            .set(Group, "proxy_protocol = 'v1'")
            .only_with(&[Protocol::Http1])
            .with_tcp(),
        Feature::new("name follows the host")
            .set(Group, "tls.server_name = '{host}'")
            .only_with(&[Protocol::Http1Tls, Protocol::Http2Tls]),
        Feature::new("names of backends")
            .set(
                Group,
                "tls.subject_alt_names = 'app.internal'\ntls.min_version = '1.3'",
            )
            .set(Group, "tls.insecure_skip_verify = false")
            .only_with(&[Protocol::Http1Tls, Protocol::Http2Tls]),
    ]
}
