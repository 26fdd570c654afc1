//! Fuzzes SSTs and the manifest that lists them.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| engine::fuzz_sst(input));
