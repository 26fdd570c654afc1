//! Parses golden script commands into plans.

use coprocessor::codec::{datum::Datum, key};
use proto::tipb::{
    Aggregation, ByItem, DagRequest, ExecType, Executor, Expr, ExprType, IndexScan, Limit,
    Projection, ScalarFuncSig, Selection, TableScan, TopN,
};
use types::KeyRange;

use super::Fallible;
use super::store::{self, INDEX_A, INDEX_B, TABLE};

/// Parses a command into a plan and the key ranges to scan.
pub(crate) fn plan(line: &str) -> Fallible<(DagRequest, Vec<KeyRange>)> {
    let mut stages = line.split('|').map(str::trim);
    let (scan, ranges, mut columns) = scan(stages.next().ok_or("empty command")?)?;
    // Use the flags of a SELECT, in which truncation is a warning.
    let mut plan = DagRequest { executors: vec![scan], flags: Some(226), ..DagRequest::default() };
    let mut offsets = None;
    for stage in stages {
        let (word, rest) = stage.split_once(' ').unwrap_or((stage, ""));
        if word == "output" {
            offsets = Some(rest.split_whitespace().map(str::parse).collect::<Result<_, _>>()?);
        } else {
            plan.executors.push(executor(word, rest, &mut columns)?);
        }
    }
    plan.output_offsets = offsets.unwrap_or_else(|| (0..columns.len() as u32).collect());
    Ok((plan, ranges))
}

fn scan(stage: &str) -> Fallible<(Executor, Vec<KeyRange>, Vec<String>)> {
    let (scan, ranges) = stage.split_once(" in ").unwrap_or((stage, ""));
    let mut words = scan.split_whitespace().peekable();
    let name = words.next().unwrap_or_default();
    let desc = Some(words.next_if_eq(&"desc").is_some());
    let names: Vec<String> = words.map(str::to_owned).collect();
    let columns = names.iter().map(|name| store::column(name)).collect::<Fallible<Vec<_>>>()?;

    let index_id = match name {
        "t" => None,
        "ia" => Some(INDEX_A),
        "ub" => Some(INDEX_B),
        _ => return Err(format!("unknown table or index {name}").into()),
    };
    let table_id = Some(TABLE);
    let executor = match index_id {
        None => Executor {
            tp: Some(ExecType::TypeTableScan.into()),
            tbl_scan: Some(TableScan { table_id, columns, desc, ..TableScan::default() }),
            ..Executor::default()
        },
        Some(_) => Executor {
            tp: Some(ExecType::TypeIndexScan.into()),
            idx_scan: Some(IndexScan {
                table_id,
                index_id,
                columns,
                desc,
                unique: Some(name == "ub"),
                ..IndexScan::default()
            }),
            ..Executor::default()
        },
    };

    let key_of = |value: &str| -> Fallible<Vec<u8>> {
        let datum = match value {
            "NULL" => Datum::Null,
            text if name == "ub" => Datum::Bytes(text.as_bytes().into()),
            int => Datum::Int(int.parse()?),
        };
        Ok(match (index_id, &datum) {
            (None, Datum::Int(handle)) => key::record_key(TABLE, *handle),
            _ => key::index_key(TABLE, index_id.unwrap_or(0), &[datum], None),
        })
    };
    let range = |range: &str| -> Fallible<KeyRange> {
        Ok(match range.split_once("..") {
            Some((start, end)) => KeyRange::new(key_of(start)?, key_of(end)?),
            None => {
                let start = key_of(range)?;
                let end = types::key::prefix_end(&start);
                KeyRange::new(start, end)
            }
        })
    };

    let mut ranges = ranges.split_whitespace().map(range).collect::<Fallible<Vec<_>>>()?;
    if ranges.is_empty() {
        let plan = DagRequest { executors: vec![executor.clone()], ..DagRequest::default() };
        ranges.push(store::all_of(&plan));
    }
    Ok((executor, ranges, names))
}

/// Parses an executor after the scan. `columns` holds the input column names, and is updated to the
/// output column names.
fn executor(word: &str, rest: &str, columns: &mut Vec<String>) -> Fallible<Executor> {
    let numbered = |count: usize| (0..count).map(|nth| format!("${nth}")).collect();
    let mut executor = Executor::default();

    let tp = match word {
        "where" => {
            executor.selection = Some(Selection { conditions: expressions(rest, columns)? });
            ExecType::TypeSelection
        }
        "project" => {
            let exprs = expressions(rest, columns)?;
            *columns = numbered(exprs.len());
            executor.projection = Some(Projection { exprs });
            ExecType::TypeProjection
        }
        "group" | "stream" => {
            let (functions, groups) = rest.split_once("by ").unwrap_or((rest, ""));
            let agg_func = expressions(functions, columns)?;
            let group_by = expressions(groups, columns)?;
            let is_avg = |expr: &&Expr| expr.tp() == ExprType::Avg;
            let averages = agg_func.iter().filter(is_avg).count();
            *columns = numbered(agg_func.len() + averages + group_by.len());
            executor.aggregation = Some(Aggregation { group_by, agg_func, streamed: None });
            if word == "group" { ExecType::TypeAggregation } else { ExecType::TypeStreamAgg }
        }
        "top" => {
            let (limit, mut order) = rest.split_once(" by ").ok_or("expected `top N by ...`")?;
            let mut order_by = Vec::new();
            while !order.is_empty() {
                let expr = Some(expression(&mut order, columns)?);
                let rest = order.strip_prefix(" desc");
                order_by.push(ByItem { expr, desc: Some(rest.is_some()) });
                order = rest.unwrap_or(order).trim_start_matches([',', ' ']);
            }
            executor.top_n =
                Some(TopN { order_by, limit: Some(limit.parse()?), ..TopN::default() });
            ExecType::TypeTopN
        }
        "limit" => {
            executor.limit = Some(Limit { limit: Some(rest.parse()?), ..Limit::default() });
            ExecType::TypeLimit
        }
        _ => return Err(format!("unknown executor {word}").into()),
    };

    executor.tp = Some(tp.into());
    Ok(executor)
}

/// Parses a comma-separated list of expressions.
fn expressions(text: &str, columns: &[String]) -> Fallible<Vec<Expr>> {
    let mut rest = text.trim();
    let mut expressions = Vec::new();
    while !rest.is_empty() {
        expressions.push(expression(&mut rest, columns)?);
        rest = rest.strip_prefix(',').unwrap_or(rest).trim_start();
    }
    Ok(expressions)
}

/// Parses one expression and advances `rest` past it. An expression is a column, a constant or
/// `Signature(operand, operand)`.
fn expression(rest: &mut &str, columns: &[String]) -> Fallible<Expr> {
    let len = if let Some(text) = rest.strip_prefix('\'') {
        text.find('\'').ok_or("unterminated string literal")? + 2
    } else {
        rest.find([',', '(', ')', ' ']).unwrap_or(rest.len())
    };
    let (word, remainder) = rest.split_at(len);
    *rest = remainder;

    if let Some(inside) = rest.strip_prefix('(') {
        *rest = inside;
        let mut children = Vec::new();
        while !rest.starts_with(')') {
            children.push(expression(rest, columns)?);
            *rest = rest.strip_prefix(',').unwrap_or(rest).trim_start();
            if rest.is_empty() {
                return Err(format!("missing closing parenthesis in call to {word}").into());
            }
        }
        *rest = &rest[1..];

        let (tp, sig) = match ExprType::from_str_name(word) {
            Some(aggregate) => (aggregate, None),
            None => {
                let signature = ScalarFuncSig::from_str_name(word);
                let signature = signature.ok_or_else(|| format!("unknown function {word}"))?;
                (ExprType::ScalarFunc, Some(signature.into()))
            }
        };
        return Ok(Expr { tp: Some(tp.into()), sig, children, ..Expr::default() });
    }

    let (tp, val) = if let Some(at) = columns.iter().position(|column| column == word) {
        (ExprType::ColumnRef, ordered(at as i64).to_vec())
    } else if word == "NULL" {
        (ExprType::Null, Vec::new())
    } else if let Some(text) = word.strip_prefix('\'') {
        (ExprType::String, text.trim_end_matches('\'').into())
    } else if let Some(uint) = word.strip_suffix('u') {
        (ExprType::Uint64, uint.parse::<u64>()?.to_be_bytes().to_vec())
    } else if let Ok(int) = word.parse() {
        (ExprType::Int64, ordered(int).to_vec())
    } else {
        let mut datum = Vec::new();
        let real =
            word.parse().map_err(|_| format!("unknown column or invalid constant {word}"))?;
        Datum::Real(real).write_key(&mut datum);
        (ExprType::Float64, datum[1..].to_vec())
    };
    Ok(Expr { tp: Some(tp.into()), val: Some(val.into()), ..Expr::default() })
}

/// Returns the memcomparable encoding of a signed integer.
fn ordered(int: i64) -> [u8; 8] {
    (int ^ i64::MIN).to_be_bytes()
}

pub(crate) fn hex(text: &str) -> Fallible<Vec<u8>> {
    let byte =
        |at| Ok(u8::from_str_radix(text.get(at..at + 2).ok_or("odd number of hex digits")?, 16)?);
    (0..text.len()).step_by(2).map(byte).collect()
}
