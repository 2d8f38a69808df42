//! The cipher suite of a TLS connection, which determines its version as well: a small copyable
//! value for the log.

/// The suites that weir supports: the number of each (IANA), the version of TLS, and the name.
const SUITES: [(u16, &str, &str); 9] = [
    (0x1301, "TLSv1.3", "TLS_AES_128_GCM_SHA256"),
    (0x1302, "TLSv1.3", "TLS_AES_256_GCM_SHA384"),
    (0x1303, "TLSv1.3", "TLS_CHACHA20_POLY1305_SHA256"),
    (0xc02b, "TLSv1.2", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"),
    (0xc02c, "TLSv1.2", "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"),
    (0xc02f, "TLSv1.2", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"),
    (0xc030, "TLSv1.2", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"),
    (
        0xcca8,
        "TLSv1.2",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (
        0xcca9,
        "TLSv1.2",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsSuite(u8);

impl TlsSuite {
    /// All suites, in the order of their indexes.
    pub fn all() -> impl Iterator<Item = TlsSuite> {
        (0..SUITES.len() as u8).map(TlsSuite)
    }

    /// Returns the suite with this number of IANA.
    #[must_use]
    pub fn from_number(number: u16) -> Option<TlsSuite> {
        TlsSuite::all().find(|suite| SUITES[usize::from(suite.0)].0 == number)
    }

    /// Returns the suite with this index.
    #[must_use]
    pub fn at(index: u8) -> Option<TlsSuite> {
        (usize::from(index) < SUITES.len()).then_some(TlsSuite(index))
    }

    /// Returns the index of this suite, which is below 16.
    #[must_use]
    pub fn index(self) -> u8 {
        self.0
    }

    /// Returns the version of TLS, as HAProxy and nginx write it.
    #[must_use]
    pub fn version(self) -> &'static str {
        SUITES[usize::from(self.0)].1
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        SUITES[usize::from(self.0)].2
    }
}
