//! Runs the cases in `tests/golden/functions`, each as a DAG request over a table with one row.
//!
//! A case is one line. `UPDATE_GOLDENFILES=1` fills in the part after `=>`.
//!
//! ```text
//! PlusInt(int 1, const uint 2) as uint => 3
//! EQString(text 'a', text NULL) as int/utf8mb4_general_ci => NULL
//! IfInt(int 1, int 2, DivideReal(real 1, real 0)) flags=insert => 2
//! CastIntAsTime(int 20240229) as datetime(3) tz=+08:00 => 2024-02-29 00:00:00.000
//! ```
//!
//! An operand is a call, or a type and a value. It is a column unless `const` precedes it.
//!
//! | Type | Value |
//! |---|---|
//! | `int`, `uint`, `tinyint`, `year`, `bit(width)`, `enum('a','b')`, `set('a','b')` | `-1` |
//! | `real`, `float`, `decimal`, each with an optional `(flen,decimal)` | `1.5`, `1e-3` |
//! | `text` (`utf8mb4_bin`), `char`, `blob` and `binary` (binary), with `(flen)` | `'a\'\n\xff'` |
//! | `date`, `datetime(fsp)`, `timestamp(fsp)` | `'2024-02-29 12:30:00.5'`, UTC if `timestamp` |
//! | `time(fsp)` | `'-838:59:59'` |
//! | `json` | `'{"a": 1}'`, or the stored form as `x'0401'` |
//! | `vector` | `'[1,2.5]'` |
//!
//! Any value can be `NULL`, and a string can be `x'ff00'`. An omitted scale or `fsp` follows the
//! value. A type takes modifiers: a collation such as `text/utf8mb4_general_ci`, or the flags
//! `/unsigned`, `/binary_flag`, `/zerofill`, `/not_null`, `/boolean`, `/parse_to_json` and
//! `/enum_as_int`. After a call, `as <type>` declares its result and `union` sets `InUnionMetadata`.
//!
//! | Option | Meaning |
//! |---|---|
//! | `flags=` | `select` (default), `insert` or `update` (strict), `ignore`, or a number |
//! | `mode=` | The bits of `sql_mode`, which TiDB does not send |
//! | `tz=` | A name such as `Europe/Berlin`, or an offset such as `+08:00` |
//! | `div=` | `div_precision_increment` |
//! | `packet=` | `max_allowed_packet` |
//!
//! The wall clock reads 2024-02-29 12:34:56.789012 UTC, and the random seed is fixed.

mod case;
mod extremes;
mod json_cost;
mod literal;
mod request;
mod string_cost;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use coprocessor::Error;
use proto::tipb::{Chunk, ScalarFuncSig};

use case::{Call, Case, Operand};

macro_rules! families {
    ($($family:ident)*) => {
        const FAMILIES: &[&str] = &[$(stringify!($family)),*];

        $(#[test]
        fn $family() {
            check_family(stringify!($family));
        })*
    };
}

families!(operators cast math string time json);

#[test]
fn every_signature_has_cases_with_and_without_null() {
    let mut covered = BTreeSet::new();
    for Case { call, .. } in all_cases() {
        let is_null = |operand: &Operand| matches!(operand, Operand::Leaf { value: None, .. });
        let has_null = call.operands.iter().any(is_null);
        covered.insert((call.signature, has_null));
        // A function without operands cannot have a NULL operand.
        covered.insert((call.signature, has_null || call.operands.is_empty()));
    }

    let mut missing = String::new();
    for signature in supported_signatures() {
        for (has_null, kind) in [(true, "with"), (false, "without")] {
            if !covered.contains(&(signature, has_null)) {
                let name = signature.as_str_name();
                writeln!(missing, "{name} has no case {kind} a NULL operand").unwrap();
            }
        }
    }
    assert!(missing.is_empty(), "{missing}");
}

/// Cases that differ only in their columns share a plan, so they can be the rows of one table.
#[test]
fn rows_of_a_batch_do_not_affect_each_other() {
    let run = |request: &Vec<u8>, rows: &[Vec<u8>]| {
        let response = request::send(request.clone(), rows, 16 << 20).ok()?;
        let data: Vec<u8> = response.chunks.iter().flat_map(Chunk::rows_data).copied().collect();
        response.error.is_none().then(|| (data, response.warning_count()))
    };

    // Run each case alone, and concatenate the results of the cases that share a request.
    let mut tables = BTreeMap::<_, (Vec<_>, Vec<u8>, i64)>::new();
    for case in all_cases().iter().filter(|case| !is_random(&case.call)) {
        let (request, row) = request::encode(case);
        if let Some((data, warnings)) = run(&request, std::slice::from_ref(&row)) {
            let table = tables.entry((case.call.signature, request)).or_default();
            table.0.push(row);
            table.1.extend(data);
            table.2 += warnings;
        }
    }
    tables.retain(|_, (rows, ..)| rows.len() > 1);
    assert!(!tables.is_empty());

    for ((signature, request), (rows, data, warnings)) in tables {
        assert!(run(&request, &rows) == Some((data, warnings)), "{signature:?} differs in a batch");
    }
}

/// A SELECT must find the rows that an UPDATE or a DELETE with the same filter changes.
#[test]
fn reads_and_non_strict_writes_compute_the_same_values() {
    const SELECT: u64 = 482;
    const NON_STRICT_DELETE: u64 = 466;

    for mut case in all_cases() {
        let [read, write] = [SELECT, NON_STRICT_DELETE].map(|flags| {
            case.options.flags = Some(flags);
            let (request, row) = request::encode(&case);
            request::send(request, &[row], 16 << 20).ok().map(|response| response.chunks)
        });

        assert!(read == write, "{case:?}");
    }
}

fn is_random(call: &Call) -> bool {
    ["Rand", "UUID"].iter().any(|prefix| call.signature.as_str_name().starts_with(prefix))
        || call
            .operands
            .iter()
            .any(|operand| matches!(operand, Operand::Call(call) if is_random(call)))
}

fn check_family(family: &str) {
    let mut updated = String::new();
    let mut differences = String::new();
    for line in read_family(family).lines() {
        let Some((case, input, expected)) = parse_line(line) else {
            writeln!(updated, "{line}").unwrap();
            continue;
        };
        let actual = request::outcome(&case);
        writeln!(updated, "{input} => {actual}").unwrap();
        if actual != expected {
            writeln!(differences, "{input}\n  expected {expected}\n    actual {actual}").unwrap();
        }
    }

    if std::env::var("UPDATE_GOLDENFILES").as_deref() != Ok("1") {
        assert!(differences.is_empty(), "{differences}");
    } else if !differences.is_empty() {
        // Other tests read the file meanwhile, so replace it atomically.
        let temporary = path(family) + ".new";
        std::fs::write(&temporary, updated).unwrap();
        std::fs::rename(temporary, path(family)).unwrap();
    }
}

fn path(family: &str) -> String {
    format!("tests/golden/functions/{family}.txt")
}

fn read_family(family: &str) -> String {
    std::fs::read_to_string(path(family)).unwrap()
}

/// Returns the case on a line, its text, and its recorded outcome.
fn parse_line(line: &str) -> Option<(Case, &str, &str)> {
    if line.is_empty() || line.starts_with('#') {
        return None;
    }
    let (case, rest) = Case::parse(line).unwrap_or_else(|error| panic!("{error} in: {line}"));
    let input = line[..line.len() - rest.len()].trim_end();
    Some((case, input, rest.trim_start_matches("=>").trim()))
}

fn all_cases() -> Vec<Case> {
    let text: String = FAMILIES.iter().map(|family| read_family(family) + "\n").collect();
    text.lines().filter_map(parse_line).map(|(case, ..)| case).collect()
}

/// Returns the signatures that the coprocessor does not reject by name.
fn supported_signatures() -> Vec<ScalarFuncSig> {
    let is_supported = |&signature: &ScalarFuncSig| {
        let call = Call { signature, operands: Vec::new(), result: None, is_in_union: false };
        let result = request::run(&Case::of(call), 1, usize::MAX);
        !matches!(result, Err(Error::Unsupported(_)))
    };
    (0..10_000).filter_map(|code| ScalarFuncSig::try_from(code).ok()).filter(is_supported).collect()
}
