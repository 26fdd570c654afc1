//! Monitors a store's link to the scheduler leader.
//!
//! A store probes the leader about once a second. If only the direct link is broken, the probe finds
//! another member that forwards the store's requests. If the leader is not reachable in any way,
//! requests fail at once instead of waiting for their timeouts. A client that never probes always
//! connects directly, and always waits.

use std::time::Duration;

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use proto::pdpb::{self, pd_client::PdClient};
use tokio::time::Instant;
use tonic::{
    Request, Status,
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};
use types::Code;

use super::{Scheduler, get_members, should_fail_over, with_timeout};
use crate::{Error, Result, error::is_not_leader};

/// The timeout for one probe of one of several members.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The leader counts as unreachable once probes have failed for longer than an election takes.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(4);

/// A request to a responsive leader may take this many times the client's timeout. The default of
/// 15 s covers several slow fsyncs.
const SLOW_REQUEST_FACTOR: u32 = 5;

/// A member that forwards requests to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Relay {
    pub(super) member: String,
    leader_url: AsciiMetadataValue,
}

/// A channel to a member, which may be asked to forward each request.
pub(crate) type MemberChannel = InterceptedService<Channel, ForwardTo>;

/// Adds PD's forwarding header with the leader's URL, if there is one.
#[derive(Clone, Debug)]
pub(crate) struct ForwardTo(Option<AsciiMetadataValue>);

impl Interceptor for ForwardTo {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(url) = &self.0 {
            request.metadata_mut().insert("pd-forwarded-host", url.clone());
        }
        Ok(request)
    }
}

pub(super) fn member_channel(channel: Channel, relay: Option<&Relay>) -> MemberChannel {
    InterceptedService::new(channel, ForwardTo(relay.map(|relay| relay.leader_url.clone())))
}

/// Returns true if `status` means that a relay could not deliver a request to the leader.
pub(super) fn is_relay_failure(status: &Status) -> bool {
    should_fail_over(status) || is_not_leader(status.message())
}

impl Scheduler {
    /// Checks whether the leader responds, and chooses between the direct link and a relay.
    #[doc(hidden)]
    pub fn probe_leader(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let started = Instant::now();
            let mut is_direct = self.probe_directly().await;
            let relay = if is_direct { None } else { self.find_relay().await };
            if relay.is_some() && !self.is_forwarded() {
                // The leader may have been elected just after the direct probe.
                is_direct = self.probe_directly().await;
            }
            let is_reachable = is_direct || relay.is_some();
            self.members.lock().relay = relay.filter(|_| !is_direct);

            if is_reachable {
                self.record_reachable();
                return true;
            }

            // One failure is not enough: this process may have been paused during the probe.
            let mut members = self.members.lock();
            match members.failing_since {
                None => members.failing_since = Some(started),
                Some(since) if since.elapsed() >= UNREACHABLE_AFTER => {
                    self.is_unreachable.send_replace(true);
                }
                Some(_) => {}
            }
            false
        })
    }

    /// Returns true if another member forwards this client's requests to the leader.
    #[doc(hidden)]
    pub fn is_forwarded(&self) -> bool {
        self.members.lock().relay.is_some()
    }

    /// Awaits `request`, but fails as soon as probes have shown that the leader is unreachable.
    #[doc(hidden)]
    pub async fn unless_unreachable<T>(
        &self,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut is_unreachable = self.is_unreachable.subscribe();
        tokio::select! {
            biased;
            _ = is_unreachable.wait_for(|is_unreachable| *is_unreachable) => {
                let message = "the scheduler leader is unreachable".to_owned();
                Err(Error::Scheduler { code: Code::SchedulerUnreachable, message })
            }
            result = request => result,
        }
    }

    /// Awaits a request to the member at `address`, and returns `None` if it times out.
    ///
    /// A request that waits for a slow disk would fare no better on a retry. `time_limit` therefore
    /// restarts whenever a probe shows that the member still reaches or is the leader.
    pub(in crate::shell) async fn attempt<T>(
        &self,
        address: &str,
        time_limit: Duration,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let expired = async {
            let started = Instant::now();
            while started.elapsed() < self.timeout.saturating_mul(SLOW_REQUEST_FACTOR) {
                let since = Instant::now();
                let deadline = tokio::time::sleep(time_limit);
                tokio::time::sleep(time_limit / 2).await;

                tokio::select! {
                    Some(()) = Box::pin(self.confirm_leader(address, since)) => {}
                    () = deadline => return,
                }
            }
        };
        tokio::select! {
            biased;
            response = request => Some(response),
            () = expired => None,
        }
    }

    /// Checks that the member at `address` has reached the leader after `since`. Slow requests share
    /// one probe, so that they do not add to the load of an overloaded leader.
    async fn confirm_leader(&self, address: &str, since: Instant) -> Option<()> {
        let mut last = self.last_confirmation.lock().await;
        if last.as_ref().is_some_and(|(member, at)| member == address && *at > since) {
            return Some(());
        }

        let relay = self.members.lock().relay.clone().filter(|it| it.member == address);
        self.ping(address, relay.as_ref()).await?;
        *last = Some((address.to_owned(), Instant::now()));
        Some(())
    }

    pub(super) fn record_reachable(&self) {
        let mut members = self.members.lock();
        if members.failing_since.take().is_some() {
            self.is_unreachable.send_replace(false);
        }
    }

    /// Probes the preferred member, and then all others.
    async fn probe_directly(&self) -> bool {
        let addresses = self.in_order();
        let Some((preferred, others)) = addresses.split_first() else { return false };
        if self.ping(preferred, None).await.is_some() {
            return true;
        }
        first_found(others.iter().map(|address| self.ping(address, None)).collect()).await.is_some()
    }

    /// Returns the current relay if it still works, or else the first member that reaches the leader.
    async fn find_relay(&self) -> Option<Relay> {
        let current = self.members.lock().relay.clone();
        if let Some(relay) = current
            && self.ping(&relay.member, Some(&relay)).await.is_some()
        {
            return Some(relay);
        }
        if self.is_single_member() {
            return None;
        }
        first_found(self.in_order().into_iter().map(|member| self.try_relay(member)).collect())
            .await
    }

    async fn try_relay(&self, member: String) -> Option<Relay> {
        let request = get_members(self.channel(&member).ok()?);
        let leader = with_timeout(PROBE_TIMEOUT, request).await.ok()?.leader?;
        let relay = Relay { member, leader_url: leader.client_urls.first()?.parse().ok()? };
        self.ping(&relay.member, Some(&relay)).await?;
        Some(relay)
    }

    /// Sends a request that only the leader serves. Returns `None` if it fails.
    async fn ping(&self, address: &str, relay: Option<&Relay>) -> Option<()> {
        let mut pd = PdClient::new(member_channel(self.channel(address).ok()?, relay));
        let request = pdpb::IsBootstrappedRequest { header: self.header() };

        // Only a probe ends the unreachable state, so it must then succeed on a slow leader too.
        let waits_longer = self.is_single_member() || *self.is_unreachable.borrow();
        let timeout = if waits_longer { self.timeout } else { PROBE_TIMEOUT };
        with_timeout(timeout, pd.is_bootstrapped(request)).await.ok().map(drop)
    }
}

async fn first_found<T>(
    mut probes: FuturesUnordered<impl Future<Output = Option<T>>>,
) -> Option<T> {
    loop {
        if let Some(found) = probes.next().await? {
            return Some(found);
        }
    }
}
