//! Compression, with curl as the client that decodes it.

use crate::support::{ServerResponse, Settings, Upstream, tool};

#[test]
#[ignore = "needs curl"]
fn curl_decodes_both_algorithms_and_the_log_has_the_bytes_sent() {
    let page: String = (0..20_000).map(|it| format!("<p>{it}</p>")).collect();
    let body = page.clone();
    let upstream = Upstream::http(move |_| {
        ServerResponse::new(200, "Content-Type: text/html\r\n", body.as_bytes())
    });
    let proxy = Settings::http_to(&[&upstream])
        .with("compression", "true")
        .with("http2", "{}")
        .access_log("combined")
        .start();
    let url = format!("http://{}/", proxy.address());
    let mut lengths = Vec::new();
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        for coding in ["gzip", "zstd"] {
            let accept = format!("Accept-Encoding: {coding}");
            let length = " %{size_download}";
            let arguments = [
                "-sS",
                "--compressed",
                version,
                "-H",
                &accept,
                "-w",
                length,
                &url,
            ];
            let output = tool::run("curl", &arguments);
            let (text, length) = output.rsplit_once(' ').unwrap();
            assert!(text == page, "{version} {coding}");
            assert!(length.parse::<usize>().unwrap() < page.len() / 3);
            lengths.push(length.to_owned());
        }
    }
    let lines = proxy.wait_for_log_lines(4);
    for length in lengths {
        let logged = format!(" 200 {length} ");
        assert!(lines.iter().any(|it| it.contains(&logged)), "{lines:?}");
    }
    proxy.wait_for_metric(
        "weir_compression_responses_total",
        &[("result", "zstd")],
        2.0,
    );
}
