//! Generates one group of backends with its checks, retries, affinity and buffers.

use std::net::SocketAddr;

use weir_fixtures::simulated::SeededRng;

use super::{Affinity, Situation};
use crate::pick;

const CHECKS: [&str; 14] = [
    "",
    "",
    "",
    "option httpchk GET /health",
    "option httpchk GET /health",
    "option httpchk",
    "option httpchk GET /health\n http-check expect status 200,503",
    "option httpchk GET /health\n http-check expect string good",
    "option httpchk\n http-check connect\n http-check send meth GET uri /health",
    "option httpchk\n http-check connect default\n http-check send meth GET uri /health",
    "option httpchk\n http-check connect send-proxy\n http-check send uri /health",
    "option httpchk GET /health\n option tcp-check",
    "option tcp-check",
    "option tcp-check\n tcp-check send GET\\ /health\\r\\n\\r\\n\n tcp-check expect string good",
];

pub fn haproxy(rng: &mut SeededRng, situation: &Situation, listen: SocketAddr) -> String {
    let mode = format!("mode {}", if situation.is_tcp { "tcp" } else { "http" });
    let timeout = format!("timeout server {}", situation.timeout());
    // HAProxy waits this long before it connects to the same server again.
    let connect = format!("timeout connect {}ms", 30 * situation.patience.pow(2));
    let bind = format!("listen app\n bind {listen}");
    let mut lines = vec![
        "global\n nbthread 1\n maxconn 64",
        pick(rng, &["", "tune.bufsize 32768", "tune.bufsize 65536"]),
        "defaults\n timeout client 60s\n timeout check 10s",
        &mode,
        &connect,
        &timeout,
        pick(rng, &CHECKS),
        &bind,
        pick(rng, &CHECKS),
        pick(rng, &["", "", "retries 0", "retries 1"]),
        pick(rng, &["", "option redispatch", "option redispatch 1"]),
        pick(rng, &["", "", "option allbackups"]),
        match situation.affinity {
            Affinity::None => pick(rng, &["balance roundrobin", "balance static-rr"]),
            Affinity::Address => pick(
                rng,
                &[
                    "balance source",
                    "stick-table type ip size 99\n stick on src",
                ],
            ),
            Affinity::Cookie => "cookie id insert indirect",
        },
    ];
    if !situation.is_tcp {
        lines.push(pick(
            rng,
            &["", "", "option http-server-close", "http-reuse always"],
        ));
        lines.push(pick(
            rng,
            &[
                "",
                "",
                "retry-on conn-failure 0rtt-rejected",
                "retry-on empty-response",
                "retry-on response-timeout",
                "retry-on conn-failure 503",
                "retry-on all-retryable-errors",
                "retry-on all-retryable-errors\n http-request disable-l7-retry if METH_POST",
            ],
        ));
    }
    let mut text = lines.join("\n ");
    text += &format!(
        "\n default-server inter {}ms fall 3 rise 1",
        150 * situation.patience
    );
    let port = format!("port {}", listen.port());
    for (percent, option) in [
        (75, "check"),
        (25, "send-proxy"),
        (25, &port),
        (20, "check-send-proxy"),
        (10, "backup"),
    ] {
        if rng.percent(percent) {
            text += &format!(" {option}");
        }
    }
    for index in 0..situation.stubs.len() {
        let role = pick(
            rng,
            &[
                "",
                "",
                "",
                "no-backup",
                "weight 2",
                "backup",
                "backup",
                "disabled",
            ],
        );
        let address = super::stub_address(listen, index);
        text += &format!("\n server s{index} {address} {role}");
        if situation.affinity == Affinity::Cookie {
            text += &format!(" cookie s{index}");
        }
    }
    text + "\n"
}

pub fn nginx(rng: &mut SeededRng, situation: &Situation, listen: SocketAddr) -> String {
    let is_hashed = situation.affinity != Affinity::None;
    let mut upstream = String::from("upstream app {\n");
    if is_hashed {
        upstream += pick(
            rng,
            &["hash $remote_addr;\n", "hash $remote_addr consistent;\n"],
        );
    }
    for index in 0..situation.stubs.len() {
        let backup = if is_hashed || index == 0 {
            ""
        } else {
            "backup"
        };
        let role = pick(
            rng,
            &[
                "",
                "",
                "",
                "weight=2",
                "max_fails=0",
                backup,
                backup,
                "down",
            ],
        );
        upstream += &format!("server {} {role};\n", super::stub_address(listen, index));
    }
    let tries = pick(rng, &["", "", "", "proxy_next_upstream_tries 2;"]);
    if situation.is_tcp {
        let module = std::env::var("NGINX_STREAM_MODULE")
            .unwrap_or("/usr/lib/nginx/modules/ngx_stream_module.so".to_owned());
        let other = pick(
            rng,
            &["", "", "proxy_next_upstream off;", "proxy_protocol on;"],
        );
        return format!(
            "load_module {module};\nevents {{}}\nstream {{\n{upstream}}}\n\
             server {{ listen {listen}; {tries} {other} proxy_pass app; }} }}\n"
        );
    }
    let cases = pick(
        rng,
        &[
            "",
            "",
            "",
            "off",
            "error",
            "error timeout http_503",
            "error timeout non_idempotent",
            "timeout non_idempotent",
            "http_503 non_idempotent",
        ],
    );
    let mut settings = format!("proxy_read_timeout {}; {tries}\n", situation.timeout());
    if !cases.is_empty() {
        settings += &format!("proxy_next_upstream {cases};\n");
    }
    settings += pick(rng, &["", "proxy_buffer_size 32k; proxy_buffers 4 32k;"]);
    let (outer, inner) = pick(rng, &[(&*settings, ""), ("", &*settings)]);
    let buffers = pick(
        rng,
        &[
            "",
            "large_client_header_buffers 4 16k;",
            "client_header_buffer_size 16k;",
        ],
    );
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path {name};"))
        .concat();
    format!(
        "events {{}}\nhttp {{ access_log off; {paths}\n{upstream}}}\n{buffers} {outer}\n\
         server {{ listen {listen}; location / {{ {inner} proxy_pass http://app; }} }} }}\n"
    )
}
