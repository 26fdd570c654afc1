//! Tests the plans of TiDB's index backfill, which retries indefinitely after a coprocessor error.

use coprocessor::codec::{datum::Datum, key};
use coprocessor::{Budget, Error, Result};
use prost::Message;
use prost::encoding::{bytes, message};
use proto::tipb::{DagRequest, Executor, SelectResponse};
use sql_oracle::plan;
use types::KeyRange;

use crate::stored::Pairs;
use crate::tidb::{BIGINT, column, datums, input, records, request, run};

const GEOMETRY: i32 = 255;

fn scan(tp: i32) -> Executor {
    plan::table_scan(1, vec![column(1, tp)], false)
}

/// Returns the plan of a backfill in the default SQL mode, for one column of type `tp`.
fn backfill(tp: i32) -> DagRequest {
    DagRequest {
        flags: Some(0),
        collect_execution_summaries: Some(true),
        ..request(vec![scan(tp)], 1)
    }
}

#[test]
fn partial_index_selection_may_repeat_the_scan_as_its_child() {
    // The generated types lack `Selection.child`, so encode the enclosing messages here.
    let mut executor = plan::selection(vec![input(0)]);
    let mut selection = executor.selection.take().unwrap().encode_to_vec();
    message::encode(3, &scan(BIGINT), &mut selection);
    let mut executor = executor.encode_to_vec();
    bytes::encode(4, &selection, &mut executor);
    let mut plan = backfill(BIGINT).encode_to_vec();
    bytes::encode(2, &executor, &mut plan);

    let response = run(plan, &records(&[0, 4, 9].map(Datum::Int))).unwrap();

    assert_eq!(datums(&response), [4, 9].map(Datum::Int));
}

#[test]
fn permanent_errors_fail_the_job() {
    let unknown_zone = DagRequest { time_zone_name: Some("Mars/Gale".into()), ..backfill(BIGINT) };
    let bad_offset = DagRequest { output_offsets: vec![7], ..backfill(BIGINT) };
    let corrupt_rows = [(key::record_key(1, 1), vec![128, 0, 9])];

    for (plan, reason) in [
        (unknown_zone, "time zone 'Mars/Gale' is not supported [TK4109]"),
        (backfill(GEOMETRY), "column of type GEOMETRY is not supported [TK4109]"),
        (bad_offset, "invalid request"),
        (backfill(BIGINT), "cannot decode row"),
    ] {
        let response = run(plan.encode_to_vec(), &corrupt_rows).unwrap();
        let error = SelectResponse::decode(&response[..]).unwrap().error.unwrap();
        assert_eq!(error.code(), 1030);
        assert!(error.msg().contains(reason), "{error:?}");

        // A SELECT gets a coprocessor error for the same plan.
        let select = DagRequest { flags: Some(482), ..plan };
        assert!(run(select.encode_to_vec(), &corrupt_rows).is_err());
    }
}

#[test]
fn expired_deadline_remains_retryable() {
    struct Expired;
    impl Budget for Expired {
        fn check(&mut self, _: usize) -> Result<()> {
            Err(Error::Aborted("deadline exceeded".into()))
        }
    }

    let plan = backfill(BIGINT).encode_to_vec().into();
    let mut source = Pairs::default();
    source.all.extend(records(&[Datum::Int(1)]));

    let result = coprocessor::select(plan, &[KeyRange::new("t", "u")], &mut source, &mut Expired);

    assert!(matches!(result, Err(Error::Aborted(_))), "{result:?}");
}
