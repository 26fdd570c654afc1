//! Aggregate functions for the oracle.

use proto::tipb::{Aggregation, Expr, ExprType};

use super::{
    Failure,
    eval::{Eval, OUT_OF_RANGE},
    invalid, kind_or_invalid,
    value::{Kind, Value},
};

/// The evaluated arguments of each aggregate function for one row.
pub(super) type Arguments = Vec<Vec<Value>>;

/// Returns the types of an aggregation's output columns.
pub(super) fn kinds(aggregation: &Aggregation) -> Result<Vec<Kind>, Failure> {
    let mut kinds = Vec::new();
    for function in &aggregation.agg_func {
        if function.children.len() != 1 && function.tp() != ExprType::Count {
            return Err(invalid("aggregate function must have exactly one argument"));
        }
        if matches!(function.tp(), ExprType::Count | ExprType::Avg) {
            kinds.push(Kind::Int);
        }
        if function.tp() != ExprType::Count {
            kinds.push(kind_or_invalid(function)?);
        }
    }
    for expr in &aggregation.group_by {
        kinds.push(kind_or_invalid(expr)?);
    }
    Ok(kinds)
}

/// Evaluates the arguments of an aggregate function. For SUM and AVG with a float result type, the
/// argument is converted to a float.
pub(super) fn arguments(
    eval: &mut Eval<'_>,
    function: &Expr,
    row: &[Value],
) -> Result<Vec<Value>, Failure> {
    let is_sum = matches!(function.tp(), ExprType::Sum | ExprType::Avg);
    if is_sum && kind_or_invalid(function)? == Kind::Real {
        return Ok(vec![eval.real(&function.children[0], row)?]);
    }
    eval.values(&function.children, row)
}

/// Computes an aggregate function over the arguments of one group's rows.
pub(super) fn fold(
    function: &Expr,
    rows: &[&[Value]],
    ordered: bool,
) -> Result<Vec<Value>, Failure> {
    let non_null: Vec<_> = rows.iter().filter(|row| !row.contains(&Value::Null)).collect();
    let count = Value::Int(non_null.len() as i128);
    if function.tp() == ExprType::Count {
        return Ok(vec![count]);
    }

    let values = non_null.into_iter().map(|row| &row[0]);
    let found = match function.tp() {
        ExprType::Sum => sum(&values.collect::<Vec<_>>(), ordered)?,
        ExprType::Avg => return Ok(vec![count, sum(&values.collect::<Vec<_>>(), ordered)?]),
        ExprType::Min => values.min_by(|a, b| a.order(b)).cloned().unwrap_or(Value::Null),
        ExprType::Max => values.max_by(|a, b| a.order(b)).cloned().unwrap_or(Value::Null),
        ExprType::First if !ordered && rows.iter().any(|row| row[0] != rows[0][0]) => {
            return Err(Failure::Unspecified("FIRST over unordered rows"));
        }
        ExprType::First => rows[0][0].clone(),
        other => return Err(invalid(format!("unsupported aggregate function {other:?}"))),
    };
    Ok(vec![found])
}

fn sum(values: &[&Value], ordered: bool) -> Result<Value, Failure> {
    let mut sum = Value::Null;
    let mut was_too_large = false;
    for value in values {
        sum = match (sum, value) {
            // An integer sum is signed, even for unsigned input.
            (_, Value::Int(int)) if !Kind::Int.can_hold(*int) => {
                return Err(Failure::Value(OUT_OF_RANGE));
            }
            (Value::Int(sum), Value::Int(int)) => Value::Int(sum + int),
            (Value::Real(sum), Value::Real(real)) => Value::Real(sum + real),
            (_, value) => (*value).clone(),
        };
        was_too_large |= matches!(sum, Value::Int(sum) if !Kind::Int.can_hold(sum));
    }

    match sum {
        Value::Int(sum) if !Kind::Int.can_hold(sum) => Err(Failure::Value(OUT_OF_RANGE)),
        Value::Int(_) if was_too_large => Err(Failure::Unspecified("intermediate sum overflows")),
        Value::Real(sum) if !sum.is_finite() => Err(Failure::Unspecified("float sum is infinite")),
        // If the row order is unspecified, a float sum is deterministic only if every addition is
        // exact.
        Value::Real(_) if !ordered && !values.iter().all(|value| sums_exactly(value)) => {
            Err(Failure::Unspecified("float sum over unordered rows"))
        }
        sum => Ok(sum),
    }
}

/// Returns whether a float has so few significant bits that adding thousands of similar floats
/// causes no rounding.
fn sums_exactly(value: &Value) -> bool {
    matches!(value, Value::Real(real) if (real * 1024.0).fract() == 0.0 && real.abs() < 1e9)
}
