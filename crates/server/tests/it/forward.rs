//! Tests request forwarding between stores, which clients use when they cannot reach the target
//! store directly.

use proto::tikvpb::{
    batch_commands_request::request::Cmd as Command,
    batch_commands_response::response::Cmd as Reply, tikv_client::TikvClient,
};
use testkit::WithDeadline;
use testkit::wire;
use tonic::{Code, Request};
use types::ApiMode;

use crate::common::{cluster_with, context, dial};

fn for_store<T>(address: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("tikv-forwarded-host", address.parse().unwrap());
    request
}

#[tokio::test]
async fn forwards_calls_and_streams_to_named_store() {
    let server = cluster_with(ApiMode::V1, |config| {
        config.node.stores = 2;
        // Keep the leader on the first store.
        config.schedule.leader_schedule_limit = 0;
    })
    .await;
    let context = Some(context(&server, b"").await);
    let ready = server.ready();
    let first = &ready.store_addresses[0];
    let mut second = TikvClient::new(dial(Some(ready.stores[1])).await);
    let put = wire::raw_put(context.clone(), "k".into(), "v".into());
    let rejected = second.raw_put(put.clone()).await.unwrap().into_inner().region_error.unwrap();
    assert!(rejected.store_not_match.is_some(), "{rejected:?}");
    let forwarded = second.raw_put(for_store(first, put)).await.unwrap().into_inner();
    assert_eq!((forwarded.region_error, &forwarded.error[..]), (None, ""));

    let get = wire::raw_get(context, "k".into());
    let batch = wire::batch(1, Command::RawGet(get.clone()));
    let batches = for_store(first, tokio_stream::iter([batch]));
    let mut responses = second.batch_commands(batches).await.unwrap().into_inner();
    let response = responses.message().with_deadline().await.unwrap().unwrap();
    assert!(matches!(&response.responses[0].cmd, Some(Reply::RawGet(found)) if found.value == "v"));

    // The store does not forward to addresses outside the cluster, such as this test's own socket.
    let other = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = other.local_addr().unwrap().to_string();
    let rejected = second.raw_get(for_store(&address, get)).await.unwrap_err();
    assert_eq!(rejected.code(), Code::InvalidArgument, "{rejected}");
}
