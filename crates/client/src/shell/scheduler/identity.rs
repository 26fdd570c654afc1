//! Decides which cluster a client belongs to.
//!
//! If the first response decided, the clients with endpoints of two clusters would divide their
//! writes between both. The endpoints that respond must therefore agree.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use proto::pdpb;
use tokio::time::timeout;
use tonic::Status;
use types::{ClusterId, Code};

use super::{RpcFuture, Scheduler, advertised_addresses, cluster_id_of, get_members, with_timeout};
use crate::{Error, error::EndpointFailure};

/// How long to wait after the first response for the endpoints that it does not list as members. A
/// silent endpoint delays each connection by this time. A round trip across the world takes a third.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(1);

impl Scheduler {
    /// Sends `GetMembers` to all addresses concurrently, and returns the cluster ID that they report.
    pub(super) fn fetch_cluster_id(&self) -> RpcFuture<'_, ClusterId> {
        Box::pin(async move {
            let mut pending = self.in_order();
            let mut requests = FuturesUnordered::new();
            for address in pending.clone() {
                let channel = self.channel(&address)?;
                requests.push(async move {
                    let result = with_timeout(self.timeout, get_members(channel)).await;
                    let result =
                        result.and_then(|response| Ok((cluster_id_of(&response)?, response)));
                    (address, result)
                });
            }

            let mut failures = Vec::new();
            let (first, cluster_id, response) = loop {
                let Some((endpoint, result)) = requests.next().await else {
                    failures.sort_unstable_by(|a: &EndpointFailure, b| a.endpoint.cmp(&b.endpoint));
                    return Err(Error::SchedulerUnreachable { failures });
                };
                pending.retain(|address| *address != endpoint);
                match result {
                    Ok((cluster_id, response)) => break (endpoint, cluster_id, response),
                    Err(reason) => failures.push(EndpointFailure { endpoint, reason }),
                }
            };

            // The cluster vouches for its members, so a member that is down causes no delay.
            let members = advertised_addresses(&response);
            pending.retain(|address| !members.contains(address));
            let find_other_cluster = async {
                while !pending.is_empty() {
                    let (endpoint, result) = requests.next().await?;
                    pending.retain(|address| *address != endpoint);
                    if let Ok((other_id, _)) = result
                        && other_id != cluster_id
                    {
                        return Some((endpoint, other_id));
                    }
                }
                None
            };
            if let Ok(Some((other, other_id))) =
                timeout(AGREEMENT_TIMEOUT, find_other_cluster).await
            {
                let message = format!(
                    "the endpoints belong to different clusters: {first} is in cluster {cluster_id}, \
                     and {other} is in cluster {other_id}; list the endpoints of one cluster"
                );
                return Err(Error::refused(Code::ClusterMismatch, message));
            }

            self.members.lock().record_first_response(first, &response);
            Ok(cluster_id)
        })
    }

    /// Rejects a response from another cluster. A scheduler serves some RPCs, such as `GetMembers`,
    /// without checking the cluster ID of the request.
    pub(super) fn check_cluster(
        &self,
        header: Option<&pdpb::ResponseHeader>,
    ) -> Result<(), Status> {
        let expected = self.cluster_id().0;
        match header.map_or(0, |header| header.cluster_id) {
            found if found == 0 || found == expected => Ok(()),
            found => Err(Status::failed_precondition(format!(
                "the endpoint now belongs to cluster {found}, not to cluster {expected}"
            ))),
        }
    }
}
