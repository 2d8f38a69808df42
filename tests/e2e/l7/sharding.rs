//! Shard rules: where each kind of key is found, which group it selects, and what a missing key
//! does.

use std::time::Duration;

use crate::support::{Proxy, Settings, Upstream};

/// A proxy whose listener has one shard rule over the groups `a`, `b` and `rest`.
struct Sharded {
    proxy: Proxy,
    upstreams: [Upstream; 3],
}

impl Sharded {
    /// Starts the proxy; `rule` is the TOML of the shard rule without its name.
    fn by(rule: &str) -> Sharded {
        Sharded::with(rule, |settings| settings)
    }

    fn with(rule: &str, change: impl Fn(Settings) -> Settings) -> Sharded {
        let upstreams = ["a", "b", "rest"].map(Upstream::named);
        let settings = Settings::new()
            .listener("web", "http")
            .with("shard", "\"s\"")
            .shard(&format!("name = \"s\"\n{rule}"))
            .group("a", &[&upstreams[0]])
            .group("b", &[&upstreams[1]])
            .group("rest", &[&upstreams[2]]);
        Sharded {
            proxy: change(settings).start(),
            upstreams,
        }
    }

    /// Returns the group that responds, or weir's error status.
    #[track_caller]
    fn ask(&self, request: &str) -> String {
        let response = self.proxy.client().ask(request);
        match response.status() {
            200 => response.text(),
            status => status.to_string(),
        }
    }

    /// Sends a GET with these header lines and returns the group that responds, or weir's error
    /// status.
    #[track_caller]
    fn get(&self, target: &str, lines: &str) -> String {
        self.ask(&format!(
            "GET {target} HTTP/1.1\r\nHost: test\r\n{lines}\r\n"
        ))
    }

    /// Sends a POST with a Content-Length and returns the group that responds, or weir's error
    /// status.
    #[track_caller]
    fn post(&self, lines: &str, body: &str) -> String {
        let length = body.len();
        self.ask(&format!(
            "POST / HTTP/1.1\r\nHost: test\r\n{lines}Content-Length: {length}\r\n\r\n{body}"
        ))
    }
}

const MAP: &str = "map = [{ key = \"1\", group = \"a\" }, { key = [\"2\", \"3\"], group = \"b\" }]";

#[test]
fn header_selects_the_group_unless_values_conflict() {
    let sharded = Sharded::by(&format!("key = {{ header = \"X-Tenant\" }}\n{MAP}"));
    for (lines, expected) in [
        ("X-Tenant: 1\r\n", "a"),
        ("x-tenant:  3 \r\n", "b"),
        ("X-Tenant: 9\r\n", "404"),
        ("", "400"),
        ("X-Tenant:\r\n", "400"),
        ("X-Tenant: 1\r\nX-Tenant: 1\r\n", "a"),
        ("X-Tenant: 1\r\nX-Tenant: 2\r\n", "400"),
        ("X-Tenant: 2\r\nx-tenant: 1\r\n", "400"),
        ("X-Tenant: 1, 2\r\n", "404"),
        // `Connection` names the field, so it is not forwarded, and the rule must ignore it too.
        ("X-Tenant: 1\r\nConnection: x-tenant\r\n", "400"),
    ] {
        assert_eq!(sharded.get("/", lines), expected, "{lines}");
    }
    let long = format!("X-Tenant: {}\r\n", "1".repeat(257));
    assert_eq!(sharded.get("/", &long), "400");
}

#[test]
fn missing_key_response_names_the_rule_and_keeps_the_connection() {
    let sharded = Sharded::by(&format!("key = {{ header = \"x-tenant\" }}\n{MAP}"));
    let mut client = sharded.proxy.client();
    let response = client.get("/");
    assert_eq!(response.status(), 400);
    assert!(
        response.text().contains("shard rule s: the key is missing"),
        "{}",
        response.text()
    );
    // Pipelined in one packet: the second request is not lost with the first.
    client
        .send("GET / HTTP/1.1\r\nHost: t\r\n\r\nGET / HTTP/1.1\r\nHost: t\r\nX-Tenant: 1\r\n\r\n");
    assert_eq!(client.response().status(), 400);
    assert_eq!(client.response().text(), "a");
}

#[test]
fn cookie_or_query_selects_the_group_unless_values_conflict() {
    let sharded = Sharded::by(&format!(
        "key = {{ cookie = \"sid\" }}\n{MAP}\ndefault = \"rest\"\nmissing = \"default\""
    ));
    for (lines, expected) in [
        ("Cookie: sid=1\r\n", "a"),
        ("Cookie: x=1; sid=2\r\n", "b"),
        ("Cookie: x=1\r\nCookie: sid=2\r\n", "b"),
        ("Cookie: sid=7\r\n", "rest"),
        ("Cookie: x=1\r\n", "rest"),
        ("Cookie: sid=1; sid=2\r\n", "400"),
        ("Cookie: sid=1\r\nCookie: sid=2\r\n", "400"),
    ] {
        assert_eq!(sharded.get("/", lines), expected, "{lines}");
    }
    let sharded = Sharded::by(&format!("key = {{ query = \"id\" }}\n{MAP}"));
    for (target, expected) in [
        ("/?id=1", "a"),
        ("/x?y=1&id=%32", "b"),
        ("/?%69d=3", "b"),
        ("/?id=1&id=1", "a"),
        ("/?id=1&id=2", "400"),
        ("/?id=1&%69d=2", "400"),
        ("/?id=%3", "400"),
        ("/", "400"),
    ] {
        assert_eq!(sharded.get(target, ""), expected, "{target}");
    }
}

#[test]
fn path_segment_host_method_or_address_selects_the_group() {
    let sharded = Sharded::by(&format!("key = {{ path_segment = 2 }}\n{MAP}"));
    for (target, expected) in [
        ("/x/1/y", "a"),
        ("/x/../y/2", "400"),
        ("/x//%33?q", "b"),
        ("/x/%zz", "400"),
        ("/x", "400"),
    ] {
        assert_eq!(sharded.get(target, ""), expected, "{target}");
    }
    let sharded = Sharded::by(
        "key = { host = true }\nprefix = [{ prefix = \"a\", group = \"a\" }, \
         { prefix = \"a.b.\", group = \"b\" }]",
    );
    for (host, expected) in [("A.org:80", "a"), ("a.B.org", "b"), ("b.org", "404")] {
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
        assert_eq!(sharded.ask(&request), expected, "{host}");
    }
    let sharded = Sharded::by(
        "key = { method = true }\nmap = [{ key = \"PUT\", group = \"b\" }]\ndefault = \"a\"",
    );
    assert_eq!(sharded.get("/", ""), "a");
    let put = "PUT / HTTP/1.1\r\nHost: t\r\nContent-Length: 0\r\n\r\n";
    assert_eq!(sharded.ask(put), "b");
    let sharded = Sharded::by(
        "key = { client_address = true }\n\
         ranges = [{ from = \"127.\", to = \"128\", group = \"b\" }]",
    );
    assert_eq!(sharded.get("/", ""), "b");
}

#[test]
fn numeric_keys_are_mapped_by_range_or_modulo() {
    let sharded = Sharded::by(
        "key = { header = \"id\" }\nranges = [{ from = 100, group = \"b\" }, \
         { from = 0, to = 99, group = \"a\" }]\nmalformed = { group = \"rest\" }",
    );
    for (id, expected) in [
        ("0", "a"),
        ("99", "a"),
        ("100", "b"),
        ("007", "a"),
        ("-1", "404"),
        ("seven", "rest"),
    ] {
        assert_eq!(sharded.get("/", &format!("Id: {id}\r\n")), expected, "{id}");
    }
    let sharded = Sharded::by("key = { header = \"id\" }\nmodulo = [\"a\", \"b\"]");
    for (id, expected) in [
        ("4", "a"),
        ("5", "b"),
        ("-1", "b"),
        ("99999999999999999999", "b"),
    ] {
        assert_eq!(sharded.get("/", &format!("Id: {id}\r\n")), expected, "{id}");
    }
    let first = sharded.get("/", "Id: carol\r\n");
    assert!(["a", "b"].contains(&&*first));
    assert_eq!(sharded.get("/", "Id: carol\r\n"), first);
}

#[test]
fn routes_match_methods_headers_and_regular_expressions() {
    let sharded = Sharded::with(
        &format!("key = {{ header = \"x-tenant\" }}\n{MAP}\nmissing = {{ group = \"rest\" }}"),
        |settings| {
            settings
                .route("method = [\"PUT\", \"POST\"]\npath = \"/x\"\ngroup = \"b\"")
                .route(
                    "path = \"/x\"\nheader = [{ name = \"X-Beta\", value = \"1\" }]\ngroup = \"b\"",
                )
                .route("path = \"/x\"\ngroup = \"a\"")
                .route("path_regex = \"/v[0-9]+/.*\"\nshard = \"s\"")
                .route("header = [{ name = \"x-a\", present = false }]\ngroup = \"b\"")
        },
    );
    for (request, expected) in [
        (
            "PUT /x HTTP/1.1\r\nHost: t\r\nContent-Length: 0\r\n\r\n",
            "b",
        ),
        ("GET /x HTTP/1.1\r\nHost: t\r\n\r\n", "a"),
        ("GET /x HTTP/1.1\r\nHost: t\r\nx-beta: 1\r\n\r\n", "b"),
        ("GET /x HTTP/1.1\r\nHost: t\r\nx-beta: 2\r\n\r\n", "a"),
        ("GET /v2/y HTTP/1.1\r\nHost: t\r\nX-Tenant: 1\r\n\r\n", "a"),
        ("GET /v2/y HTTP/1.1\r\nHost: t\r\n\r\n", "rest"),
        ("GET /y HTTP/1.1\r\nHost: t\r\n\r\n", "b"),
        ("GET /y HTTP/1.1\r\nHost: t\r\nX-A: 1\r\n\r\n", "rest"),
    ] {
        assert_eq!(sharded.ask(request), expected, "{request}");
    }
}

const BY_BODY: &str = "key = { json = \"/user/id\", body_bytes = \"1KiB\" }\n\
                       map = [{ key = \"1\", group = \"a\" }, \
                       { key = [\"2\", \"3\"], group = \"b\" }]";
const USER_2: &str = "{\"x\":[1,{\"id\":1}],\"user\":{\"id\":\"2\"},\"more\":true}";

fn chunked(body: &str, size: usize) -> String {
    let chunks = body.as_bytes().chunks(size).map(|chunk| {
        let text = String::from_utf8_lossy(chunk);
        format!("{:x}\r\n{text}\r\n", chunk.len())
    });
    chunks.collect::<String>() + "0\r\n\r\n"
}

#[test]
fn json_key_in_the_body_selects_the_group() {
    let sharded = Sharded::by(BY_BODY);
    assert_eq!(sharded.post("", "{\"user\":{\"id\":1}}"), "a");
    assert_eq!(sharded.post("", USER_2), "b");
    for size in [1, 7, 1000] {
        let body = chunked(USER_2, size);
        let head = "POST / HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked\r\n\r\n";
        assert_eq!(sharded.ask(&format!("{head}{body}")), "b");
    }
    let requests = sharded.upstreams[1].requests();
    assert_eq!(requests.len(), 4);
    assert!(
        requests
            .iter()
            .all(|request| request.body == USER_2.as_bytes())
    );
    for (body, expected) in [
        ("{}", "400"),
        ("", "400"),
        ("{\"user\":{\"id\":null}}", "400"),
        ("user=1", "400"),
        ("{\"user\":{},\"user\":{\"id\":1}}", "400"),
        ("{\"user\":{\"id\":\"9\"}}", "404"),
    ] {
        assert_eq!(sharded.post("", body), expected, "{body}");
    }
    assert_eq!(sharded.get("/", ""), "400");
    let gzip = "Content-Encoding: gzip\r\n";
    assert_eq!(sharded.post(gzip, "{\"user\":{\"id\":1}}"), "415");
    let identity = "Content-Encoding: identity\r\n";
    assert_eq!(sharded.post(identity, "{\"user\":{\"id\":1}}"), "a");
}

#[test]
fn body_is_searched_for_the_key_up_to_its_limit() {
    let sharded = Sharded::by(BY_BODY);
    let padded = |length: usize, id: &str| {
        format!(
            "{{\"pad\":\"{}\",\"user\":{{\"id\":\"{id}\"}}}}",
            "x".repeat(length)
        )
    };
    // The key is found within the limit, although the body is much longer.
    let tail = format!(
        "{{\"user\":{{\"id\":\"1\"}},\"pad\":\"{}\"}}",
        "x".repeat(300_000)
    );
    assert_eq!(sharded.post("", &tail), "a");
    assert_eq!(sharded.upstreams[0].only_request().body, tail.as_bytes());
    assert_eq!(sharded.post("", &padded(950, "2")), "b");
    assert_eq!(sharded.post("", &padded(1100, "2")), "413");
    let head = "POST / HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked\r\n\r\n";
    let long = chunked(&padded(5000, "2"), 100);
    assert_eq!(sharded.ask(&format!("{head}{long}")), "413");
    let broken = format!("{head}5\r\n{{\"usexx\r\n");
    assert_eq!(sharded.ask(&broken), "400");
}

#[test]
fn key_is_found_in_a_body_that_arrives_byte_by_byte() {
    let sharded = Sharded::by(BY_BODY);
    let length = USER_2.len();
    let plain = format!("POST / HTTP/1.1\r\nHost: t\r\nContent-Length: {length}\r\n\r\n{USER_2}");
    let head = "POST / HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked\r\n\r\n";
    let coded = format!("{head}{}", chunked(USER_2, 5));
    for request in [plain, coded] {
        let mut client = sharded.proxy.client();
        for byte in request.as_bytes() {
            client.send([*byte]);
        }
        assert_eq!(client.response().text(), "b");
    }
    let requests = sharded.upstreams[1].requests();
    assert!(
        requests
            .iter()
            .all(|request| request.body == USER_2.as_bytes())
    );
}

#[test]
fn pipelined_requests_are_each_routed_by_their_own_body() {
    let sharded = Sharded::by(BY_BODY);
    let one = |id: &str| {
        let body = format!("{{\"user\":{{\"id\":\"{id}\"}}}}");
        let length = body.len();
        format!("POST / HTTP/1.1\r\nHost: t\r\nContent-Length: {length}\r\n\r\n{body}")
    };
    let mut client = sharded.proxy.client();
    let all = [one("1"), one("2"), one("3"), one("1")].concat();
    // Sends the requests in one piece, and then again in two parts, split inside the second body.
    client.send(&all);
    for expected in ["a", "b", "b", "a"] {
        assert_eq!(client.response().text(), expected);
    }
    let (early, late) = all.split_at(one("1").len() + one("2").len() - 5);
    client.send(early);
    assert_eq!(client.response().text(), "a");
    client.stays_silent(Duration::from_millis(50));
    client.send(late);
    for expected in ["b", "b", "a"] {
        assert_eq!(client.response().text(), expected);
    }
}

#[test]
fn weir_sends_100_continue_itself_if_it_needs_the_body() {
    let sharded = Sharded::by(BY_BODY);
    let mut client = sharded.proxy.client();
    let length = USER_2.len();
    for _ in 0..2 {
        client.send(format!(
            "POST / HTTP/1.1\r\nHost: t\r\nExpect: 100-continue\r\nContent-Length: {length}\r\n\r\n"
        ));
        assert_eq!(client.read_head().unwrap().status(), 100);
        client.send(USER_2);
        let response = client.response();
        assert_eq!(response.text(), "b");
        assert!(response.interim.is_empty());
    }
    let requests = sharded.upstreams[1].requests();
    assert!(requests.iter().all(|request| !request.head.has("expect")));
}

#[test]
fn body_that_stops_before_the_key_gets_408() {
    let sharded = Sharded::with(BY_BODY, |settings| settings.timeout("body", "300ms"));
    let mut client = sharded.proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: t\r\nContent-Length: 100\r\n\r\n{\"user\"");
    assert_eq!(client.response().status(), 408);
    client.expect_closed();
    // A client that disconnects midway leaves nothing behind.
    let mut client = sharded.proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: t\r\nContent-Length: 100\r\n\r\n{\"user\"");
    client.finish();
    client.expect_closed();
    let client = sharded.proxy.client();
    drop(client);
    let labels = [("listener", "web")];
    sharded
        .proxy
        .wait_for_metric("weir_listener_connections", &labels, 0.0);
    assert!(
        sharded
            .upstreams
            .iter()
            .all(|upstream| upstream.accepted() == 0)
    );
}

#[test]
fn content_length_over_the_limit_gets_413_before_the_body() {
    let sharded = Sharded::with(BY_BODY, |settings| settings.limit("body_bytes", "50"));
    let mut client = sharded.proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: t\r\nContent-Length: 51\r\n\r\n");
    assert_eq!(client.response().status(), 413);
}

const FORM: &str = "Content-Type: application/x-www-form-urlencoded\r\n";

#[test]
fn form_field_in_the_body_selects_the_group() {
    let sharded = Sharded::by(&format!(
        "key = {{ form = \"id\", body_bytes = \"1KiB\" }}\n{MAP}"
    ));
    let note = format!("&note={}", "x".repeat(1000));
    let (short, long) = (format!("id=1{note}"), format!("id=1{note}{note}"));
    for (body, expected) in [
        ("id=1", "a"),
        ("x=%26&%69d=%32&y", "b"),
        ("id=1&id=1", "a"),
        ("id=1&id=2", "400"),
        ("id=1;x=2", "400"),
        ("x=1", "400"),
        ("id=9", "404"),
        (short.as_str(), "a"),
        (long.as_str(), "413"),
    ] {
        assert_eq!(sharded.post(FORM, body), expected, "{body}");
        let head =
            format!("POST / HTTP/1.1\r\nHost: t\r\n{FORM}Transfer-Encoding: chunked\r\n\r\n");
        let request = head + &chunked(body, 16);
        assert_eq!(sharded.ask(&request), expected, "{body}");
    }
    assert_eq!(sharded.post("", "id=1"), "400", "it is not a form");
    // Only the end of the chunks shows that the form is not longer than the limit.
    let full = chunked(&format!("id=1&x={}", "x".repeat(1017)), 1024);
    let (chunks, end) = full.split_at(full.len() - 5);
    let mut client = sharded.proxy.client();
    client.send(format!(
        "POST / HTTP/1.1\r\nHost: t\r\n{FORM}Transfer-Encoding: chunked\r\n\r\n{chunks}"
    ));
    client.stays_silent(Duration::from_millis(50));
    client.send(end);
    assert_eq!(client.response().text(), "a");
    let seen = sharded.upstreams[1].requests();
    assert!(
        seen.iter()
            .all(|request| request.body == b"x=%26&%69d=%32&y")
    );
}

#[test]
fn rules_lead_to_each_other_and_join_keys_from_head_and_body() {
    let regions = "key = { header = \"x-region\" }\nmap = [{ key = \"eu\", shard = \"eu\" }]\n\
                   default = { shard = \"pairs\" }\nmissing = { group = \"rest\" }";
    let sharded = Sharded::with(regions, |settings| {
        let eu = format!("name = \"eu\"\nkey = {{ json = \"/id\" }}\n{MAP}");
        let pairs = "name = \"pairs\"\nkey = [{ json = \"/kind\" }, { json = \"/id\" }, \
                     { header = \"x-region\" }]\nmap = [{ key = \"k|1|us\", group = \"a\" }]\n\
                     default = { shard = \"eu\" }\nmissing = { group = \"rest\" }";
        settings.shard(&eu).shard(pairs)
    });
    for (region, body, expected) in [
        ("X-Region: eu\r\n", "{\"id\": 1}", "a"),
        ("X-Region: eu\r\n", "{\"id\": 2}", "b"),
        ("X-Region: eu\r\n", "{}", "400"),
        ("X-Region: us\r\n", "{\"id\": 1, \"kind\": \"k\"}", "a"),
        ("X-Region: us\r\n", "{\"kind\": \"k\", \"id\": 3}", "b"),
        ("X-Region: us\r\n", "{\"id\": 1}", "rest"),
        ("", "{\"id\": 1}", "rest"),
    ] {
        assert_eq!(sharded.post(region, body), expected, "{region} {body}");
        let length = body.len();
        let head =
            format!("POST / HTTP/1.1\r\nHost: t\r\n{region}Content-Length: {length}\r\n\r\n");
        let mut client = sharded.proxy.client();
        for byte in (head + body).into_bytes() {
            client.send([byte]);
        }
        let response = client.response();
        let found = match response.status() {
            200 => response.text(),
            status => status.to_string(),
        };
        assert_eq!(found, expected, "{region} {body}, byte by byte");
    }
}

#[test]
fn binary_grpc_metadata_selects_the_group() {
    let sharded = Sharded::by(&format!("key = {{ grpc_metadata = \"id-bin\" }}\n{MAP}"));
    assert_eq!(sharded.get("/", "Id-Bin: MQ==\r\n"), "a");
    assert_eq!(sharded.get("/", "Id-Bin: Mg\r\n"), "b");
    assert_eq!(sharded.get("/", "Id-Bin: 1\r\n"), "400");
}
