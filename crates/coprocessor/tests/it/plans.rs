//! Runs the golden scripts in `tests/golden/plans`. Each script states the property it tests, then
//! lists rows, plans over those rows, and the expected output.
//!
//! Regenerate the output with `UPDATE_GOLDENFILES=1 cargo test -p coprocessor --test it plans::`,
//! and review every change. All scripts use this table:
//!
//! ```text
//! t (id BIGINT PRIMARY KEY, a INT, b VARCHAR(32), c DOUBLE, u BIGINT UNSIGNED, d TINYINT DEFAULT 7,
//!    KEY ia (a), UNIQUE KEY ub (b))
//! ```
//!
//! | Command | Meaning |
//! |---|---|
//! | `> row 1 a=5 b=x` | inserts a row; omitted columns are treated as added after the row was written |
//! | `> t id a` | scans these columns of the table |
//! | `> ia a id`, `> ub desc b` | scans an index, in reverse with `desc` |
//! | `> t id in 3 5..9` | scans only these key ranges |
//! | `... \| where LTInt(a, 3)` | selection; functions are named by their signature |
//! | `... \| project PlusInt(a, 1), b` | projection; the output columns are `$0`, `$1` |
//! | `... \| group Count(1), Sum(a) by b` | hash aggregation; use `stream` for stream aggregation |
//! | `... \| top 3 by b desc, id`, `... \| limit 3` | TopN and limit |
//! | `... \| output 1 0` | the output offsets; defaults to all columns |
//! | `> reads t id in 3` | runs the plan and also prints its storage accesses |
//! | `> captured 1219…` | runs a hex-encoded TinySQL plan over the whole table or index |

mod language;
mod store;

use std::error::Error as StdError;
use std::fmt::Write as _;

use coprocessor::{Error, Unlimited, codec::datum::Datum};
use goldenscript::Runner;
use prost::Message;
use proto::tipb::{DagRequest, SelectResponse};
use types::KeyRange;

use store::Store;

type Fallible<T> = Result<T, Box<dyn StdError>>;

#[test]
fn scripts() {
    let dir = std::fs::read_dir("tests/golden/plans").unwrap();
    let mut scripts: Vec<_> = dir.map(|entry| entry.unwrap().path()).collect();
    scripts.sort();
    assert!(scripts.len() >= 15, "found only {} scripts", scripts.len());
    for script in scripts {
        // Print the script name, so that it precedes any diff in the output.
        println!("{}", script.display());
        goldenscript::run(&mut Script::default(), &script).unwrap();
    }
}

#[derive(Default)]
struct Script {
    store: Store,
}

impl Runner for Script {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &Self::Command, _: &goldenscript::Context) -> Fallible<String> {
        let (word, rest) =
            line.name.split_once(' ').ok_or("command must have at least two words")?;

        let output = match word {
            "row" => {
                self.store.add(rest)?;
                return Ok(String::new());
            }
            "reads" => {
                let (plan, ranges) = language::plan(rest)?;
                let output = self.run_plan(&plan, &ranges)?;
                format!("{output}  ({})\n", self.store.take_trace())
            }
            "captured" => {
                let plan = DagRequest::decode(&language::hex(rest)?[..])?;
                self.run_plan(&plan, &[store::all_of(&plan)])?
            }
            _ => {
                let (plan, ranges) = language::plan(&line.name)?;
                self.run_plan(&plan, &ranges)?
            }
        };
        Ok(format!("{}\n{output}", line.name))
    }
}

impl Script {
    /// Runs a plan and formats its response.
    fn run_plan(&mut self, plan: &DagRequest, ranges: &[KeyRange]) -> Fallible<String> {
        self.store.take_trace();
        let encoded = plan.encode_to_vec();
        let response =
            match coprocessor::select(encoded.into(), ranges, &mut self.store, &mut Unlimited) {
                Ok(response) => SelectResponse::decode(&response[..])?,
                Err(
                    error @ (Error::Invalid(_) | Error::Unsupported(_) | Error::Corrupt { .. }),
                ) => {
                    return Ok(format!("  rejected: {error}\n"));
                }
                Err(error) => return Err(error.into()),
            };

        let mut output = String::new();
        for chunk in &response.chunks {
            let mut rest = chunk.rows_data();
            while !rest.is_empty() {
                let row =
                    plan.output_offsets.iter().map(|_| Datum::read(&mut rest).map(format_datum));
                writeln!(output, "  {}", row.collect::<Result<Vec<_>, _>>()?.join(" "))?;
            }
        }

        if let Some(error) = &response.error {
            writeln!(output, "  error {}: {}", error.code(), error.msg())?;
        }
        for warning in &response.warnings {
            writeln!(output, "  warning {}: {}", warning.code(), warning.msg())?;
        }
        if response.warnings.len() as i64 != response.warning_count() {
            writeln!(output, "  {} warnings in total", response.warning_count())?;
        }
        Ok(if output.is_empty() { "  no rows\n".into() } else { output })
    }
}

fn format_datum(datum: Datum<'_>) -> String {
    match datum {
        Datum::Null => "NULL".into(),
        Datum::Int(value) => value.to_string(),
        Datum::Uint(value) => format!("{value}u"),
        Datum::Real(value) => format!("{value:?}"),
        Datum::Bytes(value) => format!("'{}'", String::from_utf8_lossy(&value)),
        other => format!("{other:?}"),
    }
}
