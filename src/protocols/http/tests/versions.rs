//! Tests for HTTP versions above 1.1, and for start lines of rejected requests.

use super::*;

#[test]
fn later_minor_version_is_lowered_to_the_highest_known() {
    let lowered = |head: &str| {
        let mut bytes = head.as_bytes().to_vec();
        let was_later = lower_version(&mut bytes);
        was_later.then(|| String::from_utf8(bytes).unwrap())
    };
    for minor in 2..=9 {
        let head = |minor| format!("\r\nGET /HTTP/1.5 HTTP/1.{minor}\r\nHost: a\r\n\r\n");
        assert_eq!(lowered(&head(minor)), Some(head(1)));
        let head = |minor| format!("HTTP/1.{minor} 200 HTTP/1.5\r\n\r\n");
        assert_eq!(lowered(&head(minor)), Some(head(1)));
    }
    for other in [
        "",
        "\r\n",
        "HTTP/1.",
        "GET / HTTP/1.1\r\n\r\n",
        "GET / HTTP/2.2\r\n\r\n",
        "GET / HTTP/1.12\r\n\r\n",
        "GET / http/1.2\r\n\r\n",
        "GET / HTTP/1.1\r\nX: HTTP/1.2\r\n\r\n",
        "HTTP/1.1 200 HTTP/1.2\r\n\r\n",
        "HTTP/2 200 OK\r\n\r\n",
    ] {
        assert_eq!(lowered(other), None, "{other:?}");
    }
}

#[test]
fn method_of_an_invalid_request_is_recognised() {
    for (bytes, method) in [
        ("HEAD / HTTP/1.1\r\n\r\n", Method::Head),
        ("\r\nHEAD /", Method::Head),
        ("HEAD", Method::Head),
        ("head / HTTP/1.1", Method::Other),
        ("", Method::Other),
    ] {
        assert_eq!(Method::at_start(bytes.as_bytes()), method, "{bytes:?}");
    }
}
