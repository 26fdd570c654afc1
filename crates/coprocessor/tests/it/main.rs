//! Integration tests of the coprocessor's public API.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

mod analyze;
mod arbitrary;
mod blacklist;
mod captured;
mod checksum;
mod codec;
mod hostile;
mod oracle;
mod plans;
mod random;
mod rows;
mod stored;
mod values;
