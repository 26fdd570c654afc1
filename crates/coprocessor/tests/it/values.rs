//! Checks both the coprocessor and the oracle against known MySQL results. Also checks that the
//! oracle detects injected errors.

use proto::tipb::{Expr, ScalarFuncSig as Sig};
use sql_oracle::{
    Expected,
    eval::{DIVISION_BY_ZERO, OUT_OF_RANGE, TRUNCATED},
    expect,
    outcome::{Outcome, ResultSet},
    plan::{
        self, aggregation, call, column, constant, count, infos, int, limit, projection, selection,
        table_scan, top_n,
    },
    table::{Column, Format, Row, Table, all_records},
    value::{Kind, UNSIGNED, Value},
};

use crate::rows::{Meter, outcome, pairs};

/// Builds a table with one row: -1, `u64::MAX`, 0.0, "12ab" and NULL.
fn one_row() -> (Table, Row) {
    let types = [(8, 0), (8, UNSIGNED), (5, 0), (15, 0), (8, 0)];
    let columns = types.iter().zip(1..).map(|(&(tp, flag), id)| Column::new(id, tp, flag));
    let table = Table { id: 1, columns: columns.collect(), handle: None, indexes: Vec::new() };
    let values = [
        Value::Int(-1),
        Value::Int(u64::MAX.into()),
        Value::Real(0.0),
        Value::text("12ab"),
        Value::Null,
    ];
    let values = values.into_iter().map(Some).collect();
    (table, Row { handle: 1, values, format: Format::V2 })
}

fn column_ref(at: usize) -> Expr {
    column(at, one_row().0.columns[at].field_type())
}

/// Evaluates an expression over the row from `one_row`, and asserts that the coprocessor and the
/// oracle agree.
fn evaluate(expr: Expr) -> Outcome {
    let (table, row) = one_row();
    let scan = table_scan(table.id, infos(&table), false);
    let plan = plan::plan(vec![scan, projection(vec![expr])], [0]);
    let ranges = [all_records(table.id)];
    let entries = table.entries(&[row]);
    let found = outcome(&plan, &ranges, &pairs(&entries, &[]), &Meter::new(usize::MAX)).unwrap();
    let expected = expect(&plan, &ranges, &entries, &[]);
    assert!(!expected.is_unspecified(), "{:?}", expected.failure);
    expected.check(&found).unwrap_or_else(|mismatch| panic!("{mismatch}: {plan:?}"));
    found
}

#[test]
fn expression_results_match_mysql() {
    let minus_one = || column_ref(0);
    let largest = || column_ref(1);
    let zero = || column_ref(2);
    let text = || column_ref(3);
    let null = || column_ref(4);
    let real = |real: f64| constant(&Value::Real(real), Kind::Real);
    let int_call = |sig, children| call(sig, Kind::Int, children);
    let yes = Value::Int(1);
    let no = Value::Int(0);

    let cases = [
        // A negative signed integer is less than any unsigned integer.
        (int_call(Sig::LtInt, vec![minus_one(), largest()]), &yes, None),
        (int_call(Sig::EqInt, vec![minus_one(), largest()]), &no, None),
        (int_call(Sig::InInt, vec![minus_one(), largest(), int(5)]), &no, None),
        (int_call(Sig::GtReal, vec![largest(), minus_one()]), &yes, None),
        // NULL propagates unless another operand determines the result.
        (int_call(Sig::LogicalAnd, vec![null(), int(0)]), &no, None),
        (int_call(Sig::LogicalAnd, vec![null(), int(1)]), &Value::Null, None),
        (int_call(Sig::LogicalOr, vec![null(), int(1)]), &yes, None),
        (int_call(Sig::InInt, vec![int(1), null(), int(1)]), &yes, None),
        (int_call(Sig::InInt, vec![int(1), null(), int(2)]), &Value::Null, None),
        (int_call(Sig::IntIsNull, vec![null()]), &yes, None),
        // A short-circuited operand is not evaluated, so its overflow is not an error.
        (
            int_call(
                Sig::LogicalAnd,
                vec![int(0), int_call(Sig::PlusInt, vec![int(i64::MAX), int(1)])],
            ),
            &no,
            None,
        ),
        (
            call(Sig::DivideReal, Kind::Real, vec![real(1.0), zero()]),
            &Value::Null,
            Some(DIVISION_BY_ZERO),
        ),
        (int_call(Sig::EqReal, vec![text(), int(12)]), &yes, Some(TRUNCATED)),
        (
            int_call(Sig::Length, vec![constant(&Value::text("é"), Kind::Text)]),
            &Value::Int(2),
            None,
        ),
        (
            int_call(Sig::Strcmp, vec![text(), constant(&Value::text("13"), Kind::Text)]),
            &Value::Int(-1),
            None,
        ),
        (
            call(Sig::PlusInt, Kind::Uint, vec![largest(), minus_one()]),
            &Value::Int(i128::from(u64::MAX) - 1),
            None,
        ),
    ];

    for (expr, value, warning) in cases {
        let Outcome::Rows(result) = evaluate(expr.clone()) else { panic!("{expr:?} must succeed") };
        assert_eq!(result.rows, [[value.clone()]], "{expr:?}");
        assert_eq!(
            result.warnings,
            warning.map(|code| (code, 1)).into_iter().collect(),
            "{expr:?}"
        );
    }

    let too_large = [
        (int_call(Sig::PlusInt, vec![minus_one(), int(i64::MIN)]), "BIGINT"),
        (call(Sig::MinusInt, Kind::Uint, vec![minus_one(), largest()]), "BIGINT UNSIGNED"),
        (call(Sig::MultiplyIntUnsigned, Kind::Uint, vec![largest(), int(2)]), "BIGINT UNSIGNED"),
        (int_call(Sig::UnaryMinusInt, vec![largest()]), "BIGINT"),
        (call(Sig::MultiplyReal, Kind::Real, vec![real(1e200), real(1e200)]), "DOUBLE"),
    ];
    for (expr, type_name) in too_large {
        let Outcome::EvalError { code, message } = evaluate(expr.clone()) else {
            panic!("{expr:?} must fail")
        };
        assert_eq!(code, OUT_OF_RANGE);
        assert!(
            message.starts_with(&format!("{type_name} value is out of range in '")),
            "{message}"
        );
    }
}

/// Returns the oracle's expectation and a correct result for a TopN over three rows. Two rows tie
/// on the sort key, and the third row's sort key is NULL.
fn top_n_fixture() -> (Expected, ResultSet) {
    let table =
        Table { id: 1, columns: vec![Column::new(1, 8, 0)], handle: None, indexes: Vec::new() };
    let row = |(handle, value)| Row { handle, values: vec![Some(value)], format: Format::V2 };
    let rows = [(1, Value::Int(7)), (2, Value::Null), (3, Value::Int(7))].map(row);

    let columns = vec![table.columns[0].info(false), table.handle_column().info(true)];
    let value = || column(0, table.columns[0].field_type());
    let scan = table_scan(table.id, columns, false);
    let warned = call(
        Sig::EqReal,
        Kind::Int,
        vec![call(Sig::DivideReal, Kind::Real, vec![value(), int(0)]), int(1)],
    );
    let keep = call(Sig::IntIsNull, Kind::Int, vec![warned]);
    let plan =
        plan::plan(vec![scan, selection(vec![keep]), top_n(vec![(value(), true)], 3)], [0, 1]);
    let expected = expect(&plan, &[all_records(1)], &table.entries(&rows), &[]);

    let rows = [(7, 3), (7, 1)].map(|(value, id)| vec![Value::Int(value), Value::Int(id)]);
    let last = vec![Value::Null, Value::Int(2)];
    let rows = rows.into_iter().chain([last]).collect();
    (expected, ResultSet { rows, warnings: [(DIVISION_BY_ZERO, 2)].into() })
}

#[test]
fn oracle_detects_injected_errors() {
    let (expected, correct) = top_n_fixture();
    expected.check(&Outcome::Rows(correct)).unwrap();

    let mistakes: [fn(&mut ResultSet); 6] = [
        |result| drop(result.rows.pop()),
        |result| result.rows.push(result.rows[0].clone()),
        |result| result.rows[0] = result.rows[1].clone(),
        |result| result.rows.swap(1, 2),
        |result| result.rows[2][0] = Value::Int(0),
        |result| result.warnings.clear(),
    ];
    for (number, mistake) in mistakes.into_iter().enumerate() {
        let (expected, mut result) = top_n_fixture();
        mistake(&mut result);
        assert!(
            expected.check(&Outcome::Rows(result)).is_err(),
            "oracle did not detect injected error {number}"
        );
    }

    let fails = Outcome::EvalError { code: OUT_OF_RANGE, message: String::new() };
    for other in [fails, Outcome::Locked, Outcome::Rejected(String::new())] {
        assert!(top_n_fixture().0.check(&other).is_err(), "{other:?}");
    }
}

#[test]
fn count_and_limit_handle_boundary_cases() {
    let (table, row) = one_row();
    let scan = || table_scan(table.id, infos(&table), false);
    for (rows, last, expected_rows) in [
        (vec![], aggregation(vec![count()], vec![], false), 0),
        (vec![row.clone()], aggregation(vec![count()], vec![], false), 1),
        (vec![row.clone()], limit(0), 0),
        (vec![row], limit(u64::MAX), 1),
    ] {
        let plan = plan::plan(vec![scan(), last], [0]);
        let pairs = pairs(&table.entries(&rows), &[]);
        let found = outcome(&plan, &[all_records(1)], &pairs, &Meter::new(usize::MAX)).unwrap();
        let Outcome::Rows(result) = found else { panic!("{found:?}") };
        assert_eq!(result.rows.len(), expected_rows, "{plan:?}");
    }
}
