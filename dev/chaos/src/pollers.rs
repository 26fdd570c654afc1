//! Polls every scheduler member directly for timestamps and IDs, like a client with a stale view of
//! the leader.
//!
//! The regular client fails over after one second without a response. These pollers instead keep
//! sending to every member without waiting for earlier responses. They bypass the proxies, so a
//! partitioned member keeps receiving their requests. Requests to a paused member queue in its
//! socket, and the member reads them long after a new leader was elected. If a deposed leader
//! responds with a timestamp or an ID, the value must meet the same guarantees as values from the
//! current leader.

use std::{sync::Arc, time::Duration};

use proto::pdpb::{AllocIdRequest, RequestHeader, ResponseHeader, TsoRequest, pd_client::PdClient};
use testkit::cluster::Cluster;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};
use types::TimeStamp;

use crate::{
    kv::{CallResult, Failure},
    monitor::Monitor,
};

/// The maximum number of in-flight requests per member. At the default poll interval, the
/// limit is reached after a pause of five seconds.
const IN_FLIGHT_MAX: usize = 100;

/// The request timeout, which is longer than any injected pause.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The polling tasks. Dropping this value aborts them.
#[derive(Debug)]
pub struct Pollers {
    _tasks: JoinSet<()>,
}

impl Pollers {
    /// Starts polling every scheduler member of `cluster`. `monitor` checks the returned timestamps
    /// and IDs.
    ///
    /// # Errors
    /// Returns an error if a member's address is invalid.
    pub fn start(
        cluster: &Cluster,
        cluster_id: u64,
        monitor: &Monitor,
        interval: Duration,
    ) -> anyhow::Result<Pollers> {
        let mut tasks = JoinSet::new();
        for node_id in cluster.schedulers() {
            let addr = &cluster.node(node_id).addr;
            let channel = Endpoint::try_from(format!("http://{addr}"))?
                .timeout(REQUEST_TIMEOUT)
                .connect_lazy();
            let member = Member { client: PdClient::new(channel), cluster_id };
            tasks.spawn(member.poll(monitor.clone(), interval));
        }
        Ok(Pollers { _tasks: tasks })
    }
}

#[derive(Clone)]
struct Member {
    client: PdClient<Channel>,
    cluster_id: u64,
}

impl Member {
    async fn poll(self, monitor: Monitor, interval: Duration) {
        let permits = Arc::new(tokio::sync::Semaphore::new(IN_FLIGHT_MAX));
        let mut in_flight = JoinSet::new();
        let mut interval = tokio::time::interval(interval);
        loop {
            interval.tick().await;
            while in_flight.try_join_next().is_some() {}
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
            let member = self.clone();
            let monitor = monitor.clone();
            in_flight.spawn(async move {
                let _permit = permit;
                // Most requests are rejected, because only one member is the leader.
                let _ = monitor.timestamp(member.timestamp()).await;
                let _ = monitor.id(member.id()).await;
            });
        }
    }

    fn header(&self) -> Option<RequestHeader> {
        Some(RequestHeader { cluster_id: self.cluster_id, ..RequestHeader::default() })
    }

    async fn timestamp(&self) -> CallResult<u64> {
        let request = TsoRequest { header: self.header(), count: 1, ..TsoRequest::default() };
        // Keep the request stream open, as a real client does.
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let responses = self.client.clone().tso(requests).await.map_err(rejected)?;
        let response = responses.into_inner().message().await.map_err(rejected)?;
        let response = response
            .ok_or_else(|| Failure::Rejected("the TSO stream ended without a response".into()))?;
        check_header(response.header.as_ref())?;
        let timestamp = response.timestamp.unwrap_or_default();
        let number = |part: i64| u64::try_from(part).unwrap_or_default();
        Ok(TimeStamp::compose(number(timestamp.physical), number(timestamp.logical)).0)
    }

    async fn id(&self) -> CallResult<u64> {
        let request = AllocIdRequest { header: self.header(), ..AllocIdRequest::default() };
        let response = self.client.clone().alloc_id(request).await.map_err(rejected)?.into_inner();
        check_header(response.header.as_ref())?;
        Ok(response.id)
    }
}

/// Treats every RPC error as a definite failure. A timestamp or ID that was never received cannot
/// cause a violation, so no outcome is indeterminate.
fn rejected(status: Status) -> Failure {
    Failure::Rejected(status.to_string())
}

fn check_header(header: Option<&ResponseHeader>) -> CallResult<()> {
    match header.and_then(|header| header.error.as_ref()) {
        Some(error) => Err(Failure::Rejected(error.message.clone())),
        None => Ok(()),
    }
}
