//! Keys that identify a backend on every node, whatever its position in a table.

use xxhash_rust::xxh3::Xxh3;

/// Hashes the strings together with their lengths, so that it matters where one ends and the
/// next begins.
#[must_use]
pub fn hash_strings(strings: &[&str]) -> u64 {
    let mut hasher = Xxh3::new();
    for text in strings {
        hasher.update(&(text.len() as u64).to_le_bytes());
        hasher.update(text.as_bytes());
    }
    hasher.digest()
}
