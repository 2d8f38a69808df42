//! Messages between nodes about the facts in a table.

use super::{FACT_BYTES_MAX, Fact, FactChange, MalformedValue, WireReader};

/// Size of a page's header, in bytes.
pub(super) const HEAD_BYTES: usize = 17;

/// Maximum size of a page in bytes: the largest fact with its key, its kind and its length.
pub(super) const PAGE_BYTES_MAX: usize = HEAD_BYTES + 11 + FACT_BYTES_MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FactMessage<F> {
    /// The sender's changes between two versions, only the latest one for each key. If `from` is
    /// zero, these are all its facts.
    Page {
        /// The version that a receiver must have to apply this page.
        from: u64,
        /// The version the receiver has afterwards.
        to: u64,
        entries: Vec<FactChange<F>>,
    },
    /// Requests the receiver's facts after a version.
    Pull {
        /// The version the sender has.
        version: u64,
    },
}

impl<F: Fact> FactMessage<F> {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        match self {
            FactMessage::Pull { version } => [&[0][..], &version.to_be_bytes()].concat(),
            FactMessage::Page { from, to, entries } => {
                let mut bytes = [&[1][..], &from.to_be_bytes(), &to.to_be_bytes()].concat();
                for (key, fact) in entries {
                    put_entry(*key, fact.as_ref(), &mut bytes);
                }
                bytes
            }
        }
    }

    /// Reads a message. Versions and counts in its facts may be at most `number_max`.
    pub(crate) fn read(
        reader: &mut WireReader<'_>,
        number_max: u64,
    ) -> Result<FactMessage<F>, MalformedValue> {
        let kind = reader.u8()?;
        let from = reader.u64()?;
        if kind == 0 {
            return reader.end().map(|()| FactMessage::Pull { version: from });
        }
        let to = reader.u64()?;
        if kind != 1 || to < from {
            return Err(MalformedValue);
        }
        let mut entries = Vec::new();
        while reader.end().is_err() {
            let key = reader.u64()?;
            let kind = reader.u8()?;
            let fact = (kind != 0).then(|| F::read(key, kind, reader, number_max));
            entries.push((key, fact.transpose()?));
        }
        Ok(FactMessage::Page { from, to, entries })
    }
}

pub(super) fn put_entry<F: Fact>(key: u64, fact: Option<&F>, to: &mut Vec<u8>) {
    to.extend_from_slice(&key.to_be_bytes());
    match fact {
        Some(fact) => fact.put(to),
        None => to.push(0),
    }
}
