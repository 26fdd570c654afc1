//! Integration tests of the coprocessor's public API.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

mod analyze;
mod arbitrary;
mod backfill;
mod captured;
mod checksum;
mod chunk;
mod codec;
mod functions;
mod gbk;
mod hostile;
mod paging;
mod plans;
mod random;
mod recording;
mod replay;
mod rows;
mod stored;
mod tidb;
mod unsupported;
mod values;
