//! A relay between a client and a cluster of one store, which breaks in the middle of a chosen RPC.

use std::sync::Arc;

use client::Client;
use http_body_util::{BodyExt as _, Full};
use proto::{Wire as _, frame, pdpb};
use tinykv::Cluster;
use tonic::{
    Status,
    body::Body,
    codegen::{
        StdError,
        http::{Request, Response},
    },
    transport::{Channel, Server, server::TcpIncoming},
};
use tower::{ServiceExt as _, service_fn};
use types::{Bytes, sync::Mutex};

/// What happens to an RPC whose caller gets no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The store executes the request.
    LostResponse,
    /// The request stays in the relay until [`Relay::deliver`].
    LateRequest,
}

#[derive(Default)]
struct State {
    /// The fault for the next RPC with this method name.
    next: Option<(&'static str, Fault)>,
    late_request: Option<Request<Full<Bytes>>>,
    /// Whether store requests are rejected, so that a commit cannot check its outcome.
    is_blocked: bool,
}

pub(super) struct Relay {
    address: String,
    scheduler: Channel,
    store: Channel,
    state: Mutex<State>,
}

impl Relay {
    /// Returns a relay, and a client that uses it.
    pub(super) async fn start(cluster: &Cluster) -> (Arc<Relay>, Client) {
        let incoming =
            TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
        let address = incoming.local_addr().unwrap().to_string();
        let [scheduler, store] = [cluster.endpoints(), cluster.stores()].map(|nodes| {
            Channel::from_shared(format!("http://{}", nodes[0])).unwrap().connect_lazy()
        });
        let relay = Arc::new(Relay { address, scheduler, store, state: Mutex::default() });

        let shared = Arc::clone(&relay);
        let service = service_fn(move |request| Arc::clone(&shared).respond(request));
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
        let client = Client::connect([&relay.address], super::options()).await.unwrap();
        (relay, client)
    }

    /// Breaks the next call of `method`. After a prewrite, the relay also blocks until [`Relay::heal`].
    pub(super) fn break_next(&self, method: &'static str, fault: Fault) {
        self.state.lock().next = Some((method, fault));
    }

    pub(super) fn heal(&self) {
        self.state.lock().is_blocked = false;
    }

    /// Sends the late request to the store, if there is one.
    pub(super) async fn deliver(&self) {
        let Some(request) = self.state.lock().late_request.take() else { return };
        self.store.clone().oneshot(request.map(Body::new)).await.unwrap().collect().await.unwrap();
    }

    async fn respond(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, StdError> {
        let path = request.uri().path().to_owned();
        if path.starts_with("/tikvpb") {
            return self.forward_to_store(&path, request).await;
        }

        let response = self.scheduler.clone().oneshot(request).await?;
        if !path.ends_with("/GetStore") {
            return Ok(response);
        }
        let body = response.collect().await?.to_bytes();
        let mut response = pdpb::GetStoreResponse::parse(body.slice(5..)).unwrap();
        response.store.as_mut().unwrap().address = self.address.clone();
        Ok(Response::new(Body::new(Full::new(frame(&response)))))
    }

    async fn forward_to_store(
        &self,
        path: &str,
        request: Request<Body>,
    ) -> Result<Response<Body>, StdError> {
        if self.state.lock().is_blocked {
            return Ok(Status::permission_denied("the relay is blocked").into_http());
        }
        let next = self.state.lock().next.take_if(|(method, _)| path.ends_with(*method));
        let Some((method, fault)) = next else {
            return Ok(self.store.clone().oneshot(request).await?);
        };

        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, Full::new(body.collect().await?.to_bytes()));
        self.state.lock().late_request = Some(request);
        if fault == Fault::LostResponse {
            self.deliver().await;
        }
        self.state.lock().is_blocked = method == "KvPrewrite";
        Ok(Status::unavailable("the connection broke").into_http())
    }
}
