//! Finds scheduler members whose addresses have changed.
//!
//! Member addresses are stored in the replicated member list, and updating that list needs a
//! quorum. If a majority of the members change address at once, they cannot reach each other to
//! form that quorum. A member that cannot reach another member therefore probes every address it
//! knows: those in its configuration, those in the member list, and those that other members
//! report.
//!
//! Using a wrong address is safe. Raft identifies members by ID, and the receiver of each stream
//! checks the cluster ID and the member ID again (see `receive.rs`). A wrong address can delay
//! messages, but it cannot cause the wrong member to accept them.

use std::{collections::BTreeSet, time::Duration};

use config::Config;
use futures_util::{StreamExt, stream::FuturesUnordered};
use rpc::{net::listen, process::Process};
use tokio::time::{Instant, sleep, timeout};

use super::{DIAL_TIMEOUT, LocalMember, join::introduce};

/// Interval between searches for unreachable members while the scheduler group has no leader.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between searches for unreachable members while the scheduler group has a leader.
/// Searches are less frequent in this case, because an unreachable member is more likely to be down
/// than to have a new address.
const SEARCH_INTERVAL_WITH_LEADER: Duration = Duration::from_secs(5);

/// How long the scheduler group may be without a leader before this member logs a warning that
/// lists the unreachable members.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Returns the scheduler addresses from the configuration.
pub(crate) fn seeds(config: &Config) -> Vec<String> {
    let scheduler = &config.scheduler;
    let mut seeds = [&scheduler.initial_cluster[..], &scheduler.join].concat();
    // Use `scheduler.endpoints` only if it was set explicitly. The default address may belong to
    // another cluster's scheduler.
    if scheduler.endpoints != Config::default().scheduler.endpoints {
        seeds.extend_from_slice(&scheduler.endpoints);
    }
    seeds
}

/// Periodically searches for the new addresses of unreachable members, until the process starts
/// shutting down.
pub(crate) async fn run(local_member: LocalMember, seeds: Vec<String>, process: Process) {
    tokio::select! {
        () = search_periodically(&local_member, &seeds) => {}
        () = listen::until_draining(process.phase()) => {}
    }
}

async fn search_periodically(local_member: &LocalMember, seeds: &[String]) {
    let mut leadership = local_member.scheduler.leadership();
    let mut warn_at = Some(Instant::now() + WARN_AFTER);
    loop {
        sleep(SEARCH_INTERVAL).await;
        let mut missing = local_member.take_unreachable();
        let has_leader = leadership.borrow().leader.is_some();
        if !missing.is_empty() || !has_leader {
            search(local_member, seeds, &mut missing).await;
        }

        if has_leader {
            let leaderless = leadership.wait_for(|leadership| leadership.leader.is_none());
            let _ = timeout(SEARCH_INTERVAL_WITH_LEADER, leaderless).await;
            warn_at = Some(Instant::now() + WARN_AFTER);
        } else if !missing.is_empty() && warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            let describe =
                |id| format!("{id} at {}", local_member.address_of(id).unwrap_or_default());
            let members = Vec::from_iter(missing.into_iter().map(describe)).join(", ");
            tracing::warn!(
                members,
                "no scheduler leader, and these members are unreachable: start them, or, if their \
                 addresses have changed, restart this scheduler with the new addresses in \
                 scheduler.initial-cluster or scheduler.join"
            );
        }
    }
}

/// Probes every known scheduler address to find the members whose IDs are in `missing`. When a
/// member responds, records the address it responded at and removes the member from `missing`.
async fn search(local_member: &LocalMember, seeds: &[String], missing: &mut BTreeSet<u64>) {
    let probe = async |address: String| {
        let response = introduce(&address, &local_member.security).await;
        (address, response)
    };
    let mut probed = BTreeSet::from([local_member.address.clone()]);
    let mut candidates = [local_member.addresses(), with_resolved(seeds).await].concat();
    let mut pending = FuturesUnordered::new();

    loop {
        pending.extend(candidates.drain(..).filter(|new| probed.insert(new.clone())).map(&probe));
        let Some((address, response)) = pending.next().await else { return };
        let Some(response) = response else { continue };
        let member = response.member_id;
        if response.cluster_id != local_member.scheduler.cluster_id().0
            || [0, local_member.scheduler.member_id()].contains(&member)
        {
            continue;
        }

        let known = local_member.address_of(member);
        if (missing.remove(&member) || known.is_none()) && known.as_ref() != Some(&address) {
            tracing::info!(member, address, "found a scheduler member at a new address");
            local_member.record_address(member, &address);
        }

        // Also probe the addresses that this member knows.
        candidates = response.member_addresses;
    }
}

/// Returns `addresses` plus, for each host name with several DNS records, all the IP addresses of
/// that name. One DNS name may stand for all scheduler members, and connecting to the name itself
/// would reach only one of them.
pub(super) async fn with_resolved(addresses: &[String]) -> Vec<String> {
    let lookups = addresses.iter().map(async |address| {
        let found = timeout(DIAL_TIMEOUT, tokio::net::lookup_host(address.as_str())).await;
        let found = found.into_iter().flatten().flatten();
        Some(BTreeSet::from_iter(found)).filter(|found| found.len() > 1)
    });
    let resolved = futures_util::future::join_all(lookups).await.into_iter().flatten().flatten();
    addresses.iter().cloned().chain(resolved.map(|addr| addr.to_string())).collect()
}
