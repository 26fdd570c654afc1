//! Calls that a client asks this store to pass on, because it does not reach the store that they are for.
//!
//! The header `tikv-forwarded-host` has the address of that store. The call goes on as it is, streams included, and what that
//! store says comes back, also that it is not there. Only stores of the cluster are called: a store is no way into a network.
//! It lends no rights either: the other store looks at those of whoever has sent the call.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use http::{HeaderName, Request, Response};
use hyper::body::Incoming;
use rpc::net::mux::pass_on;
use tonic::{Status, body::Body, transport::Channel};
use types::limits;

use crate::scheduler_client::SchedulerClient;

/// Names the store that a call is for.
const FORWARDED_HOST: HeaderName = HeaderName::from_static("tikv-forwarded-host");

/// Passes calls on. Clones share connections.
#[derive(Clone, Debug)]
pub(crate) struct Forwarding(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    placement: SchedulerClient,
    /// What others dial to reach this store.
    own: String,
    /// One connection to each store that was asked for.
    channels: Mutex<BTreeMap<String, Channel>>,
}

impl Forwarding {
    pub(crate) fn new(placement: SchedulerClient, own: String) -> Forwarding {
        Forwarding(Arc::new(Inner { placement, own, channels: Mutex::default() }))
    }

    /// The address of the store that a call is for, if it is not this one.
    pub(crate) fn target<B>(&self, request: &Request<B>) -> Option<String> {
        let target = request.headers().get(FORWARDED_HOST)?;
        let target = String::from_utf8_lossy(target.as_bytes());
        (!target.is_empty() && target != self.0.own).then(|| target.into_owned())
    }

    /// Passes a call on to the store at `target`, which is told of no other.
    pub(crate) async fn call(
        &self,
        target: String,
        mut request: Request<Incoming>,
    ) -> Response<Body> {
        let channel = match self.channel(&target).await {
            Ok(channel) => channel,
            Err(status) => return status.into_http(),
        };
        request.headers_mut().remove(FORWARDED_HOST);
        pass_on(channel, request).await.unwrap_or_else(|why| {
            Status::unavailable(format!("the store at {target} does not answer: {why}")).into_http()
        })
    }

    async fn channel(&self, target: &str) -> Result<Channel, Status> {
        if let Some(channel) = self.channels().get(target) {
            return Ok(channel.clone());
        }
        let known = self.0.placement.stores().await.map_err(|error| {
            Status::unavailable(format!(
                "the scheduler does not say which stores there are: {error}"
            ))
        })?;
        if !known.iter().any(|(_, address)| address == target) {
            let why =
                format!("calls are passed on to stores of this cluster only, not to {target}");
            return Err(Status::invalid_argument(why));
        }
        let security = self.0.placement.security();
        let channel = client::dial::Way::to(target, limits::TRANSPORT_DIAL_TIMEOUT, security)
            .map_err(|error| Status::invalid_argument(error.to_string()))?
            .connect_lazy();
        Ok(self.channels().entry(target.to_owned()).or_insert(channel).clone())
    }

    fn channels(&self) -> MutexGuard<'_, BTreeMap<String, Channel>> {
        self.0.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
