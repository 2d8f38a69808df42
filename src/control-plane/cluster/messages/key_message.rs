//! Messages about the heaviest keys of shard rules. Like other measurements they are sent once,
//! because the next report replaces a lost one.

use std::sync::Arc;

use weir_base::key_load::{GroupKeys, KeyUsage, REPORTED_KEYS_MAX, WHOLE_KEY_BYTES_MAX};

use crate::wire::{MalformedValue, WireReader, put_text, put_varint};
use crate::{FACT_BYTES_MAX, hash_strings};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardKeyMessage {
    /// Asks the receiver to count the keys of this rule for a while.
    Watch(u64),
    Report(Box<GroupKeyReport>),
}

/// A report on the traffic that a node has sent to one group under one rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupKeyReport {
    /// Identifies the rule.
    pub rule: u64,
    /// Length of the time that it covers.
    pub millis: u32,
    /// The number of groups on which the sender reports for this rule.
    pub groups: u32,
    /// Empty in the only report of a node that has sent nothing to any group.
    pub group: Arc<str>,
    pub load: GroupKeys,
}

impl ShardKeyMessage {
    /// Returns the key under which it replaces the last one.
    pub(crate) fn key(&self) -> u64 {
        match self {
            ShardKeyMessage::Watch(rule) => *rule,
            ShardKeyMessage::Report(report) => report.rule ^ hash_strings(&[&report.group]),
        }
    }

    /// Writes the message, without the lightest keys if they do not fit into a datagram.
    pub(crate) fn put(&self, to: &mut Vec<u8>) {
        let start = to.len();
        let report = match self {
            ShardKeyMessage::Watch(rule) => {
                to.push(0);
                return to.extend_from_slice(&rule.to_be_bytes());
            }
            ShardKeyMessage::Report(report) => report,
        };
        to.push(1);
        to.extend_from_slice(&report.rule.to_be_bytes());
        put_varint(report.millis, to);
        put_varint(report.groups, to);
        put_text(&report.group, to);
        put_usage(report.load.total, to);
        put_count(report.load.errors, to);
        let count_at = to.len();
        to.push(0);
        for (key, usage) in report.load.keys.iter().take(REPORTED_KEYS_MAX) {
            let end = to.len();
            to.push(key.len() as u8);
            to.extend_from_slice(key);
            put_usage(*usage, to);
            if to.len() - start >= FACT_BYTES_MAX {
                return to.truncate(end);
            }
            to[count_at] += 1;
        }
    }

    pub(crate) fn read(from: &mut WireReader<'_>) -> Result<ShardKeyMessage, MalformedValue> {
        match from.u8()? {
            0 => Ok(ShardKeyMessage::Watch(from.u64()?)),
            1 => Ok(ShardKeyMessage::Report(Box::new(GroupKeyReport {
                rule: from.u64()?,
                millis: from.varint()?,
                groups: from.varint()?,
                group: from.text(u8::MAX.into())?.into(),
                load: read_load(from)?,
            }))),
            _ => Err(MalformedValue),
        }
    }
}

fn put_usage(usage: KeyUsage, to: &mut Vec<u8>) {
    for count in [usage.micros, usage.requests, usage.connections] {
        put_count(count, to);
    }
}

fn put_count(count: u64, to: &mut Vec<u8>) {
    put_varint((count >> 32) as u32, to);
    put_varint(count as u32, to);
}

fn read_load(from: &mut WireReader<'_>) -> Result<GroupKeys, MalformedValue> {
    let mut load = GroupKeys {
        total: read_usage(from)?,
        errors: read_count(from)?,
        keys: Vec::new(),
    };
    for _ in 0..from.u8()? {
        let length = usize::from(from.u8()?);
        let is_valid = (1..=WHOLE_KEY_BYTES_MAX + 1).contains(&length);
        if !is_valid || load.keys.len() == REPORTED_KEYS_MAX {
            return Err(MalformedValue);
        }
        let key = from.bytes(length)?.into();
        load.keys.push((key, read_usage(from)?));
    }
    Ok(load)
}

fn read_usage(from: &mut WireReader<'_>) -> Result<KeyUsage, MalformedValue> {
    Ok(KeyUsage {
        micros: read_count(from)?,
        requests: read_count(from)?,
        connections: read_count(from)?,
    })
}

fn read_count(from: &mut WireReader<'_>) -> Result<u64, MalformedValue> {
    Ok(u64::from(from.varint()?) << 32 | u64::from(from.varint()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_loses_only_the_lightest_keys_that_do_not_fit() {
        let usage = KeyUsage {
            micros: 1 << 33,
            requests: 100_000,
            connections: 9,
        };
        for (key_bytes, fitting) in [(12, 32), (81, 13)] {
            let keys = (0..32).map(|byte| (vec![byte; key_bytes].into(), usage));
            let mut report = Box::new(GroupKeyReport {
                group: "app".into(),
                ..GroupKeyReport::default()
            });
            report.load.keys = keys.collect();
            let mut bytes = Vec::new();
            ShardKeyMessage::Report(report.clone()).put(&mut bytes);
            assert!(bytes.len() < FACT_BYTES_MAX);
            report.load.keys.truncate(fitting);
            let read = |bytes| ShardKeyMessage::read(&mut WireReader(bytes));
            assert_eq!(read(&bytes), Ok(ShardKeyMessage::Report(report)));
            assert!((0..bytes.len()).all(|end| read(&bytes[..end]).is_err()));
        }
    }
}
