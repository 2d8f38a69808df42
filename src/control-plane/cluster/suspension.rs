//! Notices that this node has not run for a while, because its process was stopped or got no CPU.
//! It has received nothing meanwhile, so that time says nothing about the other nodes.

use std::time::Duration;

use super::Moment;

/// A node that has not run for this long was suspended. The others do not act on a silence of less
/// than 1.5 s, which may begin half a second before the suspension.
pub(crate) const SUSPENDED_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct SuspensionDetector {
    ran_at: Option<Moment>,
}

impl SuspensionDetector {
    /// Notes that the node runs, which it does several times a second. Returns the length of the
    /// suspension that has just ended, if there was one.
    pub(crate) fn resumes(&mut self, now: Moment) -> Option<Duration> {
        let pause = now.saturating_sub(self.ran_at.replace(now)?);
        (pause >= SUSPENDED_AFTER).then_some(pause)
    }
}
