//! Reads lines in the combined format and in HAProxy's `httplog`, from weir or other servers.

/// A line in one of the two formats, with or without a syslog header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TextLine<'l> {
    /// The address, without a port.
    pub client: &'l str,
    /// Such as `31/Dec/2026:23:00:07 +0100`; in `httplog` with milliseconds instead of the zone.
    pub time: &'l str,
    /// Method, target and version.
    pub request: &'l str,
    pub status: u16,
    pub bytes_sent: u64,
    /// The host in front of the line (`vhost_combined`), which may have a port.
    pub virtual_host: Option<&'l str>,
    pub referer: &'l str,
    pub user_agent: &'l str,
    pub httplog: Option<HttplogFields<'l>>,
}

/// The fields that only `httplog` has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HttplogFields<'l> {
    /// The listener; with `~` at its end for TLS.
    pub frontend: &'l str,
    /// The group.
    pub backend: &'l str,
    /// The backend, or a word such as `<NOSRV>`.
    pub server: &'l str,
    pub duration_ms: Option<u64>,
    pub termination: &'l str,
    pub retries: u32,
    /// The captured headers of the request, separated by `|`.
    pub captures: &'l str,
}

impl<'l> TextLine<'l> {
    /// Returns `None` for a line of another format, or one without a request.
    #[must_use]
    pub fn parse(line: &'l str) -> Option<TextLine<'l>> {
        let (before, rest) = line.split_once(" [")?;
        let (time, rest) = rest.split_once("] ")?;
        let parsed = match rest.strip_prefix('"') {
            Some(rest) => of_combined(before, rest),
            None => of_httplog(before, rest),
        };
        parsed.map(|line| TextLine { time, ..line })
    }
}

/// Reads what stands before the time, and what follows it from inside the quotes of the request.
fn of_combined<'l>(before: &'l str, rest: &'l str) -> Option<TextLine<'l>> {
    let mut parts = rest.split('"');
    let request = parts.next()?;
    let mut numbers = parts.next()?.split_ascii_whitespace();
    let mut words = before.rsplit(' ').skip(2);
    Some(TextLine {
        request,
        status: numbers.next()?.parse().ok()?,
        bytes_sent: numbers
            .next()
            .and_then(|bytes| bytes.parse().ok())
            .unwrap_or(0),
        referer: parts.next().unwrap_or_default(),
        user_agent: parts.nth(1).unwrap_or_default(),
        client: words.next()?,
        // A word with a colon at its end is the end of a syslog header.
        virtual_host: words.next().filter(|word| !word.ends_with(':')),
        ..TextLine::default()
    })
}

fn of_httplog<'l>(before: &'l str, rest: &'l str) -> Option<TextLine<'l>> {
    let (fields, request) = rest.split_once(" \"")?;
    let (fields, captures) = fields.split_once(" {").unwrap_or((fields, ""));
    let mut words = fields.split(' ');
    let frontend = words.next()?;
    let (backend, server) = words.next()?.split_once('/')?;
    let times = words.next()?;
    let status = words.next()?;
    let bytes = words.next()?;
    let termination = words.nth(2)?;
    let retries = words
        .next()
        .and_then(|counts| counts.rsplit('/').next()?.parse().ok());
    let (client, _port) = before.rsplit(' ').next()?.rsplit_once(':')?;
    Some(TextLine {
        client: client.trim_matches(['[', ']']),
        request: request.split('"').next()?,
        status: status.parse().ok()?,
        bytes_sent: bytes.parse().unwrap_or(0),
        httplog: Some(HttplogFields {
            frontend,
            backend,
            server,
            duration_ms: times.rsplit('/').next()?.parse().ok(),
            termination,
            retries: retries.unwrap_or(0),
            captures: captures.split('}').next()?,
        }),
        ..TextLine::default()
    })
}
