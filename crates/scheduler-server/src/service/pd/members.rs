//! Who the members are, and which of them leads.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use client::dial;
use proto::pdpb::{self, pd_client::PdClient};
use rpc::TIKV_VERSION;
use tokio::time::timeout;
use tonic::{Status, transport::Channel};

use super::{PdService, status};
use crate::members::DIAL_TIMEOUT;

/// How long a leader may take to say that it leads.
const ANSWER_MAX: Duration = Duration::from_millis(500);

/// The time between two questions to one that does not say so, unless another one leads before.
const PAUSE: Duration = Duration::from_millis(50);

/// The way to a leader, by its address.
pub(super) type Way = Arc<Mutex<Option<(String, Channel)>>>;

/// Who a scheduler member is, as clients see it.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) id: u64,
    /// What clients dial: `host:port`.
    pub(crate) client_address: String,
    /// It has no vote yet.
    pub(crate) is_learner: bool,
}

/// All members, and the one that leads.
pub(crate) type Members = (Vec<Member>, Option<Member>);

impl Member {
    pub(crate) fn client_url(&self) -> String {
        format!("http://{}", self.client_address)
    }

    pub(super) fn to_proto(&self) -> pdpb::Member {
        pdpb::Member {
            name: self.name.clone(),
            member_id: self.id,
            peer_urls: vec![self.client_url()],
            client_urls: vec![self.client_url()],
            binary_version: format!("v{TIKV_VERSION}"),
            ..pdpb::Member::default()
        }
    }
}

impl PdService {
    /// All members and the one that leads, by its own word: whoever is sent to one that has just died, or is back and does not lead
    /// any more, may give up. While there is none, this waits, but no longer than `patience`.
    pub(crate) async fn members_within(&self, patience: Duration) -> Result<Members, Status> {
        let mut leadership = self.scheduler.leadership();
        let found = timeout(patience, async {
            loop {
                if leadership.wait_for(|leadership| leadership.is_located).await.is_err() {
                    return self.members();
                }
                let members = self.members()?;
                let serves = leadership.borrow().serves;
                // One that has just been elected refuses its clients until it knows everything.
                let leads = match &members.1 {
                    Some(leader) if leader.id == self.member.id => serves,
                    Some(leader) => self.leads(leader).await,
                    None => false,
                };
                if leads {
                    return Ok(members);
                }
                let _ = timeout(PAUSE, leadership.changed()).await;
            }
        });
        found.await.unwrap_or_else(|_| self.members())
    }

    /// Asks a member whether it leads. One that does not waits for the next leader before it answers.
    async fn leads(&self, member: &Member) -> bool {
        let Ok(channel) = self.channel(&member.client_address) else { return false };
        let mut member_itself = PdClient::new(channel);
        let asked = member_itself.get_members(pdpb::GetMembersRequest::default());
        let Ok(Ok(answer)) = timeout(ANSWER_MAX, asked).await else { return false };
        answer.get_ref().leader.as_ref().is_some_and(|leader| leader.member_id == member.id)
    }

    /// A connection to the leader at `address`.
    ///
    /// # Errors
    /// The address is none, for this reason.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, String> {
        let mut way = self.way.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((known, channel)) = &*way
            && known == address
        {
            return Ok(channel.clone());
        }
        let channel = dial::Way::to(address, DIAL_TIMEOUT, &self.security);
        let channel = channel.map_err(|error| error.to_string())?.connect_lazy();
        *way = Some((address.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// The members as this one knows them. Each looks the same from everywhere.
    pub(crate) fn members(&self) -> Result<Members, Status> {
        let known = self.scheduler.look(|core| {
            let members = core.state().members().values().map(|member| Member {
                name: member.name.clone(),
                id: member.id,
                client_address: member.address.clone(),
                is_learner: !core.voters().contains(&member.id),
            });
            (members.collect::<Vec<_>>(), core.leader())
        });
        let (mut members, leader) = known.map_err(status)?;
        if members.is_empty() {
            members.push(self.member.clone());
        }
        let leader = members.iter().find(|member| Some(member.id) == leader).cloned();
        Ok((members, leader))
    }
}
