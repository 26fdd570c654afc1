//! JSON functions stop at the request's deadline and memory quota, even within one row.

use coprocessor::codec::key;
use coprocessor::{Budget, Error, Result};
use sql_oracle::table::all_records;

use super::case::Case;
use super::request;
use crate::stored::Pairs;

const MIB: usize = 1 << 20;

/// A budget whose deadline passes after a number of checks.
struct Limits {
    checks_max: usize,
    bytes_max: usize,
    checks: usize,
    peak_bytes: usize,
}

impl Budget for Limits {
    fn check(&mut self, bytes: usize) -> Result<()> {
        self.checks += 1;
        self.peak_bytes = self.peak_bytes.max(bytes);
        if self.checks > self.checks_max {
            return Err(Error::Aborted("deadline".into()));
        }
        if bytes > self.bytes_max { Err(Error::Aborted("quota".into())) } else { Ok(()) }
    }
}

/// Runs a case over equal rows. Returns the reason for an abort, and the budget.
fn run(line: &str, rows: i64, checks_max: usize, bytes_max: usize) -> (Option<String>, Limits) {
    let (request, row) = request::encode(&Case::parse(line).unwrap().0);
    let mut source = Pairs::default();
    source.all.extend((0..rows).map(|handle| (key::record_key(1, handle), row.clone())));
    let mut limits = Limits { checks_max, bytes_max, checks: 0, peak_bytes: 0 };
    match coprocessor::select(request.into(), &[all_records(1)], &mut source, &mut limits) {
        Ok(_) => (None, limits),
        Err(Error::Aborted(reason)) => (Some(reason), limits),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn slow_calls_stop_at_the_deadline() {
    let list = format!("json '{:?}'", Vec::from_iter(0..5000));
    for line in [
        format!("JsonContainsSig({list}, {list})"),
        format!("JsonExtractSig({list}, text '$**{}.a')", "[0]".repeat(5000)),
        format!("JsonSetSig({list}{})", ", const text '$[0]', const json '1'".repeat(1000)),
    ] {
        assert_eq!(run(&line, 1, 20, usize::MAX).0.as_deref(), Some("deadline"), "{line:.20}");
    }
}

#[test]
fn inflating_calls_stop_at_the_quota() {
    let string = format!("\"{}\"", "x".repeat(100_000));
    let deep = format!("json '{}{string}{}'", "[".repeat(90), "]".repeat(90));
    let tripled = |call, _| format!("JsonExtractSig({call}{})", ", const text '$'".repeat(3));
    for line in [
        format!("JsonLengthSig(JsonExtractSig({deep}, const text '$**[0]'))"),
        format!("JsonLengthSig({})", (0..30).fold("json '1'".into(), tripled)),
        format!("JsonLengthSig(json '1', text '${}')", ".a".repeat(50_000)),
    ] {
        let (reason, limits) = run(&line, 1, usize::MAX, 4 * MIB);
        assert_eq!(reason.as_deref(), Some("quota"), "{line:.40}");
        assert!(limits.peak_bytes < 8 * MIB, "{line:.40}: {} bytes", limits.peak_bytes);
    }
}

#[test]
fn constant_path_is_parsed_once() {
    // The path is so long that each parse checks the budget.
    let checks = |operand: &str| {
        let line = format!("JsonExtractSig(json '1', {operand} '${}')", " ".repeat(25_000));
        run(&line, 100, usize::MAX, usize::MAX).1.checks
    };
    let [constant, column] = ["const text", "text"].map(checks);
    assert!(constant < 20 && column >= 100, "{constant} and {column} checks");
}
