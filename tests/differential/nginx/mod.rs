//! Generates configurations of nginx, and requests for them.
//!
//! Rules and requests draw from the same few paths, names and values, so that most rules match
//! some requests and miss others by a little.

mod config;
mod excuses;

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use weir_fixtures::simulated::SeededRng;

use crate::process::binary;
use crate::request::{CLIENTS, TestRequest, hostile_header, hostile_path, hostile_query};
use crate::{Original, REQUESTS, Scenario, Stage, compare_with, pick};

const DIRECTORIES: [&str; 5] = ["/api", "/admin", "/files", "/api/v1", "/v2"];
const FILES: [&str; 7] = ["", "/", "/a", "/a.js", "/admin", "/a/b.php", "/v1/a"];
const HOSTS: [&str; 5] = [
    "a.test",
    "b.test",
    "www.b.test",
    "api1.c.test",
    "other.example",
];
const HEADERS: [&str; 2] = ["X-Mode", "X-Role"];
const NAMES: [&str; 2] = ["role", "debug"];
const VALUES: [&str; 4] = ["admin", "on", "beta", "0"];

/// The password "secret" of the user "ann", as a line of a password file and as a header.
const PASSWORD_LINE: &str = "ann:$apr1$weir$PiGTVPnLanMD6jMm5R9.l1\n";
const CREDENTIALS: &str = "Basic YW5uOnNlY3JldA==";

#[test]
#[ignore = "needs nginx"]
fn imported_nginx_differs_only_as_reported() {
    let nginx = Original {
        file_name: "nginx.conf",
        generate,
        command,
        excuses: excuses::EXCUSES,
    };
    compare_with(&nginx, 8);
}

pub fn command(file: &Path) -> Command {
    let mut command = binary("NGINX_BINARY", "/usr/sbin/nginx");
    let pid = file.with_extension("pid");
    command
        .arg("-c")
        .arg(file)
        .args(["-p", ".", "-e", "stderr", "-g"]);
    command.arg(format!(
        "daemon off; master_process off; pid {};",
        pid.display()
    ));
    command
}

fn generate(rng: &mut SeededRng, stage: &Stage<'_>) -> Scenario {
    let config = config::write(rng, stage);
    let port = stage.listen.port();
    let mut requests: Vec<_> = (0..REQUESTS).map(|_| request(rng, port)).collect();
    // The rules of weir see this header only from trusted proxies. An excuse for that would have to
    // cover whatever the rules of nginx make of it.
    if config.contains("X-Proto $proto") || config.contains("$http_x_forwarded_proto =") {
        let has_proxies = config.contains("set_real_ip_from");
        for request in &mut requests {
            // Every list of proxies has this address.
            if !has_proxies || request.client != Ipv4Addr::LOCALHOST {
                request
                    .headers
                    .retain(|(name, _)| name != "X-Forwarded-Proto");
            }
        }
    }
    Scenario { config, requests }
}

fn request(rng: &mut SeededRng, port: u16) -> TestRequest {
    let mut target = format!("{}{}", pick(rng, &DIRECTORIES), pick(rng, &FILES));
    if rng.percent(10) {
        target = pick(rng, &["/", "/a", "/a.js", "/.git/a", "/apix"]).to_owned();
    }
    if rng.percent(25) {
        target = hostile_path(rng, &target);
    } else if rng.percent(1) {
        target += "%zz";
    }
    if rng.percent(40) {
        let name = pick(rng, &NAMES);
        let value = pick(rng, &VALUES);
        target += &match rng.below(10) {
            0 => "?".to_owned(),
            1..=4 => format!("?{name}={value}"),
            _ => format!("?{}", hostile_query(rng, name, value)),
        };
    }
    let mut headers = vec![("Host".to_owned(), host(rng, port))];
    if rng.percent(40) {
        let name = pick(rng, &HEADERS);
        let value = pick(rng, &VALUES);
        if rng.percent(50) {
            headers.extend(hostile_header(rng, name, value));
        } else {
            headers.push((name.to_owned(), value.to_owned()));
        }
    }
    let optional = optional_headers(rng).into_iter();
    headers.extend(optional.map(|(name, value)| (name.to_owned(), value)));
    let method = if rng.percent(70) {
        "GET"
    } else {
        let methods = [
            "HEAD", "POST", "POST", "DELETE", "PUT", "OPTIONS", "TRACE", "PURGE",
        ];
        pick(rng, &methods)
    };
    TestRequest {
        client: pick(rng, &CLIENTS),
        method,
        target,
        headers,
    }
}

fn host(rng: &mut SeededRng, port: u16) -> String {
    let name = if rng.percent(50) {
        HOSTS[0]
    } else {
        pick(rng, &HOSTS)
    };
    match rng.below(12) {
        0 => format!("{}:{port}", name.to_ascii_uppercase()),
        1 => format!("{name}.:{port}"),
        2 => name.to_owned(),
        _ => format!("{name}:{port}"),
    }
}

fn optional_headers(rng: &mut SeededRng) -> Vec<(&'static str, String)> {
    let value = pick(rng, &VALUES);
    let cookies = [
        "session=good".to_owned(),
        "session=good".to_owned(),
        "session=bad".to_owned(),
        format!("role={value}; session=good"),
        format!("a=1; ROLE={value}"),
        format!("xrole={value}"),
        format!("role = {value}"),
        format!("role=other; role={value}"),
        format!("role={value}x; a=1"),
    ];
    let chains = [
        "127.0.1.5",
        "10.0.0.1",
        "10.0.0.1, 203.0.113.9",
        "10.0.0.1, 127.0.0.1",
        "203.0.113.9, 10.0.0.1, 127.0.2.9",
        "10.0.0.1, unknown",
        "10.0.0.1:443",
    ];
    let referers = [
        "http://a.test/",
        "https://www.b.test:8443/a",
        "http://a.test.evil.example/",
        "http://evil.example:.b.test/",
        "hidden",
    ];
    let mut all = vec![
        (50, "Cookie", pick(rng, &cookies.each_ref()).clone()),
        (30, "Authorization", CREDENTIALS.to_owned()),
        (25, "X-Forwarded-For", pick(rng, &chains).to_owned()),
        (10, "X-Real-IP", pick(rng, &chains).to_owned()),
        (
            10,
            "X-Forwarded-Proto",
            pick(rng, &["https", "http"]).to_owned(),
        ),
        (15, "Referer", pick(rng, &referers).to_owned()),
        (5, pick(rng, &["X-User", "X_User"]), "mallory".to_owned()),
        (5, "Weir-Client", "10.0.0.1".to_owned()),
        (
            5,
            pick(rng, &["Weir-Scheme", "Weir_Scheme"]),
            "https".to_owned(),
        ),
    ];
    all.retain(|(percent, ..)| rng.percent(*percent));
    all.into_iter()
        .map(|(_, name, value)| (name, value))
        .collect()
}
