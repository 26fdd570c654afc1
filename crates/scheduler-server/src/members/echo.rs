//! Measures the round trips to the other members, and logs the members whose network is slow.

use std::{collections::BTreeMap, time::Duration};

use client::dial::Dialer;
use futures_util::future::join_all;
use proto::internal::{MemberRequest, members_client::MembersClient};
use rpc::{net::listen, process::Process};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use types::health::network::Latency;

use super::LocalMember;

const INTERVAL: Duration = Duration::from_secs(1);

/// A slower member counts as unreachable. A round must end before the other links expire.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Probes the other members until the process starts shutting down.
pub(crate) async fn run(local: LocalMember, process: Process) {
    let mut channels = BTreeMap::new();
    let mut was_slow = BTreeMap::new();
    loop {
        let mut ids = local.other_member_ids();
        ids.retain(|&id| matches!(local.scheduler.inspect(|core| core.is_removed(id)), Ok(false)));
        let probes = join_all(ids.into_iter().map(|id| probe(&local, id, channels.remove(&id))));
        tokio::select! {
            (open, ()) = async { tokio::join!(probes, sleep(INTERVAL)) } => {
                channels = open.into_iter().flatten().collect();
            }
            () = listen::until_draining(process.phase()) => return,
        }

        let slow = local.scheduler.inspect(|core| core.slow_members()).unwrap_or_default();
        for (member, round_trip) in slow.iter().filter(|(id, _)| !was_slow.contains_key(*id)) {
            tracing::warn!(member, ?round_trip, "scheduler member has a slow network");
        }
        was_slow = slow;
    }
}

/// Measures one round trip. Returns the channel for reuse if the member has responded.
async fn probe(local: &LocalMember, id: u64, channel: Option<Channel>) -> Option<(u64, Channel)> {
    let echo = async {
        let channel = match channel {
            Some(channel) => channel,
            None => {
                let address = local.address_of(id).ok_or("no known address")?;
                Dialer::to(&address, TIMEOUT, &local.security)?.connect().await?
            }
        };

        let request = MemberRequest { cluster_id: local.scheduler.cluster_id().0, member_id: id };
        let started = Instant::now();
        let response = MembersClient::new(channel.clone()).echo(request).await?.into_inner();
        let baseline_ms = response.baseline_round_trip_ms;
        let latency = response.round_trip_ms.map(|ms| Latency::from_millis(ms, baseline_ms));
        local.scheduler.report_round_trip(id, started.elapsed(), latency);
        local.scheduler.report_disk_health(id, response.is_disk_healthy);
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>((id, channel))
    };

    let result = timeout(TIMEOUT, echo).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.inspect_err(|error| tracing::debug!(member = id, %error, "echo failed")).ok()
}
