//! The server name (SNI) of a TLS client, read from the first bytes of a connection (RFC 8446
//! section 4.1.2, RFC 6066 section 3).
//!
//! This is the only source of the name, also where weir terminates TLS: rustls gets no hello that
//! was not read here. A hello may be spread over several records and arrive in any pieces; its size
//! is bounded by [`HELLO_BYTES_MAX`]. A hello that two parsers could read differently (two name
//! extensions, two names, an invalid name, lengths that do not agree) is treated as invalid. With
//! Encrypted Client Hello the name is the outer, public one.

use std::borrow::Cow;
use std::net::Ipv6Addr;

/// Maximum length in bytes of a hello, record headers included. Real ones have 200 bytes to 2 KiB,
/// with post-quantum key shares up to 8 KiB.
pub const HELLO_BYTES_MAX: usize = 16 * 1024;

/// Maximum length in bytes of a host name (RFC 1035).
const NAME_BYTES_MAX: usize = 253;

/// The result of reading the first bytes of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientHello {
    /// A hello without a name, or with an IPv6 address in its place.
    Absent,
    /// A hello with this name, in lower case and without a final dot.
    Found(String),
    /// An incomplete hello.
    NeedMore,
    /// Anything else, or a hello longer than [`HELLO_BYTES_MAX`].
    NotTls,
}

/// Reads the hello at the beginning of `bytes`.
#[must_use]
pub fn read_client_hello(bytes: &[u8]) -> ClientHello {
    match read(bytes) {
        Ok(Some(name)) => ClientHello::Found(name),
        Ok(None) => ClientHello::Absent,
        Err(Stop::Short) if bytes.len() < HELLO_BYTES_MAX => ClientHello::NeedMore,
        Err(_) => ClientHello::NotTls,
    }
}

/// Why reading stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// More bytes are needed.
    Short,
    /// The bytes are invalid.
    Wrong,
}

fn read(bytes: &[u8]) -> Result<Option<String>, Stop> {
    let message = client_hello(bytes)?;
    // The message is complete, so a length beyond its end is an error.
    name_in(&message).map_err(|_| Stop::Wrong)
}

/// Returns the body of the first handshake message, joined from its records.
fn client_hello(bytes: &[u8]) -> Result<Cow<'_, [u8]>, Stop> {
    const HANDSHAKE: u8 = 22;
    const CLIENT_HELLO: u8 = 1;
    const FRAGMENT_BYTES_MAX: usize = 1 << 14;
    let mut rest = HelloReader(bytes);
    let mut message: Cow<'_, [u8]> = Cow::Borrowed(&[]);
    loop {
        expect(rest.byte()? == HANDSHAKE)?;
        expect(rest.byte()? == 3)?;
        rest.byte()?;
        let length = rest.length(2)?;
        expect((1..=FRAGMENT_BYTES_MAX).contains(&length))?;
        let available = rest.0.len().min(length);
        let fragment = rest.take(available)?;
        if message.is_empty() {
            message = Cow::Borrowed(fragment);
        } else {
            message.to_mut().extend_from_slice(fragment);
        }
        expect(message.first().is_none_or(|kind| *kind == CLIENT_HELLO))?;
        let mut header = HelloReader(&message);
        let whole = header.byte().and_then(|_| header.length(3));
        if let Ok(whole) = whole {
            expect(whole <= HELLO_BYTES_MAX)?;
            if header.0.len() >= whole {
                return Ok(match message {
                    Cow::Borrowed(message) => Cow::Borrowed(&message[4..4 + whole]),
                    Cow::Owned(message) => Cow::Owned(message[4..4 + whole].to_vec()),
                });
            }
        }
        if available < length {
            return Err(Stop::Short);
        }
    }
}

/// Returns the name in a complete hello.
fn name_in(hello: &[u8]) -> Result<Option<String>, Stop> {
    const SERVER_NAME: usize = 0;
    let mut rest = HelloReader(hello);
    expect(rest.byte()? == 3)?;
    rest.byte()?;
    rest.take(32)?;
    expect(rest.block(1)?.len() <= 32)?;
    let suites = rest.block(2)?;
    expect(!suites.is_empty() && suites.len() % 2 == 0)?;
    expect(!rest.block(1)?.is_empty())?;
    if rest.0.is_empty() {
        return Ok(None);
    }
    let mut extensions = HelloReader(rest.block(2)?);
    expect(rest.0.is_empty())?;
    let mut found = None;
    while !extensions.0.is_empty() {
        let kind = extensions.length(2)?;
        let body = extensions.block(2)?;
        if kind == SERVER_NAME {
            expect(found.is_none())?;
            found = Some(server_name(body)?);
        }
    }
    Ok(found.flatten())
}

fn server_name(extension: &[u8]) -> Result<Option<String>, Stop> {
    const HOST_NAME: u8 = 0;
    let mut rest = HelloReader(extension);
    let mut names = HelloReader(rest.block(2)?);
    expect(rest.0.is_empty())?;
    expect(names.byte()? == HOST_NAME)?;
    let name = names.block(2)?;
    expect(names.0.is_empty())?;
    let name = str::from_utf8(name).map_err(|_| Stop::Wrong)?;
    // RFC 6066 forbids addresses, but some clients send them.
    if name.parse::<Ipv6Addr>().is_ok() {
        return Ok(None);
    }
    let name = name.strip_suffix('.').unwrap_or(name);
    let sound = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && name.split('.').all(|label| !label.is_empty());
    expect(sound)?;
    Ok(Some(name.to_ascii_lowercase()))
}

fn expect(holds: bool) -> Result<(), Stop> {
    if holds { Ok(()) } else { Err(Stop::Wrong) }
}

/// The bytes left to read.
struct HelloReader<'b>(&'b [u8]);

impl<'b> HelloReader<'b> {
    fn take(&mut self, count: usize) -> Result<&'b [u8], Stop> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(Stop::Short)?;
        self.0 = rest;
        Ok(taken)
    }

    fn byte(&mut self) -> Result<u8, Stop> {
        Ok(self.take(1)?[0])
    }

    /// Reads a number of this many bytes.
    fn length(&mut self, bytes: usize) -> Result<usize, Stop> {
        let digits = self.take(bytes)?;
        Ok(digits
            .iter()
            .fold(0, |length, byte| length << 8 | usize::from(*byte)))
    }

    /// Reads a block that is preceded by its length, a number of this many bytes.
    fn block(&mut self, bytes: usize) -> Result<&'b [u8], Stop> {
        let length = self.length(bytes)?;
        self.take(length)
    }
}

#[cfg(test)]
mod tests;
