//! Tests oversized and malformed requests. A request that exceeds its budget must fail before it
//! uses much more than the budget. The tests check the memory usage that the request reports, and
//! how often the request checks the budget.

use coprocessor::Error;
use prost::{Message, encoding::encode_varint};
use proto::tipb::{DagRequest, ExecType, Executor, Expr, ExprType, ScalarFuncSig as Sig};
use sql_oracle::{
    plan::{
        aggregate, aggregation, call, column, constant, count, infos, int, limit, plan, projection,
        selection, table_scan, top_n,
    },
    table::{Column, Format, Row, Table, all_records},
    value::{Kind, Value},
};

use crate::{
    captured::captured,
    rows::{Meter, Pairs, pairs, select},
};

const MIB: usize = 1 << 20;

/// Builds a table with an integer primary key and a distinct string of `text_len` bytes in each
/// row.
fn table(rows: i64, text_len: usize) -> (Table, Pairs) {
    let columns = vec![Column::new(1, 8, 0), Column::new(2, 15, 0)];
    let table = Table { id: 1, columns, handle: Some(0), indexes: Vec::new() };
    let row = |handle| {
        let text = format!("{handle:0text_len$}").into_bytes();
        Row { handle, values: vec![None, Some(Value::Text(text))], format: Format::V2 }
    };
    let entries = table.entries(&(0..rows).map(row).collect::<Vec<_>>());
    (table, pairs(&entries, &[]))
}

fn scan(table: &Table) -> Executor {
    table_scan(table.id, infos(table), false)
}

fn column_ref(table: &Table, at: usize) -> Expr {
    column(at, table.columns[at].field_type())
}

#[test]
fn plans_over_memory_budget_abort_early() {
    let (table, rows) = table(5_000, 1_000);
    let id = || column_ref(&table, 0);
    let text = || column_ref(&table, 1);
    let with = |executors: Vec<Executor>| [vec![scan(&table)], executors].concat();
    let largest = || aggregate(ExprType::Max, table.columns[1].field_type(), vec![text()]);

    let plans = [
        ("sort all rows", plan(with(vec![top_n(vec![(id(), true)], u64::MAX)]), [0, 1])),
        ("sort by long strings", plan(with(vec![top_n(vec![(text(), true)], 4_900)]), [0])),
        (
            "one group per string",
            plan(with(vec![aggregation(vec![count()], vec![text()], false)]), [0]),
        ),
        (
            "large aggregate state in many groups",
            plan(with(vec![aggregation(vec![largest(); 100], vec![id()], false)]), [0]),
        ),
        ("output a string column many times", plan(with(vec![]), vec![1; 10_000])),
        ("wide projection", plan(with(vec![projection(vec![text(); 10_000])]), [0])),
        ("return all rows", plan(with(vec![limit(u64::MAX)]), [1])),
    ];

    for (name, plan) in plans {
        let meter = Meter::new(2 * MIB);
        match select(plan.encode_to_vec(), &[all_records(1)], &rows, &meter) {
            Err(Error::Aborted(_)) => {}
            other => panic!(
                "{name}: expected the request to abort, got {:?}",
                other.map(|response| response.len())
            ),
        }

        let peak_bytes = meter.peak_bytes.get();
        assert!(
            peak_bytes < 16 * MIB,
            "{name}: used {peak_bytes} bytes before checking the budget"
        );
    }
}

#[test]
fn expressions_are_charged_only_for_the_vectors_that_they_hold() {
    let (table, rows) = table(2_000, 200);
    let run = |condition: Expr| {
        let plan = plan(vec![scan(&table), selection(vec![condition])], [0]);
        let meter = Meter::new(4 * MIB);
        let result = select(plan.encode_to_vec(), &[all_records(1)], &rows, &meter);
        assert!(meter.peak_bytes.get() < 6 * MIB, "used {} bytes", meter.peak_bytes.get());
        result.map(drop)
    };
    let text = || column_ref(&table, 1);
    let many = |count| vec![text(); count];
    let is_null = |operand| call(Sig::StringIsNull, Kind::Int, vec![operand]);

    let wide = call(Sig::FieldString, Kind::Int, many(5_000));
    assert!(matches!(run(wide), Err(Error::Aborted(_))), "a call holds all its operands");
    run(is_null(call(Sig::CoalesceString, Kind::Text, many(500)))).unwrap();
    let reversed = (0..40).fold(text(), |text, _| call(Sig::Reverse, Kind::Text, vec![text]));
    run(is_null(reversed)).unwrap();
}

#[test]
fn large_valid_plans_succeed() {
    let (table, rows) = table(3_000, 8);
    let run = |executors: Vec<Executor>, offsets: Vec<usize>| {
        let plan = plan([vec![scan(&table)], executors].concat(), offsets);
        let meter = Meter::new(256 * MIB);
        let response = select(plan.encode_to_vec(), &[all_records(1)], &rows, &meter).unwrap();
        assert!(meter.checks.get() >= 3, "only {} budget checks in 3,000 rows", meter.checks.get());
        sql_oracle::outcome::Outcome::read(&response, plan.output_offsets.len()).unwrap()
    };
    let rows_of = |outcome| match outcome {
        sql_oracle::outcome::Outcome::Rows(response) => response.rows,
        other => panic!("{other:?}"),
    };

    let list = [vec![column_ref(&table, 0)], (2_990..52_990).map(int).collect()].concat();
    let found = run(vec![selection(vec![call(Sig::InInt, Kind::Int, list)])], vec![0]);
    assert_eq!(rows_of(found).len(), 10);

    let text = |number| constant(&Value::text(&format!("{number:08}")), Kind::Text);
    let list = [vec![column_ref(&table, 1)], (2_995..52_995).map(text).collect()].concat();
    let found = run(vec![selection(vec![call(Sig::InString, Kind::Int, list)])], vec![0]);
    assert_eq!(rows_of(found).len(), 5);

    let last = run(vec![top_n(vec![(column_ref(&table, 0), true)], u64::MAX), limit(1)], vec![0]);
    assert_eq!(rows_of(last), [[Value::Int(2_999)]]);

    // Send 25,000 point ranges, the most that a client puts in one request.
    let plan = plan(vec![scan(&table)], [0]);
    let ranges: Vec<_> = (0..25_000)
        .map(|handle| sql_oracle::table::point(sql_oracle::table::record_key(1, handle * 2)))
        .collect();
    let response = select(plan.encode_to_vec(), &ranges, &rows, &Meter::new(256 * MIB)).unwrap();
    let found = sql_oracle::outcome::Outcome::read(&response, 1).unwrap();
    assert_eq!(rows_of(found).len(), 1_500);
}

/// Appends a length-delimited protobuf field.
fn field(tag: u64, message: &[u8], out: &mut Vec<u8>) {
    encode_varint(tag << 3 | 2, out);
    encode_varint(message.len() as u64, out);
    out.extend(message);
}

/// Encodes a plan with the condition `NOT NOT ... 1`. The condition is built from the inside out,
/// because recursive encoding would overflow the stack.
fn deeply_nested_plan(depth: usize, table: &Table) -> Vec<u8> {
    let mut expr = int(1).encode_to_vec();
    let not = Expr { children: Vec::new(), ..call(Sig::UnaryNotInt, Kind::Int, Vec::new()) };
    let not = not.encode_to_vec();
    for _ in 0..depth {
        let mut outer = not.clone();
        field(3, &expr, &mut outer);
        expr = outer;
    }
    let mut selection = Vec::new();
    field(1, &expr, &mut selection);
    let mut executor = Executor { tp: Some(ExecType::TypeSelection.into()), ..Executor::default() }
        .encode_to_vec();
    field(4, &selection, &mut executor);
    let mut request = plan(vec![scan(table)], [0]).encode_to_vec();
    field(2, &executor, &mut request);
    request
}

#[test]
fn deep_and_wide_plans_do_not_crash() {
    let (table, rows) = table(10, 8);
    let run = |plan: Vec<u8>| select(plan, &[all_records(1)], &rows, &Meter::new(64 * MIB));

    assert!(
        run(deeply_nested_plan(40, &table)).is_ok(),
        "a realistic nesting depth must be accepted"
    );
    for depth in [90, 200, 5_000] {
        let result = run(deeply_nested_plan(depth, &table));
        let is_clean = matches!(result, Ok(_) | Err(Error::Invalid(_) | Error::Unsupported(_)));
        assert!(is_clean, "{depth}: {result:?}");
    }
    assert!(matches!(run(deeply_nested_plan(5_000, &table)), Err(Error::Invalid(_))));

    let wide = [
        plan([vec![scan(&table)], vec![limit(9); 50_000]].concat(), [0]),
        plan([vec![scan(&table)], vec![selection(vec![int(1); 100_000])]].concat(), [0]),
        plan(vec![table_scan(1, vec![table.columns[1].info(false); 100_000], false)], [0]),
        plan(vec![scan(&table), aggregation(vec![count(); 100_000], vec![], false)], [0]),
        plan(vec![scan(&table), top_n(vec![(int(1), false); 100_000], 5)], [0]),
    ];

    for (number, plan) in wide.into_iter().enumerate() {
        match run(plan.encode_to_vec()) {
            Ok(_) | Err(Error::Invalid(_) | Error::Unsupported(_) | Error::Aborted(_)) => {}
            Err(other) => panic!("plan {number}: {other:?}"),
        }
    }
}

#[test]
fn invalid_plans_are_rejected_and_unsupported_features_named() {
    let (table, rows) = table(10, 8);
    let run = |plan: DagRequest, ranges: &[types::KeyRange]| {
        let response = select(plan.encode_to_vec(), ranges, &rows, &Meter::new(MIB));
        match response {
            Err(error @ (Error::Invalid(_) | Error::Unsupported(_))) => error.to_string(),
            other => panic!("{plan:?}: {other:?}"),
        }
    };
    let all = [all_records(1)];
    let executor = |tp: ExecType| Executor { tp: Some(tp.into()), ..Executor::default() };
    let conditions = |condition| plan(vec![scan(&table), selection(vec![condition])], [0]);

    // The error for an unsupported feature names that feature.
    for (plan, name) in [
        (plan(vec![scan(&table), executor(ExecType::TypeJoin)], [0]), "Join"),
        (conditions(call(Sig::GetVar, Kind::Int, vec![int(1)])), "GetVar"),
        (conditions(call(Sig::Sleep, Kind::Int, vec![int(1)])), "Sleep"),
        (
            plan(
                vec![
                    scan(&table),
                    aggregation(
                        vec![aggregate(
                            ExprType::GroupConcat,
                            table.columns[1].field_type(),
                            vec![int(1)],
                        )],
                        vec![],
                        false,
                    ),
                ],
                [0],
            ),
            "GroupConcat",
        ),
    ] {
        let message = run(plan, &all);
        assert!(message.contains(name), "{name}: {message}");
    }

    // These requests are malformed.
    run(plan(vec![], [0]), &all);
    run(plan(vec![limit(1)], [0]), &all);
    run(plan(vec![scan(&table), executor(ExecType::TypeSelection)], [0]), &all);
    run(plan(vec![scan(&table)], [2]), &all);
    run(conditions(column(9, table.columns[0].field_type())), &all);
    run(conditions(call(Sig::PlusInt, Kind::Int, vec![int(1)])), &all);
    run(plan(vec![scan(&table)], [0]), &[]);
    let backwards = types::KeyRange::new(all[0].end.clone(), all[0].start.clone());
    run(plan(vec![scan(&table)], [0]), &[backwards]);
}

#[test]
fn corrupt_plans_do_not_crash() {
    let (_, rows) = table(100, 8);
    let mut rng = fastrand::Rng::with_seed(20);
    let plans = captured();
    for _ in 0..5_000 {
        let (range, mut plan) = rng.choice(&plans).unwrap().clone();
        for _ in 0..rng.usize(1..4) {
            let at = rng.usize(..plan.len());
            match rng.u8(..3) {
                0 => plan[at] ^= 1 << rng.u8(..8),
                1 => plan[at] = rng.u8(..),
                _ => plan.truncate(at.max(1)),
            }
        }
        // Any result is acceptable as long as the call returns without panicking.
        let _ =
            select(plan, &[range, all_records(1)][rng.usize(..2)..][..1], &rows, &Meter::new(MIB));
    }
}
