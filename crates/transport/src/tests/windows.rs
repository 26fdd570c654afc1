//! Tests how much of a snapshot can be in flight, which decides its speed between distant sites.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use config::{ByteSize, Config};
use futures_util::future::Either;
use hyper::Request;
use proto::internal::{
    SnapshotDone, SnapshotPart,
    store_transport_server::{StoreTransport, StoreTransportServer},
};
use rpc::{
    net::{
        listen::{self, Protocol},
        mux::{Mux, RequestBody, ResponseFuture},
        windows::Windows,
    },
    process::Process,
};
use tonic::{Response, Status, Streaming};
use tower::Service;
use types::StoreId;

use super::{
    messages::SENDER,
    node::{AddressBook, Node, TestSnapshot},
};
use crate::Counter;

/// A receiver that accepts an offer without compression. It reads nothing, and so never extends the
/// window.
#[derive(Clone, Default)]
struct Unread {
    has_accepted: Arc<AtomicBool>,
}

impl StoreTransport for Unread {
    async fn snapshot(
        &self,
        _request: tonic::Request<Streaming<SnapshotPart>>,
    ) -> Result<Response<SnapshotDone>, Status> {
        if self.has_accepted.swap(true, Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        Ok(Response::new(SnapshotDone { accepts_lz4: false }))
    }
}

impl Mux for Unread {
    fn serve(&self, request: Request<RequestBody>) -> ResponseFuture {
        Either::Left(StoreTransportServer::new(self.clone()).call(request))
    }
}

#[tokio::test]
async fn snapshot_has_megabytes_in_flight() {
    let mut config = Config::default();
    config.memory.limit = ByteSize::gib(1);
    let process = Process::new(Default::default());
    let acceptor = process.acceptor().with_windows(Windows::new(&config));

    let addresses = AddressBook::default();
    let listener = listen::bind("127.0.0.1:0").await.unwrap();
    addresses.set(StoreId(2), listener.local_addr().unwrap().to_string());
    tokio::spawn(listen::serve(listener, Protocol::Http2, Unread::default(), acceptor));

    let sender = Node::start(SENDER, &addresses).await;
    sender.send_snapshot(&TestSnapshot::new(1, StoreId(2), 8 << 20));
    sender.wait_until(|sender| sender.count(Counter::SnapshotBytesSent) > 7 << 20).await;
}
