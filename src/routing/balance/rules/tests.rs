//! Rules applied to single heads.

use weir_config::{PathPart, PathReplacement, load};

use super::*;

/// Returns the new target after a replacement, if there is one.
fn replaced(from: PathPart, with: &str, target: &str) -> Option<String> {
    let with = with.into();
    let new = PathChange::new(&PathReplacement { from, with }).apply(target.as_bytes());
    new.map(|new| String::from_utf8(new).unwrap())
}

#[test]
fn prefix_is_replaced_however_the_path_is_written() {
    for (prefix, with, target, wanted) in [
        ("/api/", "/", "/api/x?a=/api/", Some("/x?a=/api/")),
        ("/api/", "/v2/", "/%61pi/x", Some("/v2/x")),
        ("/api/", "/", "/x/../api/y", Some("/y")),
        ("/api/", "/", "//api/y", Some("/y")),
        ("/api/", "/", "/./api/y", Some("/y")),
        ("/api/", "/", "/api%2Fy", Some("/y")),
        ("/api/", "/", "/api", None),
        ("/api/", "/", "/apis/x", None),
        ("/api/", "/", "/api/../x", None),
        ("/api/", "/", "/api/%2e%2e/x", None),
        ("/api/", "/", "*", None),
        ("/api", "/", "/api", Some("/")),
        ("/api", "/", "/api/x", Some("/x")),
        ("/api", "/", "/api%2fx%2f", Some("/x%2f")),
        ("/api", "/", "/apidocs", Some("/docs")),
        ("/", "/app/", "/", Some("/app/")),
        // A client must not leave the directory that the rule leads to.
        ("/a", "/files/", "/a../secret", None),
        ("/a", "/files/", "/a%2e%2e%2fsecret", None),
        ("/a", "/files/", "/a..;/secret", None),
        ("/a", "/files/", "/a/x", Some("/files/x")),
    ] {
        let new = replaced(PathPart::Prefix(prefix.into()), with, target);
        assert_eq!(new.as_deref(), wanted, "{prefix} {with} {target}");
    }
}

#[test]
fn what_is_not_replaced_keeps_its_bytes() {
    for rest in [
        "queues/%2F/jobs",
        "vhosts/%2F",
        "%2F",
        "%2f%2F/a//",
        "group%2Fname",
        "a%2Bb%3B%3f%7e%zz%",
        "fit/https%3A%2F%2Fa.example%2Fb.png",
        "fit/https://a.example/b.png?a=//%2F/../",
        "./a/./b/.",
        "a|[b]",
    ] {
        for (from, with, start) in [
            (PathPart::Prefix("/api/".into()), "/", "/"),
            (PathPart::Prefix("/api".into()), "/", "/"),
            (PathPart::Prefix("/api".into()), "/v2", "/v2/"),
            (PathPart::Regex("^/api/(.*)".into()), "/$1", "/"),
            (PathPart::Regex("^/api(/.*)$".into()), "/v2$1", "/v2/"),
            (PathPart::Regex("^/api(/|$)(.*)".into()), "/$2", "/"),
            (PathPart::Regex("^/api(.*/)(.*)".into()), "$1$2", "/"),
            (PathPart::Regex("^/api(/(.*))".into()), "$1", "/"),
        ] {
            let new = replaced(from.clone(), with, &format!("/%61pi/{rest}"));
            assert_eq!(new, Some(format!("{start}{rest}")), "{from:?} {with}");
        }
    }
}

#[test]
fn group_has_no_segments_that_its_expression_has_not_matched() {
    for (with, target, wanted) in [
        ("/profile?id=$1", "/user//5", "/profile?id=5"),
        ("/profile?id=$1", "/user/./%2F%35", "/profile?id=%35"),
        ("/public-$1", "/user//5", "/public-5"),
        ("/public-$1", "/user//", "/public-"),
        ("/users/$1", "/user//5", "/users//5"),
    ] {
        let new = replaced(PathPart::Regex("^/user/([0-9]*)$".into()), with, target);
        assert_eq!(new.as_deref(), Some(wanted));
    }
}

#[test]
fn new_path_never_begins_like_a_host_name() {
    for (with, target, wanted) in [
        ("/", "/api//evil.test/a//b", "/evil.test/a//b"),
        ("/", "/api/\\evil.test", "/%5Cevil.test"),
        ("/", "/api///\\evil.test", "/%5Cevil.test"),
        ("/v2/", "/api//a", "/v2//a"),
    ] {
        let by_prefix = replaced(PathPart::Prefix("/api/".into()), with, target);
        let regex = PathPart::Regex("^/api/(.*)".into());
        let by_regex = replaced(regex, &format!("{with}$1"), target);
        assert_eq!(by_prefix.as_deref(), Some(wanted));
        assert_eq!(by_regex.as_deref(), Some(wanted));
    }
}

#[test]
fn expression_matches_every_byte_of_a_path() {
    let any = PathPart::Regex("/f/([^/]*)/(.*)".into());
    let new = replaced(any, "/$1/$2", "/f/a%0Ab/%FF");
    assert_eq!(new.as_deref(), Some("/a%0Ab/%FF"));
}

#[test]
fn path_is_replaced_by_the_groups_of_an_expression() {
    for (regex, with, target, wanted) in [
        (
            "/user/([0-9]+)",
            "/users?id=$1",
            "/user/7?x=1",
            Some("/users?id=7&x=1"),
        ),
        (
            "/user/([0-9]+)",
            "/users?id=$1",
            "/%75ser/7",
            Some("/users?id=7"),
        ),
        (
            "/user/([0-9]+)",
            "/users?id=$1",
            "/a/user/7/x",
            Some("/users?id=7"),
        ),
        ("^/user/([0-9]+)$", "/users?id=$1", "/user/7/x", None),
        ("/f/(.*)", "/g/$1$$", "/f/a%20b%3Fc", Some("/g/a%20b%3Fc$$")),
        (
            "/f/(.*)",
            "/g?q=$1",
            "/f/a%26b%3D%23",
            Some("/g?q=a%26b%3D%23"),
        ),
        (
            "/f/(.*)",
            "/g?q=$1",
            "/f/http://a/b&c=d+e",
            Some("/g?q=http://a/b%26c%3Dd%2Be"),
        ),
        ("/(.*)x(.*)", "/$1$2", "/.x./etc", None),
        ("^(/help/.+)/$", "$1", "/help/a/", Some("/help/a")),
        ("^/old/(.*)$", "$1?a", "/old/b/", Some("/b/?a")),
    ] {
        let new = replaced(PathPart::Regex(regex.into()), with, target);
        assert_eq!(new.as_deref(), wanted, "{regex} {with} {target}");
    }
}

const HEAD: &str = "GET /api/x HTTP/1.1\r\nHost: a\r\nCookie: c\r\nX_User: forged\r\nAccept: b\r\n\
                    X-Request-Id: 1\r\n\r\nbody: 1\r\n";

/// Applies the rules of a site, a route and a group to [`HEAD`].
fn edited(levels: [&str; 3]) -> String {
    try_edit(levels).unwrap()
}

fn try_edit([site, route, group]: [&str; 3]) -> Result<String, RuleError> {
    let text = format!(
        "[[listener]]\nname = \"l\"\naddress = \"[::]:1\"\n\
         [[site]]\n{site}\n[[site.route]]\npath = \"/\"\ngroup = \"g\"\n{route}\n\
         [[group]]\nname = \"g\"\nbackends = \"[::1]:2\"\n{group}\n"
    );
    let config = load(&text, "test").unwrap_or_else(|errors| panic!("{errors}"));
    let (site, group) = (&config.sites[0], &config.groups[0]);
    let route = &site.routes[0];
    let levels = [
        MessageRules::new(&site.request, &site.response),
        MessageRules::new(&route.request, &route.response),
        MessageRules::new(&group.request, &group.response),
    ];
    let levels: Vec<_> = levels
        .iter()
        .flatten()
        .map(|rules| &rules.request)
        .collect();
    let variables = Variables {
        client: Some(([192, 0, 2, 1], 4711).into()),
        scheme: "http",
        host: b"a",
        request_id: b"1\r\nX-Injected: 1",
        group: "g",
        ..Variables::default()
    };
    edit_request(HEAD.as_bytes(), &levels, &variables).map(|head| String::from_utf8(head).unwrap())
}

#[test]
fn headers_are_removed_set_and_added_with_variables() {
    let listener = "request.remove_header = \"cookie\"\n\
                    request.set_header = [\"X-User: {client_address}:{client_port}\", \
                    \"Accept: {{c} {\\\"a\\\":1} {scheme}://{host}\"]\n\
                    request.add_header = \"accept: {group}\"";
    let wanted = "GET /api/x HTTP/1.1\r\nHost: a\r\nX-Request-Id: 1\r\nX-User: 192.0.2.1:4711\r\n\
                  Accept: {c} {\"a\":1} http://a\r\naccept: g\r\n\r\nbody: 1\r\n";
    assert_eq!(edited([listener, "", ""]), wanted);
}

#[test]
fn empty_value_is_not_sent() {
    let listener = "request.set_header = [\"X-User: {shard}\", \"Accept: {shard} {shard}\"]";
    let wanted =
        "GET /api/x HTTP/1.1\r\nHost: a\r\nCookie: c\r\nX-Request-Id: 1\r\n\r\nbody: 1\r\n";
    assert_eq!(edited([listener, "", ""]), wanted);
}

#[test]
fn value_that_begins_with_an_empty_variable_is_sent() {
    let head = edited(["request.set_header = 'X-A: {shard} {group}'", "", ""]);
    assert!(head.contains("\r\nX-A: g\r\n"), "{head}");
}

#[test]
fn value_that_would_end_the_line_is_an_error() {
    for rule in [
        "request.set_header = 'Accept: {request_id}'",
        "request.replace_header = { name = 'accept', prefix = 'b', with = '{request_id}' }",
    ] {
        assert_eq!(try_edit([rule, "", ""]), Err(RuleError));
    }
}

#[test]
fn rules_of_the_group_see_what_listener_and_route_have_changed() {
    let listener = "request.replace_path = { prefix = \"/api/\" }\nrequest.host = \"b\"\n\
                    request.set_header = [\"X-A: listener\", \"X-B: listener\"]";
    let route = "request.replace_path = { regex = \"/(.)\", with = \"/v2/$1\" }\n\
                 request.set_header = \"x_a: route\"";
    let group =
        "request.host = \"c:80\"\nrequest.remove_header = [\"x-b\", \"Cookie\", \"accept\"]";
    let wanted = "GET /v2/x HTTP/1.1\r\nHost: c:80\r\nX_User: forged\r\nX-Request-Id: 1\r\n\
                  x_a: route\r\n\r\nbody: 1\r\n";
    assert_eq!(edited([listener, route, group]), wanted);
}

#[test]
fn rules_that_change_nothing_are_absent() {
    assert!(MessageRules::new(&Default::default(), &Default::default()).is_none());
    assert_eq!(edited(["", "", ""]), HEAD);
}

#[test]
fn values_are_replaced_after_the_other_changes_of_their_level() {
    let site = r#"request.set_header = "X-A: one"
        request.replace_header = [
            { name = "x-a", prefix = "o", with = "{scheme} o" },
            { name = "X-User", regex = "^for(.*)$", with = "$1" },
            { name = "x-user", prefix = "ged", with = "twice" },
            { name = "x-b", prefix = "t", with = "too early" },
            { name = "cookie", regex = "c", with = "" },
            { name = "accept", prefix = "b", with = "{shard}" },
            { name = "x-request-id", prefix = "2", with = "3" },
        ]"#;
    let group = r#"request.add_header = "X-B: two"
        request.replace_header = { name = "x-a", regex = " (.*)", with = "$1 $1" }"#;
    let wanted = "GET /api/x HTTP/1.1\r\nHost: a\r\nX_User: twice\r\nX-Request-Id: 1\r\n\
                  X-A: one one\r\nX-B: two\r\n\r\nbody: 1\r\n";
    assert_eq!(edited([site, "", group]), wanted);
}

#[test]
fn replaced_prefix_gets_a_slash_only_if_it_is_a_path() {
    for (prefix, wanted) in [("a", "https://b.testb"), ("/", "https://b.test/b")] {
        let rules = format!(
            "request.set_header = 'X-A: {prefix}b'\n\
             request.replace_header = {{ name = 'x-a', prefix = '{prefix}', \
             with = 'https://b.test' }}"
        );
        let head = edited([&rules, "", ""]);
        assert!(head.contains(&format!("X-A: {wanted}\r\n")), "{head}");
    }
}

/// Returns the last field of a WebDAV request as the backend of a site with these rules gets it.
fn last_field(rules: &str, start: &str, fields: &str) -> String {
    let text = format!("[[site]]\nname = 's'\nbackends = '[::1]:2'\n{rules}");
    let config = load(&text, "test").unwrap_or_else(|errors| panic!("{errors}"));
    let site = &config.sites[0];
    let rules = MessageRules::new(&site.request, &site.response).unwrap();
    let head = format!("{start} HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n").into_bytes();
    let head = webdav::edit_request(&head, &[&rules])
        .unwrap()
        .unwrap_or(head);
    let text = String::from_utf8(head).unwrap();
    text.trim_end().lines().last().unwrap().to_owned()
}

#[test]
fn copy_and_move_cannot_write_outside_the_replaced_prefix() {
    let rules = "request.replace_path = { prefix = '/dav/', with = '/alice/' }";
    for start in ["MOVE /dav/a", "COPY /dav/a", "move /dav/a"] {
        for sent in [
            "/bob/b",
            "bob/b",
            "http://a/bob/b",
            "http://a:1/dav/b",
            "http://a.other/dav/b",
            "//a/dav/b",
            "/dav/%2e%2e/bob/b",
            "/dav/.\t./bob/b",
            "/dav/..#",
        ] {
            let field = last_field(rules, start, &format!("Destination: {sent}"));
            assert_eq!(field, "Host: a", "{start} {sent}");
        }
        let field = last_field(rules, start, "Destination: https://a/dav/b");
        assert_eq!(field, "Destination: https://a/alice/b");
    }
    let tags = format!("If: {}\r\nDestination: /dav/b", "</> ".repeat(64));
    assert!(last_field(rules, "MOVE /dav/a", &tags).starts_with("If: "));
    let field = last_field(rules, "MOVE /bob/a", "Destination: /bob/b");
    assert_eq!(field, "Destination: /bob/b");
}

#[test]
fn webdav_addresses_of_the_site_follow_path_and_host() {
    let rules = "request = { replace_path = { prefix = '/dav/', with = '/f/' }, host = 'in:81' }";
    let moved = |rules: &str, field: &str| last_field(rules, "PUT /dav/a", field);
    for (sent, wanted) in [
        ("https://A:443/dav/b%2Fc?d", "https://in:81/f/b%2Fc?d"),
        ("/dav/b", "/f/b"),
        ("http://a/other", "http://in:81/other"),
        ("http://a:8080/dav/b", "http://a:8080/dav/b"),
        ("http://a:x@b/dav/b", "http://a:x@b/dav/b"),
        ("http://b/dav/b", "http://b/dav/b"),
        ("dav/b", "dav/b"),
    ] {
        let field = moved(rules, &format!("Destination: {sent}"));
        assert_eq!(field, format!("Destination: {wanted}"));
    }
    assert_eq!(
        moved(
            rules,
            r#"If: </dav/(> (</dav/t> [")</dav/e>"]) <http://a/dav/b> (<x"#
        ),
        r#"If: </f/(> (</dav/t> [")</dav/e>"]) <http://in:81/f/b> (<x"#
    );
    let unchanged = format!("{rules}\nresponse.replace_location = false");
    assert_eq!(
        moved(&unchanged, "Destination: /dav/b"),
        "Destination: /dav/b"
    );
}
