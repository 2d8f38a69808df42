//! Finds a queue that has been growing since the node started. Times are in seconds.
//!
//! Its victims were never prompt, so they are not known as pages. Unlike long polls, they all get
//! about equally late responses, and each block of those is later than the one before.

use super::counts::RequestCounts;
use super::harm::LOST_MIN;
use super::sources::PAGE_TIME_MAX;

const BLOCK_LENGTH: f32 = 6.0;

/// The response times of one URL class.
#[derive(Default)]
pub(super) struct Rise {
    block: RequestCounts,
    /// The least time of any block, and that of the first in a row that were late alike.
    least: Option<f32>,
    level: Option<f32>,
    has_risen: bool,
    /// The clients that have left during that row.
    lost: f32,
}

impl Rise {
    /// Adds the `new` requests of a class whose first ones have suggested this `usual` time.
    pub(super) fn record(&mut self, new: RequestCounts, usual: f32) {
        let least = self.least.map_or(usual, |least| usual.min(least * 1.003));
        self.least = Some(least);
        self.block += new;
        let Some(time) = self.block.typical_time() else {
            return;
        };
        if self.block.responses < BLOCK_LENGTH {
            return;
        }
        let block = std::mem::take(&mut self.block);
        let is_late = least < 2.0 * PAGE_TIME_MAX && time > 2.0 * least + 0.3;
        if is_late && block.spread() < 0.2 && block.responses > block.ended / 3.0 {
            self.has_risen = time > 1.3 * *self.level.get_or_insert(time);
            self.lost += block.lost;
        } else {
            self.level = None;
            self.has_risen = false;
            self.lost = 0.0;
        }
    }

    pub(super) fn is_late(&self) -> bool {
        self.level.is_some()
    }

    pub(super) fn shows_queue(&self) -> bool {
        self.has_risen && self.lost > 2.0 * LOST_MIN
    }
}
