//! Replays the requests that a real TiDB sent for the statements in `captured/tidb.sql`.
//!
//! The recorded responses are correct in this sense: TiDB computed the same result from them as it
//! computes without any pushdown. `captured/record.py` describes the format of the recording, and
//! how to record it again. Do so after a change to the SQL, or to the order or paging of results.

use std::collections::BTreeSet;

use coprocessor::{Page, Unlimited};
use prost::Message;
use proto::tipb::{Chunk, DagRequest, ExecType, SelectResponse};
use types::KeyRange;

use crate::{chunk::BIG_ENDIAN, recording::exchanges, stored::Pairs};

/// Decodes a response without the parts that depend on timing or on the size of batches and chunks.
fn essentials(page: &Page) -> (SelectResponse, Option<KeyRange>) {
    let mut response = SelectResponse::decode(&page.data[..]).unwrap();
    for summary in &mut response.execution_summaries {
        assert!(summary.time_processed_ns.take().and(summary.num_iterations.take()).is_some());
    }
    let rows: Vec<u8> = response.chunks.iter().flat_map(Chunk::rows_data).copied().collect();
    response.chunks = vec![Chunk { rows_data: Some(rows.into()) }];
    (response, page.covered.clone())
}

/// A big-endian client gets the default encoding. [`crate::chunk`] replays the unchanged requests.
#[test]
fn recorded_tidb_requests_get_the_recorded_responses() {
    for mut exchange in exchanges() {
        exchange.plan = [&exchange.plan, BIG_ENDIAN].concat().into();
        let statement = exchange.statement;
        let page =
            exchange.run(&mut Unlimited).unwrap_or_else(|error| panic!("{statement}: {error}"));
        assert_eq!(essentials(&page), essentials(&exchange.response), "{statement}");
    }
}

/// In the recording, TiDB looks up the rows with its next request. A store that holds the rows must
/// return the same ones, for an integer handle and for a clustered key.
#[test]
fn local_lookup_returns_the_rows_that_tidb_looked_up() {
    let mut lookups = 0;
    for pair in exchanges().windows(2) {
        let [index, table] = pair else { unreachable!() };
        let Some(lookup) = coprocessor::lookup_range(&index.plan, &index.ranges) else { continue };
        let mut source = Pairs::default();
        source.all.extend(index.pairs.clone().into_iter().chain(table.pairs.clone()));
        source.lookup = Some(lookup);
        let plan = [&index.plan, BIG_ENDIAN].concat().into();
        let page = coprocessor::select_page(plan, &index.ranges, None, &mut source, &mut Unlimited);
        let (response, _) = essentials(&page.unwrap());
        assert_eq!(response.chunks, essentials(&table.response).0.chunks, "{}", index.statement);
        assert_eq!(response.intermediate_outputs[0].chunks, []);
        lookups += 1;
    }
    assert_eq!(lookups, 2);
}

/// A change to TiDB's optimiser could leave a new recording without its subject.
#[test]
fn recording_has_every_executor_and_paging() {
    let exchanges = exchanges();
    let plans = exchanges.iter().map(|exchange| DagRequest::decode(exchange.plan.clone()).unwrap());
    let executors: Vec<_> = plans.flat_map(|plan| plan.executors).collect();
    let types: BTreeSet<ExecType> = executors.iter().map(|executor| executor.tp()).collect();
    assert_eq!(types.len(), 9, "{types:?}");
    assert!(executors.iter().flat_map(|one| &one.top_n).any(|top| !top.partition_by.is_empty()));
    assert!(
        executors.iter().flat_map(|one| &one.limit).any(|limit| !limit.partition_by.is_empty())
    );
    assert!(exchanges.iter().filter(|exchange| exchange.response.covered.is_some()).count() >= 10);
}
