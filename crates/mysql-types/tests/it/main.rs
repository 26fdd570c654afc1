//! Tests of the value types through their public API.
//!
//! Golden cases pin TiDB's stored forms and its rules. Seeded property tests cover the rest.
#![allow(clippy::unwrap_used)]

mod corrupt;
mod decimal;
mod decimal_oracle;
mod json;
mod small_types;
mod time;

use proptest::test_runner::{Config, RngSeed};

fn seeded(cases: u32) -> Config {
    Config {
        cases,
        rng_seed: RngSeed::Fixed(0x6d79_7371),
        failure_persistence: None,
        ..Config::default()
    }
}

fn hex(text: &str) -> Vec<u8> {
    let digits: String = text.split_whitespace().collect();
    (0..digits.len())
        .step_by(2)
        .map(|index| u8::from_str_radix(&digits[index..index + 2], 16).unwrap())
        .collect()
}

/// Returns the bytes that `write` appends.
fn written(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut output = Vec::new();
    write(&mut output);
    output
}
