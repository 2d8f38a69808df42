//! The fields of gRPC that a proxy has to know. gRPC is HTTP/2 with the result of a call in a
//! trailer.

use std::time::Duration;

use super::fields::number;
use crate::h1::encode::{write_checked_field, write_number};

/// The result of a call that weir responds to itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum GrpcStatus {
    Unknown = 2,
    DeadlineExceeded = 4,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl GrpcStatus {
    /// Returns the gRPC status for an HTTP status: the one that gRPC clients derive from it, except
    /// that a request that is too large gets RESOURCE_EXHAUSTED.
    #[must_use]
    pub fn from_http(status: u16) -> GrpcStatus {
        match status {
            400 => GrpcStatus::Internal,
            401 => GrpcStatus::Unauthenticated,
            403 => GrpcStatus::PermissionDenied,
            404 => GrpcStatus::Unimplemented,
            413 | 431 => GrpcStatus::ResourceExhausted,
            429 | 502..=504 => GrpcStatus::Unavailable,
            _ => GrpcStatus::Unknown,
        }
    }
}

/// Translates a grpc-status into the HTTP status by which the call is judged, following the
/// mapping in `google/rpc/code.proto`. A code that gRPC does not define counts as UNKNOWN.
#[must_use]
pub fn http_status(grpc_status: &[u8]) -> u16 {
    match grpc_status {
        b"0" => 200,
        b"1" => 499,
        b"3" | b"9" | b"11" => 400,
        b"4" => 504,
        b"5" => 404,
        b"6" | b"10" => 409,
        b"7" => 403,
        b"8" => 429,
        b"12" => 501,
        b"14" => 503,
        b"16" => 401,
        _ => 500,
    }
}

/// Reports whether requests with this Content-Type are calls of gRPC. Those of gRPC-Web are not:
/// their result is in the body.
#[must_use]
pub fn is_grpc(content_type: &[u8]) -> bool {
    let rest = content_type.strip_prefix(b"application/grpc");
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Reads how long a client waits for a call (grpc-timeout): up to eight digits and a unit.
#[must_use]
pub fn timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    let count = number(digits, 8)?;
    match unit {
        b'H' => Some(Duration::from_secs(count * 3600)),
        b'M' => Some(Duration::from_secs(count * 60)),
        b'S' => Some(Duration::from_secs(count)),
        b'm' => Some(Duration::from_millis(count)),
        b'u' => Some(Duration::from_micros(count)),
        b'n' => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

/// Appends the end of a chunked response, with the result of its call in the trailers.
pub fn write_end(out: &mut Vec<u8>, status: GrpcStatus, message: &str) {
    out.extend_from_slice(b"0\r\n");
    write_number(out, b"grpc-status", status as u64);
    write_checked_field(out, b"grpc-message", message.as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Returns the grpc-status in the trailers at the end of a chunked body, as `Body` writes it.
#[must_use]
pub fn trailing_status(chunks: &[u8]) -> Option<&[u8]> {
    const NAME: &[u8] = b"\r\ngrpc-status: ";
    let last_chunk = memchr::memmem::rfind(chunks, b"\r\n0\r\n").map_or(0, |at| at + 2);
    let trailers = &chunks[last_chunk..];
    let value = &trailers[memchr::memmem::find(trailers, NAME)? + NAME.len()..];
    Some(&value[..memchr::memchr(b'\r', value)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_is_recognised_by_its_media_type() {
        for text in [
            "application/grpc",
            "application/grpc+proto",
            "application/grpc;a=b",
        ] {
            assert!(is_grpc(text.as_bytes()), "{text}");
        }
        for text in ["application/grpc-web", "application/json", ""] {
            assert!(!is_grpc(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn timeout_has_up_to_eight_digits_and_a_unit() {
        for (text, millis) in [("2H", 7_200_000), ("3M", 180_000), ("4S", 4000), ("5m", 5)] {
            let expected = Some(Duration::from_millis(millis));
            assert_eq!(timeout(text.as_bytes()), expected, "{text}");
        }
        assert_eq!(
            timeout(b"99999999u"),
            Some(Duration::from_micros(99_999_999))
        );
        assert_eq!(timeout(b"7n"), Some(Duration::from_nanos(7)));
        for text in ["", "S", "1", "1s", "-1S", "123456789S", "1 S"] {
            assert_eq!(timeout(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn status_is_read_from_the_trailers_and_not_from_the_data() {
        let data = "1a\r\n\r\n0\r\n\r\ngrpc-status: 13\r\nx\r\n";
        for (end, status) in [
            (
                "0\r\ngrpc-status: 14\r\ngrpc-message: 0\r\n\r\n",
                Some("14"),
            ),
            ("0\r\na: 0\r\ngrpc-status: 0\r\n\r\n", Some("0")),
            ("0\r\n\r\n", None),
        ] {
            let expected = status.map(str::as_bytes);
            assert_eq!(trailing_status(end.as_bytes()), expected, "{end}");
            let whole = format!("{data}{end}");
            assert_eq!(trailing_status(whole.as_bytes()), expected, "{whole}");
        }
    }

    #[test]
    fn only_faults_of_the_backend_count_as_server_errors() {
        for code in 0..=17 {
            let class = match code {
                0 => 2,
                2 | 4 | 12..=15 | 17 => 5,
                _ => 4,
            };
            let status = http_status(code.to_string().as_bytes());
            assert_eq!(status / 100, class, "{code}");
        }
        assert_eq!(GrpcStatus::from_http(503), GrpcStatus::Unavailable);
    }
}
