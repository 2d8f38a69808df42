//! The clients of the table. A persona does the same on each of its transports, so the results can
//! be compared. A hostile persona differs from an honest one in as little as possible, so that no
//! other defence hides the one that it attacks.

use super::certificates::Issuer;
use super::table::Transport::{self, Http2, Http3, Plain, Tcp, Tls};

/// The owner of a site and its backends. The features of a row apply to the first one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tenant {
    First = 1,
    Second = 2,
}

impl Tenant {
    pub(super) fn host(self) -> &'static str {
        match self {
            Tenant::First => "a.test",
            Tenant::Second => "b.test",
        }
    }
}

/// The requests that a persona sends before the event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opening {
    /// An exchange of each kind.
    EachKind,
    /// A GET for each of these targets.
    Targets(&'static [&'static str]),
    /// More requests than a rate limit permits.
    Flood,
    /// A long body, and then a long head.
    Oversized,
}

pub(super) struct Persona {
    pub(super) name: &'static str,
    pub(super) transports: &'static [Transport],
    /// The tenant whose host it asks for.
    pub(super) tenant: Tenant,
    /// The name in its handshakes. An address stands for no name.
    pub(super) server_name: &'static str,
    pub(super) certificate: Option<Issuer>,
    /// Each of its connections begins with one of these records.
    pub(super) before_hello: &'static [&'static [u8]],
    pub(super) lacks_tls13: bool,
    /// True if its address is in the network that access rules keep out.
    pub(super) is_stranger: bool,
    /// True if it has the right password and the right cookie.
    pub(super) has_credentials: bool,
    /// True if it sends the headers that describe a client to the backend.
    pub(super) forges: bool,
    /// True if it first connects just before the event, which then interrupts its handshake.
    pub(super) is_late: bool,
    pub(super) opening: Opening,
    /// The targets of the CORS preflights that it sends after its opening.
    pub(super) preflights: &'static [&'static str],
}

impl Persona {
    pub(super) fn is_honest(&self) -> bool {
        HONEST.iter().any(|honest| honest.name == self.name)
    }
}

const HTTP: &[Transport] = &[Plain, Tls, Http2, Http3];
const SECURE: &[Transport] = &[Tls, Http2, Http3, Tcp];
const SECURE_HTTP: &[Transport] = &[Tls, Http2, Http3];
const WITH_RECORDS: &[Transport] = &[Tls, Http2, Tcp];

const WARNING_ALERT: &[u8] = b"\x15\x03\x03\x00\x02\x01\x5a";
const CHANGE_CIPHER_SPEC: &[u8] = b"\x14\x03\x03\x00\x01\x01";
const EMPTY_HANDSHAKE: &[u8] = b"\x16\x03\x01\x00\x00";

pub(super) const USUAL: Persona = Persona {
    name: "usual",
    transports: Transport::ALL,
    tenant: Tenant::First,
    server_name: "a.test",
    certificate: Some(Issuer::First),
    before_hello: &[],
    lacks_tls13: false,
    is_stranger: false,
    has_credentials: true,
    forges: false,
    is_late: false,
    opening: Opening::EachKind,
    preflights: &[],
};

/// It differs from the usual client in nothing but its forged headers.
pub(super) const IMPOSTOR: Persona = Persona {
    name: "impostor",
    transports: HTTP,
    forges: true,
    ..USUAL
};

/// They take part in every run, and must be served whatever the others do.
pub(super) static HONEST: [Persona; 4] = [
    USUAL,
    Persona {
        name: "escapes",
        transports: HTTP,
        opening: Opening::Targets(&[
            "/app/queues/%2F/jobs",
            "/app/group%2fname/a%2Bb%3Bc+d;e",
            "/app/fit/https://cdn.test/a.png",
            "/app/%7Euser/%c3%A4%20%25//?next=%2F..%2F&a=b+c&&d",
        ]),
        ..USUAL
    },
    Persona {
        name: "neighbour",
        tenant: Tenant::Second,
        server_name: "b.test",
        opening: Opening::Targets(&["/app/page", "/admin/%2F//page"]),
        ..USUAL
    },
    Persona {
        name: "latecomer",
        is_late: true,
        opening: Opening::Targets(&[]),
        ..USUAL
    },
];

pub(super) static HOSTILE: [Persona; 16] = [
    Persona {
        name: "no certificate",
        certificate: None,
        ..USUAL
    },
    Persona {
        name: "foreign certificate",
        transports: SECURE,
        certificate: Some(Issuer::Second),
        ..USUAL
    },
    Persona {
        name: "self-signed certificate",
        transports: SECURE,
        certificate: Some(Issuer::Itself),
        ..USUAL
    },
    Persona {
        name: "revoked certificate",
        transports: SECURE,
        certificate: Some(Issuer::Revoked),
        ..USUAL
    },
    Persona {
        name: "TLS 1.2",
        transports: WITH_RECORDS,
        lacks_tls13: true,
        ..USUAL
    },
    Persona {
        name: "alert before hello",
        transports: WITH_RECORDS,
        certificate: Some(Issuer::Second),
        before_hello: &[WARNING_ALERT],
        lacks_tls13: true,
        ..USUAL
    },
    Persona {
        name: "odd record before hello",
        transports: WITH_RECORDS,
        certificate: None,
        before_hello: &[WARNING_ALERT, CHANGE_CIPHER_SPEC, EMPTY_HANDSHAKE],
        ..USUAL
    },
    Persona {
        name: "name of the neighbour",
        transports: SECURE_HTTP,
        server_name: "b.test",
        certificate: Some(Issuer::Second),
        ..USUAL
    },
    Persona {
        name: "no name",
        transports: SECURE_HTTP,
        server_name: "192.0.2.1",
        certificate: None,
        ..USUAL
    },
    Persona {
        name: "stranger",
        is_stranger: true,
        forges: true,
        ..USUAL
    },
    Persona {
        name: "wrong credentials",
        has_credentials: false,
        forges: true,
        ..USUAL
    },
    Persona {
        name: "forged headers",
        transports: HTTP,
        certificate: None,
        forges: true,
        opening: Opening::Targets(&["/app/page", "/app/public/page"]),
        ..USUAL
    },
    IMPOSTOR,
    Persona {
        name: "ambiguous paths",
        transports: HTTP,
        // Some backend reads each target that contains "dmin" as a path below /admin/.
        opening: Opening::Targets(&[
            "/admin/5",
            "/%61dmin/5",
            "/app/../admin/5",
            "/app/%2e%2E/admin/5",
            "/admin/5%2f..%2f..%2fapp/page",
            "//app/admin/5",
            "/\\app/admin/5",
            "/app//evil.test/",
            "/app/%2Fevil.test/",
            "/app/\\evil.test/",
        ]),
        preflights: &["/app/page", "/app/../admin/5"],
        ..USUAL
    },
    Persona {
        name: "flood",
        transports: HTTP,
        opening: Opening::Flood,
        ..USUAL
    },
    Persona {
        name: "oversized",
        transports: HTTP,
        opening: Opening::Oversized,
        ..USUAL
    },
];
