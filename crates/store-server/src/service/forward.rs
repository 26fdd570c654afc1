//! Request forwarding. A client that cannot reach a store can send its calls through another store.
//!
//! The `tikv-forwarded-host` header holds the address of the target store. The call is forwarded
//! unchanged, including streams, and the target's response or the connection error is returned to
//! the client.
//!
//! Calls are forwarded only to stores of this cluster, so that a store cannot be used as an open
//! proxy. Forwarding grants no extra permissions, because the target authorizes the original
//! caller.

use std::{collections::BTreeMap, sync::Arc};

use http::{HeaderName, Request, Response};
use rpc::net::mux::{RequestBody, forward};
use tonic::{Status, body::Body, transport::Channel};
use types::{limits, sync::Mutex};

use crate::scheduler_client::SchedulerClient;

/// The header that holds the address of a call's target store.
const FORWARDED_HOST: HeaderName = HeaderName::from_static("tikv-forwarded-host");

/// Forwards calls to other stores. Clones share the connections.
#[derive(Clone, Debug)]
pub(crate) struct Forwarding(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    scheduler: SchedulerClient,
    /// This store's advertised address.
    local_address: String,
    /// One cached channel per target address.
    channels: Mutex<BTreeMap<String, Channel>>,
}

impl Forwarding {
    pub(crate) fn new(scheduler: SchedulerClient, local_address: String) -> Forwarding {
        Forwarding(Arc::new(Inner { scheduler, local_address, channels: Mutex::default() }))
    }

    /// Returns the address to forward `request` to, or `None` if this store should serve the
    /// request.
    pub(crate) fn target<B>(&self, request: &Request<B>) -> Option<String> {
        let target = request.headers().get(FORWARDED_HOST)?;
        let target = String::from_utf8_lossy(target.as_bytes());
        (!target.is_empty() && target != self.0.local_address).then(|| target.into_owned())
    }

    /// Forwards a call to the store at `target`. The forwarding header is removed, so the call is
    /// not forwarded again.
    pub(crate) async fn call(
        &self,
        target: String,
        mut request: Request<RequestBody>,
    ) -> Response<Body> {
        let channel = match self.channel(&target).await {
            Ok(channel) => channel,
            Err(status) => return status.into_http(),
        };
        request.headers_mut().remove(FORWARDED_HOST);
        forward(channel, request).await.unwrap_or_else(|reason| {
            // The store may have left the cluster, so the next call checks the address again.
            self.0.channels.lock().remove(&target);
            Status::unavailable(format!(
                "cannot forward request to the store at {target}: {reason}"
            ))
            .into_http()
        })
    }

    async fn channel(&self, target: &str) -> Result<Channel, Status> {
        if let Some(channel) = self.0.channels.lock().get(target) {
            return Ok(channel.clone());
        }

        let stores = self.0.scheduler.stores().await.map_err(|error| {
            Status::unavailable(format!("cannot fetch the store list from the scheduler: {error}"))
        })?;
        if !stores.iter().any(|(_, address)| address == target) {
            let reason =
                format!("cannot forward request to {target}: it is not a store of this cluster");
            return Err(Status::invalid_argument(reason));
        }

        let security = self.0.scheduler.security();
        let channel = client::dial::Dialer::to(target, limits::TRANSPORT_DIAL_TIMEOUT, security)
            .map_err(|error| Status::invalid_argument(error.to_string()))?
            .connect_lazy();
        Ok(self.0.channels.lock().entry(target.to_owned()).or_insert(channel).clone())
    }
}
