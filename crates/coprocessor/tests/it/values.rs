//! Checks both the coprocessor and the oracle against known MySQL results. Also checks that the
//! oracle detects injected errors.

use proto::tipb::{Expr, ScalarFuncSig as Sig};

use crate::{
    oracle::{
        Expected,
        answer::{Answer, Outcome},
        eval::{DIVISION_BY_ZERO, OUT_OF_RANGE, TRUNCATED},
        expect,
        plan::{
            self, aggregation, call, column, constant, count, infos, int, limit, projection,
            selection, table_scan, top_n,
        },
        table::{Column, Format, Row, Table, all_records},
        value::{Kind, UNSIGNED, Value},
    },
    rows::{Meter, outcome, pairs},
};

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
    (table, Row { handle: 1, values, format: Format::New })
}

fn of_row(at: usize) -> Expr {
    column(at, one_row().0.columns[at].field_type())
}

/// Evaluates an expression over that row, and asserts that the coprocessor and the oracle agree.
fn evaluate(expr: Expr) -> Outcome {
    let (table, row) = one_row();
    let scan = table_scan(table.id, infos(&table), false);
    let plan = plan::plan(vec![scan, projection(vec![expr])], [0]);
    let ranges = [all_records(table.id)];
    let entries = table.entries(&[row]);
    let found = outcome(&plan, &ranges, &pairs(&entries, &[]), &Meter::new(usize::MAX)).unwrap();
    let expected = expect(&plan, &ranges, &entries, &[]);
    assert!(!expected.is_undecided(), "{:?}", expected.trouble);
    expected.judge(&found).unwrap_or_else(|wrong| panic!("{wrong}: {plan:?}"));
    found
}

#[test]
fn expressions_have_the_values_that_mysql_gives_them() {
    let minus_one = || of_row(0);
    let largest = || of_row(1);
    let zero = || of_row(2);
    let text = || of_row(3);
    let null = || of_row(4);
    let real = |real: f64| constant(&Value::Real(real), Kind::Real);
    let int_call = |sig, children| call(sig, Kind::Int, children);
    let yes = Value::Int(1);
    let no = Value::Int(0);
    let right = [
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
    for (expr, value, warning) in right {
        let Outcome::Answer(answer) = evaluate(expr.clone()) else { panic!("{expr:?} must succeed") };
        assert_eq!(answer.rows, [[value.clone()]], "{expr:?}");
        assert_eq!(
            answer.warnings,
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
    for (expr, what) in too_large {
        let Outcome::Fails { code, message } = evaluate(expr.clone()) else {
            panic!("{expr:?} must fail")
        };
        assert_eq!(code, OUT_OF_RANGE);
        assert!(message.starts_with(&format!("{what} value is out of range in '")), "{message}");
    }
}

/// Returns the oracle's expectation and a correct result for a TopN over three rows. Two rows tie
/// on the sort key, and the third is NULL.
fn planted() -> (Expected, Answer) {
    let table =
        Table { id: 1, columns: vec![Column::new(1, 8, 0)], handle: None, indexes: Vec::new() };
    let row = |(handle, value)| Row { handle, values: vec![Some(value)], format: Format::New };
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
    (expected, Answer { rows, warnings: [(DIVISION_BY_ZERO, 2)].into() })
}

#[test]
fn the_oracle_finds_every_planted_mistake() {
    let (expected, right) = planted();
    expected.judge(&Outcome::Answer(right)).unwrap();
    let mistakes: [fn(&mut Answer); 6] = [
        |answer| drop(answer.rows.pop()),
        |answer| answer.rows.push(answer.rows[0].clone()),
        |answer| answer.rows[0] = answer.rows[1].clone(),
        |answer| answer.rows.swap(1, 2),
        |answer| answer.rows[2][0] = Value::Int(0),
        |answer| answer.warnings.clear(),
    ];
    for (number, mistake) in mistakes.into_iter().enumerate() {
        let (expected, mut answer) = planted();
        mistake(&mut answer);
        assert!(expected.judge(&Outcome::Answer(answer)).is_err(), "oracle did not detect injected error {number}");
    }
    let fails = Outcome::Fails { code: OUT_OF_RANGE, message: String::new() };
    for other in [fails, Outcome::Locked, Outcome::Refused(String::new())] {
        assert!(planted().0.judge(&other).is_err(), "{other:?}");
    }
}

#[test]
fn counts_and_limits_of_nothing_are_nothing() {
    let (table, row) = one_row();
    let scan = || table_scan(table.id, infos(&table), false);
    for (rows, last, right) in [
        (vec![], aggregation(vec![count()], vec![], false), 0),
        (vec![row.clone()], aggregation(vec![count()], vec![], false), 1),
        (vec![row.clone()], limit(0), 0),
        (vec![row], limit(u64::MAX), 1),
    ] {
        let plan = plan::plan(vec![scan(), last], [0]);
        let pairs = pairs(&table.entries(&rows), &[]);
        let found = outcome(&plan, &[all_records(1)], &pairs, &Meter::new(usize::MAX)).unwrap();
        let Outcome::Answer(answer) = found else { panic!("{found:?}") };
        assert_eq!(answer.rows.len(), right, "{plan:?}");
    }
}
