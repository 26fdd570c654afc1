//! Tests what clients and operators see of an overloaded store.

use proto::{
    kvrpcpb::{
        BatchRollbackRequest, Context, Mutation, PrewriteRequest, PrewriteResponse,
        RawBatchGetRequest, RawPutRequest, RawScanRequest, ResourceControlContext,
    },
    tikvpb::{
        BatchCommandsRequest,
        batch_commands_request::{Request, request::Cmd as Command},
        batch_commands_response::response::Cmd as Reply,
        tikv_client::TikvClient,
    },
};
use server::Server;
use testkit::http::http;
use testkit::{WithDeadline, eventually};
use tonic::transport::Channel;
use types::{ApiMode, Bytes, marks::set_mutant};

use crate::common::{cluster, cluster_with, context, metric, now, tikv};

/// More puts than an idle store admits at once.
const PUTS: u64 = 1500;

/// More scans than the read pool runs at once.
const SCANS: usize = 32;

/// A timeout that no request of these tests reaches.
const PATIENT_MS: u32 = 60_000;

/// More prewrites than a connection may queue in a store with little memory.
const PREWRITES: usize = 4000;

/// The source that client-go sends after `SetRequestSourceType("fail_fast")`.
const FAIL_FAST: &str = "external_fail_fast";

/// Sends commands in one message, and returns each response with the index of its command.
async fn call(
    client: &mut TikvClient<Channel>,
    commands: impl IntoIterator<Item = Command>,
) -> Vec<(u64, Reply)> {
    let requests = commands.into_iter().map(|command| Request { cmd: Some(command) });
    let (request_ids, requests) = (0..).zip(requests).unzip();
    let batch = BatchCommandsRequest { request_ids, requests, ..Default::default() };

    let mut stream = client.batch_commands(tokio_stream::iter([batch])).await.unwrap().into_inner();
    let mut replies = Vec::new();
    while let Some(message) = stream.message().with_deadline().await.unwrap() {
        let responses = message.responses.into_iter().map(|response| response.cmd.unwrap());
        replies.extend(message.request_ids.into_iter().zip(responses));
    }
    replies
}

/// Sends puts of new keys in one message, and returns how many were rejected. Checks that exactly
/// the other keys exist afterwards.
async fn burst(server: &Server, tinykv_timeout_ms: u32) -> u64 {
    let route = context(server, b"").await;
    let context = Context { tinykv_timeout_ms, ..route.clone() };

    let key = |id: u64| Bytes::from(format!("{id:04}"));
    let put = |id| RawPutRequest {
        context: Some(context.clone()),
        key: key(id),
        value: "v".into(),
        ..Default::default()
    };

    let mut client = tikv(server).await;
    let mut written = Vec::new();
    for (id, reply) in call(&mut client, (0..PUTS).map(|id| Command::RawPut(put(id)))).await {
        let Reply::RawPut(response) = reply else { panic!("{reply:?}") };
        match response.region_error {
            Some(error) => {
                assert!(
                    error.server_is_busy.is_some() && error.stale_command.is_some(),
                    "{error:?}"
                );
            }
            None => written.push(key(id)),
        }
    }

    let get = RawBatchGetRequest {
        context: Some(route),
        keys: (0..PUTS).map(key).collect(),
        ..Default::default()
    };
    let found = client.raw_batch_get(get).await.unwrap().into_inner().pairs;
    written.sort();
    assert_eq!(found.into_iter().map(|pair| pair.key).collect::<Vec<_>>(), written);
    PUTS - written.len() as u64
}

#[tokio::test]
async fn rejected_writes_have_no_effect() {
    // The window of writes can outgrow a repeated burst, so each attempt gets a new store.
    let attempt = async || {
        let server = cluster(ApiMode::V1).await;
        let rejected = burst(&server, 1).await;
        assert_eq!(metric(&server, "tinykv_admission_rejected_total").await, rejected as f64);
        rejected
    };
    eventually("writes expire in the queue", attempt, |rejected| *rejected > 0).await;
}

#[tokio::test]
async fn operators_see_the_client_that_overloads_a_store() {
    let server = cluster_with(ApiMode::V1, |config| config.readpool.max_thread_count = 2).await;
    assert_eq!(burst(&server, PATIENT_MS).await, 0, "a burst should only wait");

    // The window of reads is fixed, so some of these scans expire in every round.
    let group = ResourceControlContext { resource_group_name: "etl".into(), ..Default::default() };
    let context = Some(Context {
        tinykv_timeout_ms: 1,
        resource_control_context: Some(group.into()),
        ..context(&server, b"").await
    });
    let scan = RawScanRequest { context, limit: PUTS as u32, ..Default::default() };

    let mut client = tikv(&server).await;
    let faults = async || http(server.ready().scheduler, "GET", "/pd/api/v1/faults", "").await.1;
    let overload = async || {
        call(&mut client, vec![Command::RawScan(scan.clone()); SCANS]).await;
        faults().await
    };
    let report = eventually("the overload", overload, |report| report.contains("overloaded")).await;

    assert!(report.contains("in resource group etl"), "{report}");
    assert_eq!(http(server.ready().status(), "GET", "/readyz", "").await.0, 200);
    eventually("the recovery", faults, |report| !report.contains("overloaded")).await;
}

/// A store whose queue overflows in a burst, and transactions that write one key each.
struct SmallStore {
    server: Server,
    client: TikvClient<Channel>,
    context: Context,
    last_ts: u64,
}

impl SmallStore {
    async fn start() -> SmallStore {
        let server = cluster_with(ApiMode::V1, |config| config.memory.limit.0 = 64 << 20).await;
        let client = tikv(&server).await;
        let context = context(&server, b"").await;
        SmallStore { last_ts: now(&server).await, server, client, context }
    }

    /// Returns the prewrite of a new transaction's secondary key.
    fn prewrite(&mut self, source: &str) -> PrewriteRequest {
        self.last_ts -= 1;
        PrewriteRequest {
            context: Some(Context { request_source: source.into(), ..self.context.clone() }),
            mutations: vec![Mutation {
                key: self.last_ts.to_string().into(),
                ..Default::default()
            }],
            primary_lock: "primary".into(),
            start_version: self.last_ts,
            lock_ttl: 600_000,
            txn_size: 1,
            ..Default::default()
        }
    }

    async fn send(&mut self, requests: &[PrewriteRequest]) -> Vec<PrewriteResponse> {
        let commands = requests.iter().cloned().map(Command::Prewrite);
        let mut replies = call(&mut self.client, commands).await;
        replies.sort_by_key(|(id, _)| *id);
        let response = |(_, reply)| match reply {
            Reply::Prewrite(response) => response,
            reply => panic!("{reply:?}"),
        };
        replies.into_iter().map(response).collect()
    }

    /// Sends bursts of patient and fail-fast prewrites on one connection, each followed by `last`.
    /// Returns a prewrite that has failed. Nothing is retried, as if all callers had given up.
    async fn overload(&mut self, last: &[PrewriteRequest]) -> PrewriteRequest {
        let burst = async || {
            let sources = ["", FAIL_FAST].into_iter().cycle().take(PREWRITES);
            let mut requests: Vec<_> = sources.map(|source| self.prewrite(source)).collect();
            requests.extend_from_slice(last);

            let responses = self.send(&requests).await;
            for response in responses.iter().step_by(2).chain(&responses[PREWRITES..]) {
                assert_eq!(response.errors, []);
            }
            has_failed(&responses[PREWRITES - 1]).then(|| requests.swap_remove(PREWRITES - 1))
        };
        eventually("a final error", burst, Option::is_some).await.unwrap()
    }
}

fn has_failed(response: &PrewriteResponse) -> bool {
    response.errors.iter().any(|error| error.retryable.contains("TK5008"))
}

/// Rolls back a prewrite that an overloaded store has rejected. Returns the response to a late copy
/// of that prewrite.
async fn prewrite_after_rollback() -> PrewriteResponse {
    let mut store = SmallStore::start().await;
    let failed = store.overload(&[]).await;

    let rollback = BatchRollbackRequest {
        context: failed.context.clone(),
        start_version: failed.start_version,
        keys: vec![failed.mutations[0].key.clone()],
        ..Default::default()
    };

    // A mutant is thread-local, and the bursts may have moved their connection to another thread.
    let mut client = tikv(&store.server).await;
    let replies = call(&mut client, [Command::BatchRollback(rollback)]).await;
    let [(_, Reply::BatchRollback(response))] = &replies[..] else { panic!("{replies:?}") };
    assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");

    store.send(&[failed]).await.remove(0)
}

#[tokio::test]
async fn only_callers_that_ask_fail_and_their_rollbacks_have_records() {
    let is_blocked = |late: &PrewriteResponse| late.errors.iter().any(|it| it.conflict.is_some());
    let late = prewrite_after_rollback().await;
    assert!(is_blocked(&late), "{late:?}");

    set_mutant(Some("admission_skips_rollback_record"));
    let late = prewrite_after_rollback().await;
    set_mutant(None);
    assert!(!is_blocked(&late), "the rollback should have reached the mutant: {late:?}");
}

#[tokio::test]
async fn repeated_prewrite_that_has_taken_effect_never_fails() {
    let mut store = SmallStore::start().await;
    let mut committed = PrewriteRequest { try_one_pc: true, ..store.prewrite(FAIL_FAST) };
    committed.primary_lock = committed.mutations[0].key.clone();
    let done = [committed, store.prewrite(FAIL_FAST)];

    let responses = store.send(&done).await;
    assert!(responses[0].one_pc_commit_ts > 0 && responses[1].errors.is_empty(), "{responses:?}");
    store.overload(&done).await;
}

#[tokio::test]
async fn caller_that_fails_fast_waits_for_no_live_lock_after_overload() {
    let mut store = SmallStore::start().await;
    let live = store.prewrite("");
    let mut expired = PrewriteRequest { lock_ttl: 1, ..store.prewrite("") };
    expired.start_version -= 60_000 << 18;

    let blocked =
        [(&live, FAIL_FAST), (&live, ""), (&expired, FAIL_FAST)].map(|(holder, source)| {
            PrewriteRequest { mutations: holder.mutations.clone(), ..store.prewrite(source) }
        });
    store.send(&[live, expired]).await;
    let sees_lock = |response: &PrewriteResponse| response.errors[0].locked.is_some();
    assert!(store.send(&blocked).await.iter().all(sees_lock));

    store.overload(&[]).await;
    let responses = store.send(&blocked).await;
    assert!(has_failed(&responses[0]) && responses[1..].iter().all(sees_lock), "{responses:?}");
}

#[tokio::test]
async fn raw_client_asks_to_fail_fast_in_its_user_agent() {
    let SmallStore { server, context, .. } = SmallStore::start().await;
    let endpoint = Channel::from_shared(format!("http://{}", server.ready().store().unwrap()));
    let channel = endpoint.unwrap().user_agent("fail_fast").unwrap().connect().await.unwrap();
    let mut client = TikvClient::new(channel);

    let put = RawPutRequest {
        context: Some(context),
        key: "k".into(),
        value: "v".into(),
        ..Default::default()
    };
    let burst = async || {
        let replies = call(&mut client, vec![Command::RawPut(put.clone()); PREWRITES]).await;
        replies.iter().any(|it| matches!(&it.1, Reply::RawPut(put) if put.error.contains("TK5008")))
    };
    eventually("a final error", burst, |has_failed| *has_failed).await;
}
