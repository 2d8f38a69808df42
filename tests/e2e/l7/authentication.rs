//! Authentication by a running node, with real password hashes and a service for `forward_auth`.

use crate::support::{ServerResponse, Settings, Upstream};

/// The password of all users is "open sesame", in the formats of `htpasswd -B`, `-5` and `-m`.
const USERS: &str = "alice:$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy\n\
                     bob:$5$saltsalt$yrhPKxCqiWcCE9h0g86j6Ugz7SDFdFm.BjU.d8RaQnC\n\
                     cy:$apr1$saltsalt$HIDXe7D36X22w1CH4M1cQ.\n";

fn ask(target: &str, field: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: h\r\n{field}\r\n\r\n")
}

#[test]
fn users_of_a_file_may_pass_with_their_passwords() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users");
    std::fs::write(&file, USERS).unwrap();
    let upstream = Upstream::named("ok");
    let route = format!(
        "path_prefix = \"/admin\"\ngroup = \"app\"\n\
         basic_auth = {{ users = \"${{file:{}}}\", user_header = \"x-user\" }}",
        file.display()
    );
    let proxy = Settings::http_to(&[&upstream])
        .route(&route)
        .access_log("combined")
        .start();
    let mut client = proxy.client();
    assert_eq!(client.get("/").status(), 200);
    let rejected = client.get("/admin");
    assert_eq!(rejected.status(), 401);
    assert!(rejected.field("www-authenticate").is_some());
    for (credentials, status) in [
        ("YWxpY2U6b3BlbiBzZXNhbWU=", 200),
        ("Ym9iOm9wZW4gc2VzYW1l", 200),
        ("Y3k6b3BlbiBzZXNhbWU=", 200),
        ("Ym9iOm9wZW4gc2VzYW0=", 401),
        ("ZXZlOm9wZW4gc2VzYW1l", 401),
    ] {
        let request = ask("/admin", &format!("Authorization: Basic {credentials}"));
        assert_eq!(client.ask(request).status(), status, "{credentials}");
    }
    let requests = upstream.requests();
    let users: Vec<_> = requests.iter().map(|it| it.field("x-user")).collect();
    assert_eq!(users, [None, Some("alice"), Some("bob"), Some("cy")]);
    let lines = proxy.wait_for_log_lines(7);
    let logged: Vec<_> = lines.iter().filter_map(|it| it.split(' ').nth(2)).collect();
    assert_eq!(logged, ["-", "-", "alice", "bob", "cy", "-", "-"]);
    let shown = proxy
        .api()
        .get("/v1/sites/web/routes/route-1")
        .json()
        .to_string();
    assert!(!shown.contains("$2y$"), "{shown}");
}

#[test]
fn forward_auth_decides_over_kept_connections_and_fails_closed() {
    let upstream = Upstream::named("ok");
    // Each connection has a thread. Those of health checks carry no question.
    let (report, connections) = std::sync::mpsc::channel();
    let judge = Upstream::http(move |request| {
        report.send(std::thread::current().id()).unwrap();
        match request.field("cookie") {
            Some("good") => {
                ServerResponse::new(200, "Remote-User: alice\r\nSet-Cookie: s=2\r\n", b"")
            }
            _ => ServerResponse::new(302, "Location: /login\r\n", b"please log in"),
        }
    });
    let route = |path: &str, address: &str| {
        format!(
            "path_prefix = \"{path}\"\ngroup = \"app\"\n\
             response.remove_header = \"cache-control\"\n\
             forward_auth = {{ url = \"http://{address}/verify?a=b\", \
             set_header = \"remote-user\", share_connections = true }}"
        )
    };
    let by_name = format!("localhost:{}", judge.address().port());
    let broken = Upstream::http(|_| ServerResponse::new(500, "", b""));
    let proxy = Settings::http_to(&[&upstream])
        .with("trusted_proxies", "\"127.0.0.1\"")
        .route(&route("/app", &by_name))
        .route(&route("/broken", &broken.address().to_string()))
        .start();
    let mut client = proxy.client();
    for _ in 0..3 {
        let forged = "Cookie: good\r\nRemote-User: root\r\nX-Original-URL: http://h/\r\n\
                      X_Original_URL: http://h/\r\nX-Forwarded-For: 10.0.0.1, 192.0.2.7";
        let response = client.ask(ask("/app?x=1", forged));
        assert_eq!(response.text(), "ok");
        assert_eq!(response.field("set-cookie"), Some("s=2"));
        assert_eq!(response.field("cache-control"), Some("private"));
    }
    let explained = proxy.ctl().weir(&["explain", "http://h/app"]).out;
    assert!(explained.contains("it gets the cookies"), "{explained}");
    let rejected = client.ask(ask("/app", "Cookie: bad"));
    assert_eq!(
        (rejected.status(), rejected.field("location")),
        (302, Some("/login"))
    );
    assert_eq!(rejected.text(), "please log in");
    assert_eq!(client.get("/broken").status(), 503);
    let asked = judge.requests();
    assert_eq!(
        (asked[0].method(), asked[0].target()),
        ("GET", "/verify?a=b")
    );
    assert_eq!(asked[0].field("x-forwarded-uri"), Some("/app?x=1"));
    assert_eq!(asked[0].field("x-forwarded-for"), Some("192.0.2.7"));
    assert_eq!(asked[0].field("x-original-url"), None);
    assert_eq!(asked[0].field("x_original_url"), None);
    let connections = Vec::from_iter(connections.try_iter());
    assert_eq!(connections, [connections[0]; 4]);
    assert!(
        upstream
            .requests()
            .iter()
            .all(|it| it.field("remote-user") == Some("alice"))
    );
}
