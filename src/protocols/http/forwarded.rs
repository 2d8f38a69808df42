//! The address of a client behind trusted proxies.
//!
//! Each proxy appends the address that it sees to a header. So the list is read from its end, as
//! long as the addresses are those of trusted proxies. The next address is the client's; whatever
//! comes before it may be forged. An element that is not an address (RFC 7239 permits "unknown" and
//! names) ends the search at the proxy that wrote it.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use super::fields::trim;

/// Maximum number of list elements that are read. Real requests pass through far fewer proxies.
const HOPS_MAX: usize = 32;

/// The only header whose list elements have parameters, such as `for=` (RFC 7239).
const FORWARDED: &str = "forwarded";

/// Returns the client's address from the fields `name`, with port 0 if they contain no port; `None`
/// if they contain no address. `values` are the values of all fields of that name, in order.
pub fn forwarded_client<'v>(
    name: &str,
    values: impl DoubleEndedIterator<Item = &'v [u8]>,
    mut is_trusted: impl FnMut(IpAddr) -> bool,
) -> Option<SocketAddr> {
    let has_parameters = name == FORWARDED;
    let mut last = None;
    for element in reversed_elements(values) {
        let node = if has_parameters {
            parameter(element, b"for=")
        } else {
            Some(element)
        };
        let Some(mut address) = node.and_then(address) else {
            break;
        };
        // weir uses 0.0.0.0 for the clients of unix sockets, which a header must not imitate.
        if address.ip().to_canonical().is_unspecified() {
            address.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
        last = Some(address);
        if !is_trusted(address.ip()) {
            break;
        }
    }
    last
}

/// Returns whether the client used https, as the trusted proxy that it connected to says in
/// `Forwarded`; `None` if that says nothing about it. `values` are the values of all these fields,
/// in order.
pub fn forwarded_over_https<'v>(
    values: impl DoubleEndedIterator<Item = &'v [u8]>,
    mut is_trusted: impl FnMut(IpAddr) -> bool,
) -> Option<bool> {
    let mut last = None;
    for element in reversed_elements(values) {
        let scheme = parameter(element, b"proto=");
        last = scheme.map(|scheme| scheme.eq_ignore_ascii_case(b"https"));
        let address = parameter(element, b"for=").and_then(address);
        if !address.is_some_and(|address| is_trusted(address.ip())) {
            break;
        }
    }
    last
}

/// Returns the elements of all fields of one name, from last to first.
fn reversed_elements<'v>(
    values: impl DoubleEndedIterator<Item = &'v [u8]>,
) -> impl Iterator<Item = &'v [u8]> {
    let elements = values
        .rev()
        .flat_map(|value| Elements { rest: Some(value) });
    elements.take(HOPS_MAX)
}

/// The elements of a list, from last to first. A comma in a quoted string does not separate
/// elements. Because the list is read from its end, a quote that the client left open cannot hide
/// what a proxy appended.
struct Elements<'v> {
    rest: Option<&'v [u8]>,
}

impl<'v> Iterator for Elements<'v> {
    type Item = &'v [u8];

    fn next(&mut self) -> Option<&'v [u8]> {
        let rest = self.rest?;
        let mut is_quoted = false;
        for (at, byte) in rest.iter().enumerate().rev() {
            match byte {
                b'"' if at == 0 || rest[at - 1] != b'\\' => is_quoted = !is_quoted,
                b',' if !is_quoted => {
                    self.rest = Some(&rest[..at]);
                    return Some(trim(&rest[at + 1..]));
                }
                _ => {}
            }
        }
        self.rest = None;
        Some(trim(rest))
    }
}

/// Returns the value of a parameter without quotes. `name` ends with "=".
fn parameter<'e>(element: &'e [u8], name: &[u8]) -> Option<&'e [u8]> {
    let mut pairs = element.split(|byte| *byte == b';').map(trim);
    let value = pairs.find_map(|pair| {
        let (found, value) = pair.split_at_checked(name.len())?;
        found.eq_ignore_ascii_case(name).then_some(value)
    })?;
    let inner = value.strip_prefix(b"\"");
    Some(
        inner
            .and_then(|rest| rest.strip_suffix(b"\""))
            .unwrap_or(value),
    )
}

/// Parses an address with or without port; IPv6 may be in brackets.
fn address(node: &[u8]) -> Option<SocketAddr> {
    let text = std::str::from_utf8(node).ok()?;
    if let Ok(address) = IpAddr::from_str(text) {
        return Some(SocketAddr::new(address, 0));
    }
    if let Ok(address) = SocketAddr::from_str(text) {
        return Some(address);
    }
    let inner = text.strip_prefix('[')?.strip_suffix(']')?;
    Some(SocketAddr::new(IpAddr::V6(inner.parse().ok()?), 0))
}
