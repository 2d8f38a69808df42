//! Helpers that only tests need.

use super::*;

impl CheckSharing {
    /// Simulates that these nodes are present and serve, and that each has sent its findings.
    pub(crate) fn hear_in_test(&self, nodes: &[NodeIdentity], words: &[FindingsMessage]) {
        let now = self.now();
        let there = nodes.iter().map(|member| weir_cluster::facts::ActiveNode {
            member,
            heard: Some(now),
            serves: true,
            version: 0,
        });
        let mut observers = self.lock();
        observers.look_around(&there.collect::<Vec<_>>(), true, now);
        for (from, words) in nodes.iter().zip(words) {
            observers.handle(from, words.clone(), now);
        }
    }
}
