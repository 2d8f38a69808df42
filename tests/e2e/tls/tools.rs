//! curl, openssl, Python, Node, nghttp and Chromium as TLS clients.

use std::io::Write as _;
use std::process::{Command, Stdio};

use super::Certificates;
use crate::support::{Proxy, ServerResponse, Settings, Upstream, tool};

#[test]
#[ignore = "needs curl"]
fn curl_gets_a_page_over_both_versions() {
    tool::needs("curl");
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let ca = certificates.directory.path().join("authority");
    std::fs::write(&ca, &certificates.ca.pem).unwrap();
    let (address, port) = (proxy.address().ip(), proxy.address().port());
    for version in ["1.2", "1.3"] {
        let output = Command::new("curl")
            .args(["-sSf", "--tls-max", version, "--tlsv1.2", "--cacert"])
            .arg(&ca)
            .args(["--resolve", &format!("a.test:{port}:{address}")])
            .arg(format!("https://a.test:{port}/"))
            .output()
            .unwrap();
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.stdout, b"a", "TLS {version}: {told}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn openssl_verifies_the_chain_and_gets_a_page() {
    tool::needs("openssl");
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let ca = certificates.directory.path().join("authority");
    std::fs::write(&ca, &certificates.ca.pem).unwrap();
    let mut openssl = Command::new("openssl")
        .args(["s_client", "-quiet", "-verify_return_error"])
        .args(["-servername", "a.test", "-verify_hostname", "a.test"])
        .args(["-connect", &proxy.address().to_string(), "-CAfile"])
        .arg(&ca)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let request = b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n";
    // openssl exits when the server closes the connection, not at the end of its input.
    let mut input = openssl.stdin.take().unwrap();
    input.write_all(request).unwrap();
    let output = openssl.wait_with_output().unwrap();
    let (page, told) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(page.ends_with("\r\n\r\na"), "{page}{told}");
}

const PYTHON: &str = "
import http.client, socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[2])
connection = http.client.HTTPSConnection('a.test', context=context)
plain = socket.create_connection(('127.0.0.1', int(sys.argv[1])))
connection.sock = context.wrap_socket(plain, server_hostname='a.test')
connection.request('GET', '/')
print(connection.getresponse().read().decode(), end='')
";

const NODE: &str = "
const [port, ca] = process.argv.slice(1);
require('https').get({
  host: '127.0.0.1', port, servername: 'a.test', headers: { host: 'a.test' },
  ca: require('fs').readFileSync(ca),
}, (response) => response.pipe(process.stdout));
";

#[test]
#[ignore = "needs python3 and node"]
fn python_and_node_get_a_page() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let ca = certificates.file("authority", &certificates.ca.pem);
    for (program, option, script) in [("python3", "-c", PYTHON), ("node", "-e", NODE)] {
        tool::needs(program);
        let port = proxy.address().port().to_string();
        let output = Command::new(program)
            .args([option, script, &port, &ca])
            .output()
            .unwrap();
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.stdout, b"a", "{program}: {told}");
    }
}

/// Starts a proxy that offers HTTP/2 and returns `page`, or the length of the request's body.
fn with_http2(certificates: &Certificates, page: &'static str) -> (Upstream, Proxy) {
    let upstream = Upstream::http(move |request| match request.body.len() {
        0 => ServerResponse::new(200, "Content-Type: text/html\r\n", page.as_bytes()),
        length => ServerResponse::text(length.to_string()),
    });
    let settings = certificates.secure(Settings::http_to(&[&upstream]));
    let proxy = settings.with("http2", "{}").start();
    (upstream, proxy)
}

/// Sends 100 uploads at the same time over one connection.
const NODE_HTTP2: &str = "
const [port, ca] = process.argv.slice(1);
const session = require('http2').connect(`https://127.0.0.1:${port}`, {
  servername: 'a.test', ca: require('fs').readFileSync(ca),
});
const upload = (_, number) => new Promise((resolve, reject) => {
  const stream = session.request({ ':method': 'POST', ':authority': 'a.test' });
  let text = '';
  stream.setEncoding('utf8').on('data', (piece) => { text += piece; });
  stream.on('error', reject).on('end', () => resolve(text === String(1 + number * 1000)));
  stream.end(Buffer.alloc(1 + number * 1000));
});
Promise.all(Array.from({ length: 100 }, upload)).then((right) => {
  session.close();
  process.stdout.write(`${session.alpnProtocol} ${right.filter(Boolean).length}`);
});
";

#[test]
#[ignore = "needs node"]
fn node_uploads_over_http2() {
    let certificates = Certificates::of(&["a.test"]);
    let (_upstream, proxy) = with_http2(&certificates, "");
    let ca = certificates.file("authority", &certificates.ca.pem);
    let port = proxy.address().port().to_string();
    let said = tool::run("node", &["-e", NODE_HTTP2, &port, &ca]);
    assert_eq!(said, "h2 100");
}

#[test]
#[ignore = "needs nghttp"]
fn nghttp_gets_a_page_and_uploads() {
    let certificates = Certificates::of(&["localhost"]);
    let (_upstream, proxy) = with_http2(&certificates, "a page");
    let file = certificates.file("body", &"x".repeat(1_000_000));
    let url = format!("https://localhost:{}/", proxy.address().port());
    let page = tool::run("nghttp", &["--no-verify-peer", &url]);
    assert_eq!(page, "a page");
    let length = tool::run("nghttp", &["--no-verify-peer", "-d", &file, &url]);
    assert_eq!(length, "1000000");
}

const PAGE: &str = "<body><script>
const { nextHopProtocol } = performance.getEntriesByType('navigation')[0];
document.body.append(`over ${nextHopProtocol}`);
</script></body>";

#[test]
#[ignore = "needs chromium"]
fn chromium_shows_a_page_over_http2() {
    let certificates = Certificates::of(&["a.test"]);
    let (_upstream, proxy) = with_http2(&certificates, PAGE);
    let said = tool::run(
        "chromium",
        &[
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--ignore-certificate-errors",
            "--host-resolver-rules=MAP a.test 127.0.0.1",
            "--dump-dom",
            &format!("https://a.test:{}/", proxy.address().port()),
        ],
    );
    assert!(said.contains("over h2</body>"), "{said}");
}
