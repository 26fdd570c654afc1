//! Tests what clients and operators see of an overloaded store.

use eventually::{WithDeadline, eventually};
use proto::{
    kvrpcpb::{
        BatchRollbackRequest, Context, Mutation, MvccGetByKeyRequest, PrewriteRequest,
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
use tonic::transport::Channel;
use types::{ApiMode, Bytes};

use crate::common::{cluster, cluster_with, context, metric, now, tikv};

/// More puts than an idle store admits at once.
const PUTS: u64 = 1500;

/// More scans than the read pool runs at once.
const SCANS: usize = 32;

/// A timeout that no request of these tests reaches.
const PATIENT_MS: u32 = 60_000;

/// More prewrites than a connection may queue in a store with little memory.
const PREWRITES: u64 = 4000;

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

#[tokio::test]
async fn client_that_never_retries_has_its_transactions_aborted() {
    let server = cluster_with(ApiMode::V1, |config| config.memory.limit.0 = 64 << 20).await;
    let context = Some(context(&server, b"").await);
    let mut client = tikv(&server).await;

    let key = |ts: u64| Bytes::from(ts.to_string());
    let prewrite = |start_version| {
        Command::Prewrite(PrewriteRequest {
            context: context.clone(),
            mutations: vec![Mutation { key: key(start_version), ..Default::default() }],
            primary_lock: key(start_version),
            start_version,
            lock_ttl: 600_000,
            ..Default::default()
        })
    };

    // Each burst returns one locked and one aborted transaction, if it has both.
    let mut first_ts = now(&server).await;
    let mut has_backed_off = false;
    let burst = async || {
        first_ts -= PREWRITES;
        let mut locked = None;
        let mut aborted = None;
        for (id, reply) in call(&mut client, (first_ts..first_ts + PREWRITES).map(prewrite)).await {
            let Reply::Prewrite(response) = reply else { panic!("{reply:?}") };
            if let Some(error) = response.errors.first() {
                assert!(has_backed_off && error.retryable.contains("TK5008"), "{error:?}");
                aborted = Some(first_ts + id);
            } else if response.region_error.is_some() {
                has_backed_off = true;
            } else {
                locked = Some(first_ts + id);
            }
        }
        locked.zip(aborted)
    };
    let (locked, aborted) = eventually("an abort", burst, Option::is_some).await.unwrap();

    // Only the rollback of the aborted prewrite itself may omit its record.
    for (start_version, key, records) in
        [(locked, key(locked), 1), (aborted, "delayed".into(), 1), (aborted, key(aborted), 0)]
    {
        let keys = vec![key.clone()];
        let rollback = BatchRollbackRequest {
            context: context.clone(),
            start_version,
            keys,
            ..Default::default()
        };
        let replies = call(&mut client, [Command::BatchRollback(rollback)]).await;
        let [(_, Reply::BatchRollback(response))] = &replies[..] else { panic!("{replies:?}") };
        assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");

        let request = MvccGetByKeyRequest { context: context.clone(), key };
        let info = client.mvcc_get_by_key(request).await.unwrap().into_inner().info.unwrap();
        assert_eq!((info.lock, info.writes.len()), (None, records));
    }
}
