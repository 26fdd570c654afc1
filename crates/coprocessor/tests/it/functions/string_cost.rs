//! String functions stay within the memory quota, and notice the deadline.

use coprocessor::codec::key;
use coprocessor::{Budget, Error, Result};
use prost::Message;
use proto::tipb::SelectResponse;
use sql_oracle::table::all_records;

use super::case::Case;
use super::request;
use crate::stored::Pairs;

const MIB: usize = 1 << 20;

/// A deadline that passes after the given number of checks.
struct Deadline(usize);

impl Budget for Deadline {
    fn check(&mut self, _: usize) -> Result<()> {
        self.0 = self.0.checked_sub(1).ok_or_else(|| Error::Aborted("deadline".into()))?;
        Ok(())
    }
}

fn case(line: &str) -> Case {
    Case::parse(line).unwrap().0
}

fn exceeds_quota(line: &str, rows: usize, quota_bytes: usize) -> bool {
    is_aborted(request::run(&case(line), rows, quota_bytes))
}

fn exceeds_checks(line: &str, rows: usize, checks: usize) -> bool {
    let (request, row) = request::encode(&case(line));
    let mut source = Pairs::default();
    source.all.extend((0..rows as i64).map(|handle| (key::record_key(1, handle), row.clone())));
    let ranges = [all_records(1)];
    let response = coprocessor::select(request.into(), &ranges, &mut source, &mut Deadline(checks));
    is_aborted(response.map(|response| SelectResponse::decode(&response[..]).unwrap()))
}

fn is_aborted(result: Result<SelectResponse>) -> bool {
    match result {
        Ok(response) => assert_eq!((response.error, response.warnings), (None, vec![])),
        Err(Error::Aborted(_)) => return true,
        Err(error) => panic!("{error}"),
    }
    false
}

#[test]
fn inflated_results_count_against_the_quota() {
    for call in [
        "Space(int 3000000)",
        "Concat(Space(int 700000), Space(int 700000))",
        "ConcatWS(Space(int 700000), text 'a', text 'b', text 'c', text 'd', text 'e')",
        "Replace(Space(int 3000), text ' ', Space(int 1000))",
        "RegexpReplaceSig(Space(int 3000), text ' ', Space(int 1000))",
        "HexStrArg(Space(int 900000))",
    ] {
        let length = format!("Length({call})");
        assert!(exceeds_quota(&length, 1, 2 * MIB), "{call}");
        assert!(!exceeds_quota(&length, 1, 16 * MIB), "{call}");
    }
    assert!(exceeds_quota("Length(Space(int 100000))", 1000, 2 * MIB));
}

/// The results would take a terabyte, so allocating one would fail.
#[test]
fn replacements_check_the_quota_before_they_allocate() {
    for function in ["Replace", "RegexpReplaceSig"] {
        let operands = "Space(int 1000000), text ' ', Space(int 1000000)";
        let line = format!("{function}({operands}) packet={}", u64::MAX);
        assert!(exceeds_quota(&line, 1, 8 * MIB), "{function}");
    }
}

#[test]
fn like_does_not_backtrack_exponentially() {
    let pattern = "%_ ".repeat(200) + "%x%";
    let line = format!("LikeSig(Space(int 5000), text '{pattern}', int 92)");
    assert!(!exceeds_checks(&line, 1, 20));
}

#[test]
fn quadratic_matching_notices_the_deadline() {
    let like = |wildcard| {
        let pattern = format!("Concat(text '%', Space(int 2000), text '{wildcard}x%')");
        format!("LikeSig(Space(int 100000), {pattern}, int 92)")
    };
    assert!(exceeds_checks(&like("_"), 1, 20));
    // A pattern without `_` takes linear time.
    assert!(!exceeds_checks(&like(""), 1, 20));
    // Each search reads the whole remaining text before it settles for one character.
    let replace = |len| format!("RegexpReplaceSig(Space(int {len}), text '.*x| ', text '')");
    assert!(exceeds_checks(&replace(100_000), 1, 20));
    assert!(!exceeds_checks(&replace(100), 1, 20));
}

/// Each compilation of this pattern reserves enough memory to cause a check.
#[test]
fn a_constant_pattern_is_compiled_once() {
    assert!(!exceeds_checks(r"RegexpLikeSig(text 'a', const text '\pL{3}')", 500, 30));
}

#[test]
fn compiled_patterns_count_against_the_quota_together() {
    let one = r"RegexpLikeSig(text 'a', const text '\pL{3}')";
    assert!(exceeds_quota(one, 1, MIB));
    assert!(!exceeds_quota(one, 1, 4 * MIB));
    let many = format!("FieldInt({})", [one; 8].join(", "));
    assert!(exceeds_quota(&many, 1, 4 * MIB));
}

#[test]
fn oversized_patterns_and_searches_are_rejected() {
    let outcome = |operands: &str| request::outcome(&case(&format!("RegexpLikeSig({operands})")));
    for (pattern, cause) in [
        (r"text '\pL{1000}'".into(), "expression too large"),
        (format!("text '{}'", r"\p{Ogham}".repeat(129)), "expression too large"),
        ("Space(int 70000)".into(), "expression too large"),
        (format!("text '{}{}'", "(".repeat(5000), ")".repeat(5000)), "nests too deeply"),
    ] {
        let outcome = outcome(&format!("text 'a', {pattern}"));
        assert!(outcome.starts_with("error 1139") && outcome.contains(cause), "{outcome}");
    }
    assert_eq!(
        outcome("Space(int 2000000), text 'a{1000}'"),
        "rejected: matching 2000000 bytes with a regular expression of 1000 items is not supported"
    );
}
