//! Figures about the requests of a node in the last minute. The node sends them to all others once
//! a second, so each node can show the figures of the whole cluster.
//!
//! Percentiles of several nodes cannot be averaged, so a message contains whole histograms. It does
//! not depend on earlier ones: the newest message of a node replaces the last, and a lost one only
//! makes the figures older. If the histograms do not fit in a datagram, similar values are joined
//! until they do.

use crate::facts::FACT_BYTES_MAX;
use crate::wire::{MalformedValue, WireReader, put_varint};

/// Durations in microseconds with the number of times that each was measured, in rising order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Durations(Vec<(u32, u32)>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficMessage {
    /// Length of the time that the message covers, in milliseconds: a minute, or less after a
    /// start.
    pub millis: u32,
    pub requests: u32,
    /// Requests that failed: with a status of 500 or above, or because the response broke off, but
    /// not because of the client.
    pub failures: u32,
    /// Time from the first byte of a request to the last of its response.
    pub latency: Durations,
    /// Time that the node itself took to pass on a request; measured for some requests.
    pub to_backend: Durations,
    /// Time that the node itself took to pass on a response; measured for some responses.
    pub to_client: Durations,
}

impl FromIterator<(u64, u64)> for Durations {
    /// Collects durations in rising order. Numbers that do not fit into 32 bits are cut.
    fn from_iter<I: IntoIterator<Item = (u64, u64)>>(durations: I) -> Durations {
        let durations = durations.into_iter();
        Durations::joined(durations.map(|(micros, count)| (cut(micros), cut(count))))
    }
}

fn cut(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl Durations {
    /// Returns each duration with its count.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let each = self.0.iter();
        each.map(|(micros, count)| (u64::from(*micros), u64::from(*count)))
    }

    /// Adds up the counts of equal neighbours.
    fn joined(durations: impl Iterator<Item = (u32, u32)>) -> Durations {
        let mut joined: Vec<(u32, u32)> = Vec::new();
        for (micros, count) in durations.filter(|(_, count)| *count > 0) {
            match joined.last_mut() {
                Some((last, sum)) if *last == micros => *sum = sum.saturating_add(count),
                _ => joined.push((micros, count)),
            }
        }
        Durations(joined)
    }

    /// Keeps only the first `bits` of each duration, and joins those that are equal then.
    fn rounded(&self, bits: u32) -> Durations {
        let each = self.0.iter().map(|(micros, count)| {
            let cut = (u32::BITS - micros.leading_zeros()).saturating_sub(bits);
            // The middle of the durations that are joined.
            (micros >> cut << cut | (1 << cut) >> 1, *count)
        });
        Durations::joined(each)
    }

    fn put(&self, to: &mut Vec<u8>) {
        put_varint(u32::try_from(self.0.len()).unwrap_or(u32::MAX), to);
        let mut last = 0;
        for (micros, count) in &self.0 {
            put_varint(micros - last, to);
            put_varint(*count, to);
            last = *micros;
        }
    }

    fn read(from: &mut WireReader<'_>) -> Result<Durations, MalformedValue> {
        let mut durations: Vec<(u32, u32)> = Vec::new();
        for _ in 0..from.varint()? {
            let more = from.varint()?;
            let count = from.varint()?;
            let last = durations.last().map(|(last, _)| *last);
            let micros = last.unwrap_or(0).checked_add(more).ok_or(MalformedValue)?;
            if count == 0 || last == Some(micros) {
                return Err(MalformedValue);
            }
            durations.push((micros, count));
        }
        Ok(Durations(durations))
    }
}

impl TrafficMessage {
    pub(crate) fn put(&self, to: &mut Vec<u8>) {
        let start = to.len();
        // Durations with a single bit fit in any case.
        for bits in [u32::BITS, 6, 5, 4, 3, 2, 1] {
            to.truncate(start);
            for number in [self.millis, self.requests, self.failures] {
                to.extend_from_slice(&number.to_be_bytes());
            }
            for durations in [&self.latency, &self.to_backend, &self.to_client] {
                durations.rounded(bits).put(to);
            }
            if to.len() - start <= FACT_BYTES_MAX {
                return;
            }
        }
    }

    pub(crate) fn read(from: &mut WireReader<'_>) -> Result<TrafficMessage, MalformedValue> {
        Ok(TrafficMessage {
            millis: from.u32()?,
            requests: from.u32()?,
            failures: from.u32()?,
            latency: Durations::read(from)?,
            to_backend: Durations::read(from)?,
            to_client: Durations::read(from)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes_of(message: &TrafficMessage) -> Vec<u8> {
        let mut bytes = Vec::new();
        message.put(&mut bytes);
        assert!(bytes.len() <= FACT_BYTES_MAX, "{}", bytes.len());
        bytes
    }

    fn read(bytes: &[u8]) -> Result<TrafficMessage, MalformedValue> {
        TrafficMessage::read(&mut WireReader(bytes))
    }

    fn count_of(durations: &Durations) -> u64 {
        durations.iter().map(|(_, count)| count).sum()
    }

    #[test]
    fn usual_histogram_arrives_as_it_was_sent() {
        let usual = (0..200).map(|step| (1000 + 16 * step, 1 + step % 50));
        let message = TrafficMessage {
            millis: 60_000,
            requests: 9,
            failures: 1,
            latency: usual.collect(),
            to_backend: (1..60).map(|micros| (micros, 100)).collect(),
            to_client: Durations::default(),
        };
        assert_eq!(read(&bytes_of(&message)), Ok(message));
    }

    #[test]
    fn histograms_of_any_size_fit_and_lose_only_precision() {
        for steps in [100_u64, 1000, 100_000] {
            let all = (0..steps).map(|step| (step * (u64::from(u32::MAX) / steps), 30_000));
            let all: Durations = all.collect();
            let message = TrafficMessage {
                latency: all.clone(),
                to_backend: all.clone(),
                to_client: all,
                ..TrafficMessage::default()
            };
            let heard = read(&bytes_of(&message)).unwrap();
            for durations in [&heard.latency, &heard.to_backend, &heard.to_client] {
                assert_eq!(count_of(durations), 30_000 * steps);
            }
        }
        let powers = || (0..32).map(|power| (1 << power, u64::from(u32::MAX)));
        let message = TrafficMessage {
            latency: powers().collect(),
            to_backend: powers().collect(),
            to_client: powers().collect(),
            ..TrafficMessage::default()
        };
        assert!(read(&bytes_of(&message)).is_ok());
    }

    #[test]
    fn rounded_duration_is_the_middle_of_those_it_replaces() {
        let durations: Durations = (128..256).map(|micros| (micros, 1)).collect();
        let rounded: Vec<(u64, u64)> = durations.rounded(3).iter().collect();
        assert_eq!(rounded, [(144, 32), (176, 32), (208, 32), (240, 32)]);
        assert_eq!(durations.rounded(u32::BITS), durations);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected_or_mean_the_same_when_sent_again(bytes: Vec<u8>) {
            if let Ok(message) = read(&bytes) {
                prop_assert_eq!(read(&bytes_of(&message)), Ok(message));
            }
        }
    }
}
