//! The version of a node, the formats that it reads, and the choice of the format to write.
//!
//! A release that introduces a format also reads and writes the one before. It writes the new one
//! only to readers that have reported it, so a node can return to the previous release until all
//! nodes are upgraded.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::wire::{MalformedValue, WireReader, put_text};

/// The formats of the content of etcd.
pub const STORE_FORMATS: Formats = Formats::new(5, 5);

/// The formats of datagrams.
pub const DATAGRAM_FORMATS: Formats = Formats::new(5, 5);

/// The formats of the messages between the two processes of an upgrade.
pub const UPGRADE_FORMATS: Formats = Formats::new(2, 2);

/// Maximum length of a version, in bytes.
const VERSION_BYTES_MAX: usize = 64;

/// Consecutive formats of one kind, all of which a process reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Formats {
    pub oldest: u8,
    pub newest: u8,
}

impl Formats {
    #[must_use]
    pub const fn new(oldest: u8, newest: u8) -> Formats {
        Formats { oldest, newest }
    }

    #[must_use]
    pub fn contains(self, format: u64) -> bool {
        (self.oldest.into()..=self.newest.into()).contains(&format)
    }

    /// Returns the newest of these formats that all `readers` read, if there is one. A reader that
    /// has not reported its formats is `None`, and gets the oldest.
    #[must_use]
    pub fn newest_for(self, readers: &[Option<Formats>]) -> Option<u8> {
        let unreported = Formats::new(self.oldest, self.oldest);
        (self.oldest..=self.newest).rev().find(|format| {
            readers
                .iter()
                .all(|reader| reader.unwrap_or(unreported).contains((*format).into()))
        })
    }
}

impl fmt::Display for Formats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.oldest == self.newest {
            write!(f, "format {}", self.oldest)
        } else {
            write!(f, "formats {} to {}", self.oldest, self.newest)
        }
    }
}

/// A node's report on its binary. All versions must be able to read this report, so fields can only
/// be appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVersion {
    /// The version of weir. It is only shown: the formats decide what is written.
    pub version: String,
    pub store: Formats,
    pub datagrams: Formats,
    pub upgrade: Formats,
}

impl NodeVersion {
    /// Returns the report of this binary.
    #[must_use]
    pub fn own() -> NodeVersion {
        NodeVersion {
            version: env!("CARGO_PKG_VERSION").into(),
            store: STORE_FORMATS,
            datagrams: DATAGRAM_FORMATS,
            upgrade: UPGRADE_FORMATS,
        }
    }

    /// Reports whether the version is safe to show in a log or a terminal.
    #[must_use]
    pub fn is_printable(&self) -> bool {
        self.version.len() <= VERSION_BYTES_MAX
            && self.version.bytes().all(|byte| byte.is_ascii_graphic())
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_text(&self.version, &mut bytes);
        for formats in [self.store, self.datagrams, self.upgrade] {
            bytes.extend([formats.oldest, formats.newest]);
        }
        bytes
    }

    /// Reads a report, and ignores what a later version has appended.
    pub(super) fn read(from: &mut WireReader<'_>) -> Result<NodeVersion, MalformedValue> {
        let report = NodeVersion {
            version: from.text(VERSION_BYTES_MAX)?.into(),
            store: Formats::new(from.u8()?, from.u8()?),
            datagrams: Formats::new(from.u8()?, from.u8()?),
            upgrade: Formats::new(from.u8()?, from.u8()?),
        };
        if report.is_printable() {
            Ok(report)
        } else {
            Err(MalformedValue)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_format_is_chosen_only_if_every_reader_has_reported_it() {
        let own = Formats::new(5, 6);
        let previous = Some(Formats::new(4, 5));
        let next = Some(Formats::new(6, 7));
        for (readers, chosen) in [
            (&[][..], Some(6)),
            (&[Some(own), Some(own)], Some(6)),
            (&[Some(own), previous], Some(5)),
            (&[Some(own), next], Some(6)),
            (&[Some(own), None], Some(5)),
            (&[previous, next], None),
            (&[None, next], None),
            (&[Some(Formats::new(3, 4))], None),
            (&[Some(Formats::new(6, 5))], None),
        ] {
            assert_eq!(own.newest_for(readers), chosen, "{readers:?}");
        }
    }

    #[test]
    fn report_may_be_longer_but_not_shorter() {
        let read = |bytes: &[u8]| NodeVersion::read(&mut WireReader(bytes));
        let own = NodeVersion::own();
        let bytes = own.bytes();
        assert_eq!(read(&[&bytes[..], b"more"].concat()), Ok(own.clone()));
        assert_eq!(read(&bytes[..bytes.len() - 1]), Err(MalformedValue));
        let hostile = NodeVersion {
            version: "1\n\x1b[2J".into(),
            ..own
        };
        assert_eq!(read(&hostile.bytes()), Err(MalformedValue));
    }
}
