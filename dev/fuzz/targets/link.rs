//! Fuzzes the frames and messages of a Raft link.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| transport::fuzz::link(input));
