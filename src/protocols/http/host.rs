//! The authority of a request: Host field or absolute-form target (RFC 9110 7.2, RFC 3986 3.2).
//!
//! Strict because Host selects the route: no userinfo, no comma, no space, only a numeric port,
//! only a valid IPv6 address. An empty port (`a:`) is legal and dropped. A name must not have an
//! empty label or an escape other than `%2F`: a backend that repairs such a name, or maps it by
//! IDNA, would serve the content of a site that it does not match here.

use std::net::Ipv6Addr;

use weir_base::cold::unlikely;

use super::fields::number;
use super::rejection::{Rejection, RejectionReason};

const PORT_MAX: u64 = 65535;

const REJECTED: Rejection = Rejection::bad(RejectionReason::Host);

/// A valid authority, as it will be forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Authority<'b> {
    pub(super) text: &'b [u8],
    /// `text` without the port.
    pub(super) host: &'b [u8],
}

impl<'b> Authority<'b> {
    pub(super) const NONE: Self = Self {
        text: b"",
        host: b"",
    };

    #[inline(always)]
    pub(super) fn parse(text: &'b [u8]) -> Result<Self, Rejection> {
        let host_len = match text.first() {
            None => return Err(Rejection::bad(RejectionReason::HostEmpty)),
            Some(b'[') => address_len(text)?,
            Some(_) => name_len(text)?,
        };
        let (host, rest) = text.split_at(host_len);
        match rest {
            [] | [b':'] => Ok(Self { text: host, host }),
            [b':', port @ ..] if number(port, 5).is_some_and(|port| port <= PORT_MAX) => {
                Ok(Self { text, host })
            }
            _ => Err(REJECTED),
        }
    }
}

/// Bytes that a reg-name may contain unescaped (RFC 3986 3.2.2), except the comma, which joins
/// repeated Host fields.
const PLAIN: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0;
    while byte < 128 {
        let b = byte as u8;
        table[byte] = b.is_ascii_alphanumeric()
            || matches!(b, b'.' | b'-' | b'_' | b'~' | b'!' | b'$' | b'&' | b'\'')
            || matches!(b, b'(' | b')' | b'*' | b'+' | b';' | b'=');
        byte += 1;
    }
    table
};

#[inline]
fn name_len(text: &[u8]) -> Result<usize, Rejection> {
    let mut len = plain_len(text);
    while unlikely(text.get(len) == Some(&b'%')) {
        let escape = text.get(len + 1..len + 3).ok_or(REJECTED)?;
        // Clients of unix sockets send names like `%2Frun%2Fapp.sock`.
        if !escape.eq_ignore_ascii_case(b"2f") {
            return Err(REJECTED);
        }
        len += 3;
        len += plain_len(&text[len..]);
    }
    let name = &text[..len];
    let has_empty_label = name.starts_with(b".") || name.windows(2).any(|pair| pair == b"..");
    if len == 0 || has_empty_label {
        return Err(REJECTED);
    }
    Ok(len)
}

#[inline]
fn plain_len(text: &[u8]) -> usize {
    let plain = text.iter().take_while(|byte| PLAIN[usize::from(**byte)]);
    plain.count()
}

fn address_len(text: &[u8]) -> Result<usize, Rejection> {
    let end = text.iter().position(|byte| *byte == b']').ok_or(REJECTED)?;
    let address = std::str::from_utf8(&text[1..end]).map_err(|_| REJECTED)?;
    address.parse::<Ipv6Addr>().map_err(|_| REJECTED)?;
    Ok(end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_that_a_backend_could_repair_is_rejected() {
        for host in [
            ".a.test",
            "a..test",
            "a.test..:80",
            "%61.test",
            "a%2etest",
            "a%2",
            "ad%C2%ADmin.test",
            "%EF%BD%81dmin.test",
            "a%09.test",
        ] {
            assert_eq!(Authority::parse(host.as_bytes()), Err(REJECTED), "{host}");
        }
        for host in ["a.test.", "a.test.:80", "%2Frun%2Fapp.sock"] {
            assert!(Authority::parse(host.as_bytes()).is_ok(), "{host}");
        }
    }
}
