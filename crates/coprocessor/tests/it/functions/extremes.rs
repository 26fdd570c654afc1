//! Calls every signature with boundary and random operands. No call may panic or return more than
//! its memory quota.
//!
//! The golden cases supply the operand types and plausible values, such as a valid JSON path or
//! date unit. Each trial replaces some of the values.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use fastrand::Rng;
use mysql_types::FieldType as SqlType;
use prost::Message;
use proto::tipb::FieldType;

use super::case::{Call, Operand, STATEMENTS};
use super::{all_cases, literal, request};

const QUOTA_BYTES: usize = 2 << 20;
/// The trials for each signature. `TRIALS` in the environment overrides this.
const TRIALS: u64 = 100;

const INTS: &str = "0 1 -1 2 6 7 12 31 36 37 63 64 65 100 255 256 -256 9999 10000 65536 3652424 \
    8385959 16777216 99991231 2147483647 -2147483648 4294967296 32536771199 99991231235959 \
    9223372036854775807 -9223372036854775807 -9223372036854775808 9223372036854775808 \
    18446744073709551615";
const FRACTIONS: &str = "0.5 -0.5 -0.0 0.9999995 59.9999999 99991231235959.9999999 \
    0.000000000000000000000000000001 99999999999999999999999999999999999.999999999999999999999999999999 \
    -99999999999999999999999999999999999999999999999999999999999999999";
const FLOATS: &str = "1e15 1e19 -1e19 1e81 3e38 1.7976931348623157e308 -1.7976931348623157e308 \
    5e-324 1e-100";
const TIMES: &str = "0000-00-00|0000-01-01|0001-01-01|2024-00-15|2024-02-00|2023-02-31|2024-02-29|\
    1970-01-01 00:00:00|2038-01-19 03:14:07.999999|2024-03-31 02:30:00|2024-10-27 02:30:00|\
    9999-12-31 23:59:59.999999|9999-12-31";
const DURATIONS: &str = "0:00:00 838:59:59 -838:59:59 -0:00:00.000001 23:59:59.999999 24:00:00";
const DOCUMENTS: &str = r#"null|true|0|-1|18446744073709551615|1e308|""|"a"|"2024-02-29"|"1e999"|[]|{}|[[[]]]|[1,"a",null]|{"a":{"a":[1,{"b":2}]},"":0}"#;
const VECTORS: &str = "[] [0] [0,0] [1,2] [3e38,-3e38] [1e-45,1e-45] [1,2,3]";
const STRINGS: &str = r"| |a|é|中文|😀|ß|İ|%|_|\|%%%a|$|$[0]|$**.a|$[last-9]|$[1 to 0]|$.|(|(a*)*|\1|.|-|+|:|%Y%j%U%f%|1 1:1:1.1|--1|1e";

#[test]
fn no_signature_panics_or_exceeds_its_quota() {
    let trials = std::env::var("TRIALS").map_or(TRIALS, |trials| trials.parse().unwrap());
    let mut by_signature = BTreeMap::<_, Vec<_>>::new();
    for case in all_cases() {
        by_signature.entry(case.call.signature).or_default().push(case);
    }

    let mut failures = Vec::new();
    for (signature, cases) in by_signature {
        let rng = &mut Rng::with_seed(signature as u64);
        let failure = (0..trials).find_map(|_| {
            let mut case = rng.choice(&cases).unwrap().clone();
            let replaced = mutate(&mut case.call, rng);
            case.options.flags = Some(rng.choice(STATEMENTS).unwrap().1);
            if rng.u8(..4) == 0 {
                case.options.time_zone_name = None;
                case.options.time_zone_offset = Some(rng.i64(-12..=14) * 3600);
            }

            let why = match catch_unwind(AssertUnwindSafe(|| request::run(&case, 2, QUOTA_BYTES))) {
                Err(_) => "panics",
                Ok(Ok(response)) if response.encoded_len() > QUOTA_BYTES => "exceeds its quota",
                Ok(_) => return None,
            };
            Some(format!("{} {why} with {replaced:?}", signature.as_str_name()))
        });
        failures.extend(failure);
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Replaces some operands of a call. Returns the new values, with `_` for those that it kept.
fn mutate(call: &mut Call, rng: &mut Rng) -> Vec<String> {
    let is_only = call.operands.len() == 1;
    let mutate_operand = |operand: &mut Operand| match operand {
        Operand::Call(call) => format!("{:?}", mutate(call, rng)),
        Operand::Leaf { field_type, value, is_constant } => {
            *is_constant ^= rng.u8(..4) == 0;
            if !is_only && rng.u8(..3) == 0 {
                return "_".into();
            } else if rng.u8(..20) == 0 {
                *value = None;
                return "NULL".into();
            }

            let sql_type = literal::sql_type(field_type);
            if sql_type.is_integer() && rng.u8(..4) == 0 {
                field_type.flag = Some(field_type.flag() ^ mysql_types::FieldFlags::UNSIGNED.0);
            } else if sql_type == SqlType::Decimal {
                field_type.flen = None;
                field_type.decimal = None;
            }

            // Draw again if the type cannot hold the value.
            loop {
                let text = draw(field_type, value.as_deref(), rng);
                if let Ok(datum) = literal::parse(field_type, &text) {
                    *value = Some(datum);
                    return literal::escape(&text);
                }
            }
        }
    };

    call.operands.iter_mut().map(mutate_operand).collect()
}

/// Returns the text of a value for an operand whose datum is `old`.
fn draw(field_type: &FieldType, old: Option<&[u8]>, rng: &mut Rng) -> Vec<u8> {
    let sql_type = literal::sql_type(field_type);
    let pools: &[(&str, char)] = match sql_type {
        SqlType::Decimal => &[(INTS, ' '), (FRACTIONS, ' ')],
        SqlType::Double => &[(INTS, ' '), (FRACTIONS, ' '), (FLOATS, ' ')],
        SqlType::Duration => &[(DURATIONS, ' ')],
        SqlType::Json => &[(DOCUMENTS, '|')],
        SqlType::Vector => &[(VECTORS, ' ')],
        _ if sql_type.time_kind().is_some() => &[(TIMES, '|')],
        _ if sql_type.is_string() => return draw_string(old, rng),
        _ if rng.u8(..4) == 0 => return (rng.i64(..) >> rng.u32(..64)).to_string().into(),
        _ => &[(INTS, ' ')],
    };
    pick(pools, rng)
}

fn draw_string(old: Option<&[u8]>, rng: &mut Rng) -> Vec<u8> {
    let numbers = [(INTS, ' '), (FRACTIONS, ' '), (FLOATS, ' ')];
    let others = [(TIMES, '|'), (DURATIONS, ' '), (DOCUMENTS, '|'), (STRINGS, '|')];
    let piece = |rng: &mut Rng| match rng.u8(..8) {
        0 => (0..rng.usize(..4)).map(|_| rng.u8(..)).collect(),
        1 | 2 => pick(&numbers, rng),
        3 | 4 => pick(&others, rng),
        _ => pick(&[(STRINGS, '|')], rng),
    };

    match (rng.u8(..8), old) {
        (0, _) => piece(rng).repeat(300),
        (1, _) => [piece(rng), piece(rng), piece(rng)].concat(),
        (2..5, Some(mut old)) => {
            let old = coprocessor::codec::datum::Datum::read(&mut old);
            let Ok(coprocessor::codec::datum::Datum::Bytes(old)) = old else { return piece(rng) };
            let start = rng.usize(..=old.len());
            let end = rng.usize(start..=old.len());
            [&old[..start], &piece(rng), &old[end..]].concat()
        }
        _ => piece(rng),
    }
}

fn pick(pools: &[(&str, char)], rng: &mut Rng) -> Vec<u8> {
    let (pool, separator) = *rng.choice(pools).unwrap();
    rng.choice(pool.split(separator).collect::<Vec<_>>()).unwrap().into()
}
