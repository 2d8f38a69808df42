//! Tells the responses from a growing queue from those to long polls. Times are in seconds.
//!
//! They are all about equally late, and each block of them is later than the one before.

use super::counts::RequestCounts;
use super::harm::LOST_MIN;
use super::sources::PAGE_TIME_MAX;

/// The least responses of a block, and of one that takes less than [`BLOCK_TIME`]. A busy URL would
/// soon have a short, even one by chance.
const BLOCK_LENGTH: f32 = 6.0;
const QUICK_BLOCK_LENGTH: f32 = 12.0;
const BLOCK_TIME: f32 = 2.0;

/// The earlier blocks no longer count if one takes longer than this.
const BLOCK_TIME_MAX: f32 = 60.0;

/// The times of a block are even below the first variance of their logarithms, and vary like those
/// of long polls above the second.
const EVEN_SPREAD: f32 = 0.2;
const POLL_SPREAD: f32 = 0.5;

/// Each late block that has varied like long polls makes a row need another block, up to this many.
const POLL_BLOCKS_MAX: u32 = 2;

/// The response times of one source.
#[derive(Default)]
pub(super) struct Rise {
    block: RequestCounts,
    block_age: f32,
    /// The least time of any block, and that of the first in a row that were late alike.
    least: Option<f32>,
    level: Option<f32>,
    has_risen: bool,
    /// The blocks in that row, and the clients that have left during it.
    row_length: u32,
    lost: f32,
    /// The late blocks that have varied like long polls. Those make two even ones by chance.
    poll_blocks: u32,
}

impl Rise {
    /// Adds the `new` requests of a class whose first ones have suggested this `usual` time.
    pub(super) fn record(&mut self, new: RequestCounts, usual: f32, seconds: f32) {
        self.block_age += seconds;
        if self.block_age > BLOCK_TIME_MAX {
            self.end_row();
        }
        let least = self.least.map_or(usual, |least| usual.min(least * 1.003));
        self.least = Some(least);
        self.block += new;
        let Some(time) = self.block.typical_time() else {
            return;
        };
        let length = if self.block_age >= BLOCK_TIME {
            BLOCK_LENGTH
        } else {
            QUICK_BLOCK_LENGTH
        };
        if self.block.responses < length {
            return;
        }
        self.block_age = 0.0;
        let block = std::mem::take(&mut self.block);
        let is_late = least < 2.0 * PAGE_TIME_MAX && time > 2.0 * least + 0.3;
        if is_late && block.spread() < EVEN_SPREAD && block.responses > block.ended / 3.0 {
            let level = *self.level.get_or_insert(time);
            self.has_risen = time > 1.5 * level && self.row_length > self.poll_blocks;
            self.row_length += 1;
            self.lost += block.lost;
        } else {
            if is_late && block.spread() > POLL_SPREAD {
                self.poll_blocks = POLL_BLOCKS_MAX.min(self.poll_blocks + 1);
            }
            self.end_row();
        }
    }

    pub(super) fn is_late(&self) -> bool {
        self.level.is_some()
    }

    pub(super) fn has_risen(&self) -> bool {
        self.has_risen
    }

    pub(super) fn loses_clients(&self) -> bool {
        self.lost > 2.0 * LOST_MIN
    }

    fn end_row(&mut self) {
        self.level = None;
        self.has_risen = false;
        self.row_length = 0;
        self.lost = 0.0;
    }
}
