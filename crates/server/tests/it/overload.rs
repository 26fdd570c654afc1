//! Tests what clients and operators see of an overloaded store.

use std::cell::Cell;

use eventually::{WithDeadline, eventually};
use proto::{
    kvrpcpb::{Context, RawBatchGetRequest, RawPutRequest, ResourceControlContext},
    tikvpb::{
        BatchCommandsRequest,
        batch_commands_request::{Request, request::Cmd as Command},
        batch_commands_response::response::Cmd as Reply,
    },
};
use server::Server;
use testkit::http::http;
use types::{ApiMode, Bytes};

use crate::common::{cluster, context, metric, tikv};

/// More puts than an idle store admits at once.
const PUTS: u64 = 1500;

/// Sends puts of new keys in one message, and returns how many were rejected. Checks that exactly
/// the other keys exist afterwards.
async fn burst(server: &Server, round: u64, tinykv_timeout_ms: u32) -> u64 {
    let route = context(server, b"").await;
    let group = ResourceControlContext { resource_group_name: "etl".into(), ..Default::default() };
    let context = Context {
        tinykv_timeout_ms,
        resource_control_context: Some(group.into()),
        ..route.clone()
    };

    let key = |id: u64| Bytes::from(format!("{round}/{id:04}"));
    let put = |id| RawPutRequest {
        context: Some(context.clone()),
        key: key(id),
        value: "v".into(),
        ..Default::default()
    };
    let batch = BatchCommandsRequest {
        request_ids: (0..PUTS).collect(),
        requests: (0..PUTS).map(|id| Request { cmd: Some(Command::RawPut(put(id))) }).collect(),
        ..Default::default()
    };

    let mut client = tikv(server).await;
    let mut stream = client.batch_commands(tokio_stream::iter([batch])).await.unwrap().into_inner();
    let mut written = Vec::new();
    while let Some(message) = stream.message().with_deadline().await.unwrap() {
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            let Some(Reply::RawPut(response)) = response.cmd else { panic!("{response:?}") };
            match response.region_error {
                Some(error) => assert!(
                    error.server_is_busy.is_some() && error.stale_command.is_some(),
                    "{error:?}"
                ),
                None => written.push(key(id)),
            }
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
async fn rejected_writes_have_no_effect_and_operators_see_their_client() {
    let server = cluster(ApiMode::V1).await;
    assert_eq!(burst(&server, 0, 0).await, 0, "a burst should only wait");

    // These writes expire in the queue.
    let round = Cell::new(0);
    let rejected = Cell::new(0);
    let faults = async || http(server.ready().scheduler, "GET", "/pd/api/v1/faults", "").await.1;
    let overload = async || {
        round.set(round.get() + 1);
        rejected.set(rejected.get() + burst(&server, round.get(), 1).await);
        faults().await
    };
    let report = eventually("the overload", overload, |report| report.contains("overloaded")).await;

    assert!(report.contains("in resource group etl"), "{report}");
    assert_eq!(metric(&server, "tinykv_admission_rejected_total").await, rejected.get() as f64);
    assert_eq!(http(server.ready().status(), "GET", "/readyz", "").await.0, 200);
    eventually("the recovery", faults, |report| !report.contains("overloaded")).await;
}
