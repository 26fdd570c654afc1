//! Lists the scheduler members and finds the leader.

use std::{sync::Arc, time::Duration};

use client::dial;
use proto::pdpb::{self, pd_client::PdClient};
use rpc::TIKV_VERSION;
use tokio::time::timeout;
use tonic::{Status, transport::Channel};
use types::sync::Mutex;

use super::{PdService, status};
use crate::members::DIAL_TIMEOUT;

/// Timeout for a member to confirm that it is the leader.
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to wait before checking again, after the presumed leader has failed to confirm that it
/// is the leader. The wait ends early if the leader changes.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The address of the scheduler leader, and a cached gRPC channel to that address.
pub(super) type LeaderChannel = Arc<Mutex<Option<(String, Channel)>>>;

/// A scheduler member as reported to clients.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// The member's `node.name`.
    pub name: String,
    /// The member's ID in the scheduler's Raft group.
    pub id: u64,
    /// The `host:port` that clients connect to.
    pub client_address: String,
    /// True if the member is not a voter yet, or its promotion is not confirmed yet.
    pub is_learner: bool,
    /// The healthy voter with the highest priority becomes the leader.
    pub leader_priority: i32,
}

/// All scheduler members, and the leader if one is known.
pub(crate) type Members = (Vec<Member>, Option<Member>);

impl Member {
    /// Returns the member's plaintext URL.
    pub fn client_url(&self) -> String {
        format!("http://{}", self.client_address)
    }

    pub(super) fn to_proto(&self) -> pdpb::Member {
        pdpb::Member {
            name: self.name.clone(),
            member_id: self.id,
            leader_priority: self.leader_priority,
            peer_urls: vec![self.client_url()],
            client_urls: vec![self.client_url()],
            binary_version: format!("v{TIKV_VERSION}"),
            ..pdpb::Member::default()
        }
    }
}

impl PdService {
    /// Returns all scheduler members and the leader. Waits up to `max_wait` for the leader to
    /// confirm that it is still the leader.
    ///
    /// Without this confirmation, the result could name a leader that has just crashed or has
    /// restarted as a follower. Some clients give up if they are sent to such a member.
    pub(crate) async fn members_within(&self, max_wait: Duration) -> Result<Members, Status> {
        let mut leadership = self.scheduler.leadership();
        let found = timeout(max_wait, async {
            loop {
                if leadership.wait_for(|leadership| leadership.has_leader_address).await.is_err() {
                    return self.members();
                }

                let members = self.members()?;
                let is_serving = leadership.borrow().is_serving;
                // Do not report a leader until it is ready to serve. A newly elected leader rejects
                // requests until it has caught up on its log.
                let is_confirmed = match &members.1 {
                    Some(leader) if leader.id == self.member.id => is_serving,
                    Some(leader) => self.confirm_leader(leader).await,
                    None => false,
                };
                if is_confirmed {
                    return Ok(members);
                }

                let _ = timeout(LEADER_CHECK_INTERVAL, leadership.changed()).await;
            }
        });

        found.await.unwrap_or_else(|_| self.members())
    }

    /// Asks a member whether it is the leader. A member that is not the leader may delay its
    /// response until a leader is elected.
    async fn confirm_leader(&self, member: &Member) -> bool {
        let Ok(channel) = self.channel(&member.client_address) else { return false };
        let mut client = PdClient::new(channel);
        let request = client.get_members(pdpb::GetMembersRequest::default());
        let Ok(Ok(response)) = timeout(LEADER_CHECK_TIMEOUT, request).await else { return false };
        response.get_ref().leader.as_ref().is_some_and(|leader| leader.member_id == member.id)
    }

    /// Returns a channel to the leader at `address`, reusing the cached channel if possible.
    ///
    /// # Errors
    /// Returns an error message if `address` is invalid.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, String> {
        let mut cached = self.leader_channel.lock();
        if let Some((known, channel)) = &*cached
            && known == address
        {
            return Ok(channel.clone());
        }
        let channel = dial::Dialer::to(address, DIAL_TIMEOUT, &self.security);
        let channel = channel.map_err(|error| error.to_string())?.connect_lazy();
        *cached = Some((address.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// Returns the members and the leader according to this member's local state. Names and
    /// addresses come from the replicated member list, so every member reports the same values.
    pub fn members(&self) -> Result<Members, Status> {
        let known = self.scheduler.inspect(|core| {
            let voters = core.confirmed_voters();
            let members = core.state().members().values().map(|member| Member {
                name: member.name.clone(),
                id: member.id,
                client_address: member.address.clone(),
                is_learner: !voters.contains(&member.id),
                leader_priority: core.state().leader_priority(member.id),
            });
            let own_priority = core.state().leader_priority(self.member.id);
            (members.collect::<Vec<_>>(), core.leader(), own_priority)
        });
        let (mut members, leader, own_priority) = known.map_err(status)?;

        if members.is_empty() {
            members.push(Member { leader_priority: own_priority, ..self.member.clone() });
        }
        let leader = members.iter().find(|member| Some(member.id) == leader).cloned();
        Ok((members, leader))
    }
}
