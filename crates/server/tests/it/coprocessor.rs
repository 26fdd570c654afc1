//! End-to-end tests of coprocessor requests: which rows a plan sees, and which errors it returns.
//! Plan evaluation is tested in the `coprocessor` crate.

mod cache;

use prost::Message as _;
use proto::{
    coprocessor::{KeyRange, Request, Response, StoreBatchTask},
    kvrpcpb::{self, Mutation, Op},
    tikvpb::{
        batch_commands_request::request::Cmd, batch_commands_response::response::Cmd as Reply,
    },
    tinykvpb::tiny_kv_client::TinyKvClient,
    tipb::{
        AnalyzeColumnsReq, AnalyzeReq, AnalyzeType, ColumnInfo, DagRequest, ExecType, Executor,
        SelectResponse, TableScan,
    },
};
use server::{Config, Server, config::ByteSize};
use testkit::{WithDeadline, eventually};
use testkit::{
    patient,
    wire::{self, Txn},
};
use types::{ApiMode, Bytes, key};

use crate::common::{cluster_with, dial, metric, txn_at};

const TABLE: i64 = 7;

/// Returns the key of the row with the given handle.
fn row(handle: i64) -> Bytes {
    let number = |number: i64| (number ^ i64::MIN).to_be_bytes();
    [b"t", &number(TABLE)[..], b"_r", &number(handle)[..]].concat().into()
}

/// Returns the key range for the handles `from..to`.
fn rows(from: i64, to: i64) -> KeyRange {
    KeyRange { start: row(from), end: row(to) }
}

/// Returns the definition of the handle column.
fn handle() -> ColumnInfo {
    const LONGLONG: i32 = 8;
    ColumnInfo {
        column_id: Some(1),
        tp: Some(LONGLONG),
        pk_handle: Some(true),
        ..ColumnInfo::default()
    }
}

/// Returns an encoded analyze request for the handle column.
fn statistics() -> Bytes {
    let columns = AnalyzeColumnsReq { columns_info: vec![handle()], ..Default::default() };
    let tp = Some(AnalyzeType::TypeColumn.into());
    AnalyzeReq { tp, col_req: Some(columns), ..Default::default() }.encode_to_vec().into()
}

/// Returns an encoded table scan plan that outputs the row handles.
pub(crate) fn plan() -> Bytes {
    let scan = TableScan {
        table_id: Some(TABLE),
        columns: vec![handle()],
        desc: None,
        ..TableScan::default()
    };
    let executor = Executor {
        tp: Some(ExecType::TypeTableScan.into()),
        tbl_scan: Some(scan),
        ..Executor::default()
    };
    let plan =
        DagRequest { executors: vec![executor], output_offsets: vec![0], ..DagRequest::default() };
    plan.encode_to_vec().into()
}

/// Decodes the row handles in a response, asserting that it has no error.
fn handles(response: &Response) -> Vec<i64> {
    assert_eq!(
        (&response.region_error, &response.locked, &response.other_error[..]),
        (&None, &None, "")
    );
    let select = SelectResponse::decode(response.data.clone()).unwrap();
    assert_eq!(select.error, None);
    let mut data: Vec<u8> =
        select.chunks.into_iter().flat_map(|chunk| chunk.rows_data.unwrap_or_default()).collect();
    let mut rest = &data.split_off(0)[..];
    let mut handles = Vec::new();
    while let Some((flag, number)) = rest.split_first() {
        assert_eq!(*flag, 8, "expected the signed varint flag");
        rest = number;
        let zigzag = prost::encoding::decode_varint(&mut rest).unwrap();
        handles.push((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64));
    }
    handles
}

/// A test table in a running cluster.
struct Table {
    server: Server,
    txn: Txn,
    /// The keyspace prefix of the table's keys.
    keyspace: &'static [u8],
}

impl Table {
    /// Creates a table with one row per handle, committed at timestamp 11.
    async fn with(handles: std::ops::Range<i64>, change: impl FnOnce(&mut Config)) -> Table {
        let server = cluster_with(ApiMode::V1, change).await;
        let txn = txn_at(&server, b"t").await;
        Table::populate(Table { server, txn, keyspace: b"" }, handles).await
    }

    async fn populate(mut table: Table, handles: std::ops::Range<i64>) -> Table {
        table.prewrite(10, handles.clone(), Op::Put).await;
        table.commit(10, 11, handles).await;
        table
    }

    async fn prewrite(&mut self, start: u64, handles: std::ops::Range<i64>, op: Op) {
        // An empty row in row format v2.
        let value = if op == Op::Put { &[128, 0, 0, 0, 0, 0][..] } else { &[] };
        let keyspace = self.keyspace;
        let full_key = |handle| [keyspace, &row(handle)[..]].concat().into();
        let change = |handle| Mutation {
            op: op.into(),
            key: full_key(handle),
            value: Bytes::from_static(value),
            ..Mutation::default()
        };
        assert_eq!(self.txn.prewrite(start, handles.map(change).collect()).await, []);
    }

    async fn commit(&mut self, start: u64, commit: u64, handles: std::ops::Range<i64>) {
        let request = wire::commit(
            Some(self.txn.context.clone()),
            start,
            commit,
            handles.map(|handle| [self.keyspace, &row(handle)[..]].concat().into()).collect(),
        );
        assert_eq!(self.txn.client.kv_commit(request).await.unwrap().into_inner().error, None);
    }

    fn request(&self, start_ts: u64, ranges: Vec<KeyRange>) -> Request {
        let context = Some(self.txn.context.clone());
        Request { context, tp: 103, data: plan(), ranges, start_ts, ..Request::default() }
    }

    async fn send(&mut self, request: Request) -> Response {
        self.txn.client.coprocessor(request).await.unwrap().into_inner()
    }

    /// Returns a request that scans too many rows to finish during a test.
    fn endless_request(&self) -> Request {
        self.request(100, vec![rows(0, 1000); 100_000])
    }
}

#[tokio::test]
async fn both_services_and_batches_read_a_snapshot() {
    let mut table = Table::with(-2..5, |_| {}).await;
    let request = table.request(20, vec![rows(-9, 0), rows(1, 2), rows(3, 9)]);
    let expected = [-2, -1, 1, 3, 4];
    assert_eq!(handles(&table.send(request.clone()).await), expected);

    let mut course = TinyKvClient::new(dial(table.server.ready().store()).await);
    assert_eq!(handles(&course.coprocessor(request.clone()).await.unwrap().into_inner()), expected);

    let batch = wire::batch(3, Cmd::Coprocessor(request));
    let responses = table.txn.client.batch_commands(tokio_stream::iter([batch])).await;
    let response =
        responses.unwrap().into_inner().message().with_deadline().await.unwrap().unwrap();
    let Some(Reply::Coprocessor(response)) = &response.responses[0].cmd else {
        panic!("unexpected response: {response:?}")
    };
    assert_eq!(handles(response), expected);

    assert!(handles(&table.send(table.request(10, vec![rows(-9, 9)])).await).is_empty());
    assert_eq!(handles(&table.send(table.request(u64::MAX, vec![rows(0, 3)])).await), [0, 1, 2]);

    let points = (0..25_000).map(|handle| rows(handle, handle + 1)).collect();
    assert_eq!(handles(&table.send(table.request(20, points)).await), [0, 1, 2, 3, 4]);
}

#[tokio::test]
async fn scans_table_in_keyspace() {
    const KEYSPACE: &[u8] = b"x\0\0\x05";
    let server = cluster_with(ApiMode::V2, |_| {}).await;
    let mut txn = txn_at(&server, KEYSPACE).await;
    txn.context.api_version = kvrpcpb::ApiVersion::V2.into();
    let mut table = Table::populate(Table { server, txn, keyspace: KEYSPACE }, 0..5).await;
    let full_key = |key: Bytes| Bytes::from([KEYSPACE, &key[..]].concat());
    let range = |from, to| KeyRange { start: full_key(row(from)), end: full_key(row(to)) };

    let some = vec![range(-9, 2), range(4, 9)];
    let points = vec![range(3, 4), range(7, 8)];
    assert_eq!(handles(&table.send(table.request(20, some)).await), [0, 1, 4]);
    assert_eq!(handles(&table.send(table.request(20, points)).await), [3]);

    let page = table.send(Request { paging_size: 1, ..table.request(20, vec![range(3, 9)]) }).await;
    let end = [&full_key(row(3))[..], &[0]].concat().into();
    assert_eq!((handles(&page), page.range), (vec![3], Some(KeyRange { end, ..range(3, 9) })));

    let beyond = vec![
        range(0, 1),
        KeyRange { start: full_key(row(1)), end: b"x\0\0\x06".as_slice().into() },
    ];
    let rejected = table.send(table.request(20, beyond)).await;
    assert!(rejected.other_error.contains("outside the keyspace"), "{rejected:?}");
}

#[tokio::test]
async fn range_and_point_scans_return_locks() {
    let mut table = Table::with(0..5, |_| {}).await;
    // A read at the maximum timestamp skips the primary lock on row 2, but not the secondary lock
    // on row 3.
    table.prewrite(30, 2..4, Op::Del).await;

    for (tp, data, start_ts) in
        [(103, plan(), 30), (103, plan(), u64::MAX), (104, statistics(), u64::MAX)]
    {
        for range in [rows(3, 9), rows(3, 4)] {
            let request = table.request(start_ts, vec![range]);
            let response = table.send(Request { tp, data: data.clone(), ..request }).await;
            let lock = response.locked.expect("read should be blocked by the lock");
            assert_eq!((lock.key, lock.primary_lock, lock.lock_version), (row(3), row(2), 30));
            assert_eq!((response.data, response.other_error), (Bytes::new(), String::new()));
        }
    }

    let around = vec![rows(0, 2), rows(4, 9)];
    assert_eq!(handles(&table.send(table.request(30, around)).await), [0, 1, 4]);
    assert_eq!(handles(&table.send(table.request(29, vec![rows(0, 9)])).await), [0, 1, 2, 3, 4]);

    table.commit(30, 31, 2..4).await;
    assert_eq!(handles(&table.send(table.request(31, vec![rows(0, 9)])).await), [0, 1, 4]);
}

#[tokio::test]
async fn checks_region_epoch_and_clamps_ranges_to_region() {
    let mut table = Table::with(0..6, |_| {}).await;
    let split = kvrpcpb::SplitRegionRequest {
        context: Some(table.txn.context.clone()),
        split_keys: vec![row(3)],
        ..kvrpcpb::SplitRegionRequest::default()
    };
    let response = table.txn.client.split_region(split).await.unwrap().into_inner();

    let all = vec![rows(0, 9)];
    let stale = table.send(table.request(20, all.clone())).await;
    let error = stale
        .region_error
        .expect("stale epoch should cause a region error")
        .epoch_not_match
        .unwrap();
    assert_eq!(error.current_regions.len(), 2);
    assert_eq!(error.current_regions[1].start_key, key::encode(&row(3)));
    assert_eq!(stale.data, Bytes::new());

    let left_region = Some(kvrpcpb::Context {
        region_epoch: response.regions[0].region_epoch,
        ..table.txn.context.clone()
    });
    let in_region =
        table.send(Request { context: left_region, ..table.request(20, all.clone()) }).await;
    assert_eq!(handles(&in_region), [0, 1, 2]);

    let no_context = Request { context: None, ..table.request(20, all) };
    assert!(table.send(no_context).await.region_error.unwrap().region_not_found.is_some());
}

#[tokio::test]
async fn runs_batched_tasks_on_their_own_regions() {
    let mut table = Table::with(0..6, |_| {}).await;
    table.prewrite(15, 5..6, Op::Del).await;
    let split = kvrpcpb::SplitRegionRequest {
        context: Some(table.txn.context.clone()),
        split_keys: vec![row(3)],
        ..kvrpcpb::SplitRegionRequest::default()
    };
    let regions = table.txn.client.split_region(split).await.unwrap().into_inner().regions;
    let task = |task_id, region: usize, range| StoreBatchTask {
        region_id: regions[region].id,
        region_epoch: regions[region].region_epoch,
        peer: regions[region].peers.first().cloned(),
        ranges: vec![range],
        task_id,
        ..StoreBatchTask::default()
    };
    let outdated =
        StoreBatchTask { region_epoch: table.txn.context.region_epoch, ..task(3, 0, rows(0, 3)) };
    let tasks = vec![task(1, 1, rows(0, 5)), task(2, 1, rows(5, 6)), outdated];
    let stale =
        table.send(Request { tasks: tasks.clone(), ..table.request(20, vec![rows(0, 2)]) }).await;
    assert!(stale.region_error.is_some() && stale.batch_responses.is_empty(), "{stale:?}");

    table.txn.context.region_epoch = regions[0].region_epoch;
    let request = Request { tasks, paging_size: 1, ..table.request(20, vec![rows(0, 2)]) };
    // The new region rejects reads until it has elected a leader.
    let send = async || table.send(request.clone()).await;
    let response = eventually("the new region serves reads", send, |response| {
        response.batch_responses[..2].iter().all(|task| task.region_error.is_none())
    })
    .await;
    assert_eq!(handles(&response), [0]);
    let [found, locked, outdated] = &response.batch_responses[..] else { panic!("{response:?}") };
    assert_eq!([found.task_id, locked.task_id, outdated.task_id], [1, 2, 3]);
    assert_eq!(handles(&Response { data: found.data.clone(), ..Response::default() }), [3, 4]);
    assert_eq!(locked.locked.as_ref().unwrap().key, row(5));
    assert!(outdated.region_error.as_ref().unwrap().epoch_not_match.is_some());
}

#[tokio::test]
async fn reports_scan_details_and_commit_timestamps() {
    let mut table = Table::with(0..3, |_| {}).await;
    table.txn.context.record_scan_stat = true;
    let mut plan = DagRequest::decode(plan()).unwrap();
    let commit_ts = ColumnInfo { column_id: Some(-5), pk_handle: None, ..handle() };
    plan.executors[0].tbl_scan.as_mut().unwrap().columns = vec![commit_ts];
    let request = table.request(20, vec![rows(0, 1), rows(1, 9)]);
    let response = table.send(Request { data: plan.encode_to_vec().into(), ..request }).await;
    let select = SelectResponse::decode(response.data).unwrap();
    assert_eq!(select.chunks[0].rows_data(), [9, 11].repeat(3), "three unsigned datums");
    let scan = response.exec_details_v2.unwrap().scan_detail_v2.unwrap();
    // Only the point get reads a value, because the plan needs no cell.
    assert_eq!((scan.processed_versions, scan.processed_versions_size), (3, 3 * 19 + 6));
}

#[tokio::test]
async fn scan_details_count_skipped_versions() {
    let mut table = Table::with(0..1000, |_| {}).await;
    let client = patient::connect([table.server.ready().scheduler.unwrap().to_string()]).await;
    let mut deletion = client.txn().begin().await.unwrap();
    for handle in 0..998 {
        deletion.delete(row(handle)).await.unwrap();
    }
    deletion.commit().await.unwrap();
    // The first scan resolves any locks that the commit has left, and the second finds the whole
    // range empty. Both read at a later timestamp, so the request cannot skip that range.
    let now = client.timestamp().await.unwrap();
    let later = client.timestamp().await.unwrap();
    for _ in 0..2 {
        client.txn().snapshot(later).scan(types::KeyRange::all(), 10).await.unwrap();
    }

    table.txn.context.record_scan_stat = true;
    let response = table.send(table.request(now.0, vec![rows(0, 1000)])).await;
    assert_eq!(handles(&response), [998, 999]);
    let scan = response.exec_details_v2.unwrap().scan_detail_v2.unwrap();
    assert_eq!((scan.processed_versions, scan.total_versions), (2, 1000 + 998));

    let response = table.send(table.request(later.0, vec![rows(0, 1000)])).await;
    assert_eq!(handles(&response), [998, 999]);
    assert!(response.exec_details_v2.unwrap().scan_detail_v2.unwrap().total_versions < 100);
}

/// TiDB charges a resource group by this size.
#[tokio::test]
async fn point_reads_report_their_size_for_a_resource_group() {
    let Table { txn, .. } = &mut Table::with(0..3, |_| {}).await;
    for (group, bytes) in [("", None), ("orders", Some(19 + 6))] {
        let control = kvrpcpb::ResourceControlContext {
            resource_group_name: group.into(),
            ..Default::default()
        };
        txn.context.resource_control_context = Some(control.into());

        let context = Some(txn.context.clone());
        let version = 20;
        let get = wire::get(context.clone(), row(1), version);
        let keys = vec![row(1)];
        let batch = kvrpcpb::BatchGetRequest { context, keys, version, ..Default::default() };

        for details in [
            txn.client.kv_get(get).await.unwrap().into_inner().exec_details_v2,
            txn.client.kv_batch_get(batch).await.unwrap().into_inner().exec_details_v2,
        ] {
            let scan = details.and_then(|details| details.scan_detail_v2);
            assert_eq!(scan.map(|scan| scan.processed_versions_size), bytes);
        }
    }
}

#[tokio::test]
async fn rejects_invalid_requests() {
    let mut table = Table::with(0..2, |_| {}).await;
    let no_end = KeyRange { start: row(1), end: Bytes::new() };
    for range in [rows(1, 1), rows(2, 1), KeyRange::default(), no_end] {
        let rejected = table.send(table.request(20, vec![rows(0, 1), range])).await;
        assert!(rejected.other_error.contains("is empty"), "{rejected:?}");
        assert_eq!(rejected.data, Bytes::new());
    }

    let versioned_ranges = vec![Default::default()];
    let rejected =
        table.send(Request { versioned_ranges, ..table.request(20, vec![rows(0, 1)]) }).await;
    assert!(rejected.other_error.contains("versioned_ranges"), "{rejected:?}");

    let unknown = Request { tp: 106, ..table.request(20, vec![rows(0, 1)]) };
    let rejected = table.send(unknown.clone()).await;
    assert!(
        rejected.other_error.contains("unsupported coprocessor request type 106 [TK4109]"),
        "{rejected:?}"
    );
    let mut course = TinyKvClient::new(dial(table.server.ready().store()).await);
    assert_eq!(course.coprocessor(unknown).await.unwrap().into_inner(), rejected);

    let broken = Bytes::from_static(b"\xff\xff");
    let broken = table.send(Request { data: broken, ..table.request(20, vec![rows(0, 1)]) }).await;
    assert!(!broken.other_error.is_empty() && broken.data.is_empty(), "{broken:?}");
}

#[tokio::test]
async fn enforces_memory_quota() {
    let small = |config: &mut Config| config.server.end_point_memory_quota = ByteSize(4096);
    let mut table = Table::with(0..1000, small).await;
    let rejected = table.send(table.request(20, vec![rows(0, 1000); 20])).await;
    assert!(rejected.other_error.contains("end-point-memory-quota"), "{rejected:?}");
    assert_eq!(handles(&table.send(table.request(20, vec![rows(0, 9)])).await).len(), 9);
    assert_eq!(metric(&table.server, "tinykv_coprocessor_memory_bytes").await, 0.0);
}

#[tokio::test]
async fn server_time_limit_is_final_but_a_page_advances() {
    let limit = std::time::Duration::from_millis(50);
    let mut table =
        Table::with(0..1000, |it| it.server.end_point_request_max_handle_duration = limit).await;
    let timed_out = table.send(table.endless_request()).await;
    assert!(timed_out.other_error.contains("took longer than 50ms"), "{timed_out:?}");

    let ranges = vec![rows(0, 1000); 1000];
    let page = table.send(Request { paging_size: u64::MAX, ..table.request(100, ranges) }).await;
    assert!(!handles(&page).is_empty());
}

#[tokio::test]
async fn request_stops_on_deadline_or_client_disconnect() {
    let mut table = Table::with(0..1000, |_| {}).await;
    let mut with_deadline = table.endless_request();
    with_deadline.context.as_mut().unwrap().max_execution_duration_ms = 50;
    let timed_out = table.send(with_deadline).await;
    let busy = timed_out.region_error.unwrap().server_is_busy.unwrap();
    assert!(busy.reason.contains("deadline is exceeded"), "{busy:?}");

    let mut client = table.txn.client.clone();
    let request = table.endless_request();
    let task = tokio::spawn(async move { client.coprocessor(request).await });
    let running = "tikv_unified_read_pool_running_tasks";
    eventually("the request runs", async || metric(&table.server, running).await, |n| *n != 0.0)
        .await;

    // Other requests are still served while the long request runs.
    assert_eq!(handles(&table.send(table.request(20, vec![rows(0, 2)])).await), [0, 1]);
    task.abort();
    eventually("the request stops", async || metric(&table.server, running).await, |n| *n == 0.0)
        .await;
}
