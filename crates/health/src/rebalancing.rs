//! The progress of moving replicas, as the scheduler reports it.

use serde::{Deserialize, Serialize};

use crate::format;

/// The estimated progress of all moves. Sizes are those of regions, before compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Rebalancing {
    /// The bytes that have moved.
    pub bytes_moved: u64,
    /// The bytes that are left.
    pub bytes_left: u64,
    /// The recent rate.
    pub bytes_per_second: u64,
    /// The time until the end at that rate, or `None` if no move has ended recently.
    pub seconds_left: Option<u64>,
}

impl From<scheduler::StoreProgress> for Rebalancing {
    fn from(progress: scheduler::StoreProgress) -> Rebalancing {
        Rebalancing {
            bytes_moved: progress.bytes_moved,
            bytes_left: progress.bytes_left,
            bytes_per_second: progress.bytes_per_second,
            seconds_left: progress.time_left().map(|time| time.as_secs()),
        }
    }
}

impl Rebalancing {
    /// Describes the progress in one line.
    pub fn describe(&self) -> String {
        let left = format!("rebalancing: {} left to move", format::bytes(self.bytes_left));
        let Some(seconds) = self.seconds_left else { return left };
        let rate = format::bytes(self.bytes_per_second);
        format!("{left} at {rate}/s, which takes about {}", format::age(seconds))
    }
}
