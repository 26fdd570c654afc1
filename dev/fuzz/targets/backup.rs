//! Fuzzes the files of a backup repository.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| backup::fuzz::files(input));
