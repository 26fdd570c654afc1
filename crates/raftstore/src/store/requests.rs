//! Routes a request to its peer, and responds if the request is rejected.

use types::{Region, RegionError, RegionId};

use super::{Output, Store, write::atomic_writes::Waiting};
use crate::{
    admin::split::split_successors,
    error::Result,
    request::{Admission, Rejection, Request, RequestKind, Response, Token},
};

impl<A> Store<A> {
    pub(super) fn on_request(&mut self, request: Request) -> Result<()> {
        let space = request.kind.required_space();
        let waiting = match request.kind {
            RequestKind::AtomicWrite { parts, .. } => Waiting::Write(parts, space),
            RequestKind::Barrier => Waiting::Barrier,
            _ => return self.on_region_request(request),
        };
        self.atomic_writes.enqueue(request.token, waiting, &mut self.cx.out);
        Ok(())
    }

    fn on_region_request(&mut self, request: Request) -> Result<()> {
        let Request { token, region_id, epoch, .. } = request;
        let error = match self.admit(request)? {
            Ok(()) => return Ok(()),
            Err(Rejection::Error(error)) => error,
            Err(Rejection::StaleEpoch) => {
                RegionError::EpochNotMatch { regions: self.regions_since(region_id, epoch.version) }
            }
        };
        self.cx.out.push(Output::Reply { token, result: Err(error) });
        Ok(())
    }

    /// Runs the store-level checks on a request, and dispatches the request if it passes them.
    fn admit(&mut self, request: Request) -> Result<Admission> {
        let Request { token, region_id, store_id, .. } = request;
        let local_store = self.cx.config.store_id;
        if !store_id.is_none() && store_id != local_store {
            let error = RegionError::StoreNotMatch { request: store_id, actual: local_store };
            return Ok(Err(error.into()));
        }

        // Every request except `CreateEmpty` needs an initialized peer.
        let peer = self.cx.peers.get(&region_id).filter(|peer| peer.lifecycle.is_initialized());
        let Some(peer) = peer else {
            let RequestKind::CreateEmpty { region } = request.kind else {
                return Ok(Err(RegionError::RegionNotFound { region: region_id }.into()));
            };
            let admission = self.create_empty(region)?;
            return Ok(self.reply_if_accepted(token, admission));
        };
        let is_leader = peer.is_leader();
        let is_replica_read = matches!(
            request.kind,
            RequestKind::Read { replica_read: true } | RequestKind::ReadAt { .. }
        );

        let checked = self
            .check_removal(peer, &request.kind)
            .and_then(|()| match request.kind {
                RequestKind::TransferLeader { to } => self.check_transferee(peer, to),
                _ => Ok(()),
            })
            .and_then(|()| self.check_capacity(region_id, request.kind.required_space()));
        let admission = match checked {
            Ok(()) => self.dispatch(request)?,
            Err(error) => Err(error.into()),
        };

        // Wake a follower only for reads that it must forward to the leader. A follower rejects
        // all other requests with `NotLeader` and stays hibernated.
        if is_leader || is_replica_read {
            self.hibernator.wake(&mut self.cx, region_id);
        } else {
            self.cx.dirty.push(region_id);
        }
        Ok(admission)
    }

    /// Passes a request to the initialized peer of its region.
    fn dispatch(&mut self, request: Request) -> Result<Admission> {
        let Request { token, region_id, epoch, kind, .. } = request;

        // Splits and merges depend on other regions, which the peer cannot see.
        let used_id = match &kind {
            RequestKind::Split { children } => self.find_used_id(children),
            _ => None,
        };
        let is_source_current = match &kind {
            RequestKind::Merge { source } => {
                self.cx.peers.get(&source.id).is_some_and(|peer| *peer.region == *source)
            }
            _ => false,
        };

        let Some(peer) = self.cx.peers.get_mut(&region_id) else {
            return Ok(Err(RegionError::RegionNotFound { region: region_id }.into()));
        };
        if let Err(error) = self.merger.admit(peer, &kind) {
            return Ok(Err(error.into()));
        }

        Ok(match kind {
            RequestKind::Write { first, last, command, term, unlogged_locks, .. } => {
                peer.write(epoch.version, term, (&first, &last), command, &unlogged_locks, token)
            }
            RequestKind::Read { replica_read } => peer.read(epoch.version, token, replica_read),
            RequestKind::ReadAt { ts } => peer.read_at(epoch.version, token, ts),
            RequestKind::Split { children } => peer.propose_split(epoch, children, used_id, token),
            RequestKind::SplitHalf => {
                let admission = peer.check_leader();
                if admission.is_ok() {
                    self.cx.out.push(Output::Reply { token, result: Ok(Response::Accepted) });
                    self.split_checker.split_half(&mut self.cx, region_id);
                }
                admission
            }
            RequestKind::Merge { source } => {
                peer.propose_merge(epoch, source, is_source_current, token)
            }
            RequestKind::ConfChange { changes } => {
                let timeout = u64::from(self.cx.config.core.election_ticks);
                let is_reachable =
                    |store| self.cx.links.is_reachable(&self.cx.config, self.cx.ticks, store);
                peer.propose_conf_change(epoch, &changes, timeout, is_reachable, token)
            }
            RequestKind::TransferLeader { to } => {
                let admission = peer.transfer_leader(to);
                self.reply_if_accepted(token, admission)
            }
            RequestKind::ForceLeader { region } => {
                let admission = self.force_leader(epoch, region)?;
                self.reply_if_accepted(token, admission)
            }
            RequestKind::CreateEmpty { .. } => {
                let reason = "cannot create empty region: it already exists on this store";
                Err(peer.invalid(reason).into())
            }
            RequestKind::AtomicWrite { .. } | RequestKind::Barrier => {
                unreachable!("requests to the whole store should not be routed to a peer")
            }
        })
    }

    /// Responds at once to an accepted request whose operation completes asynchronously.
    fn reply_if_accepted(&mut self, token: Token, admission: Admission) -> Admission {
        admission?;
        self.cx.out.push(Output::Reply { token, result: Ok(Response::Accepted) });
        Ok(())
    }

    /// Returns the regions that a region has split into since epoch version `version`.
    fn regions_since(&self, region_id: RegionId, version: u64) -> Vec<Region> {
        let Some(peer) = self.cx.peers.get(&region_id) else { return Vec::new() };
        split_successors(&peer.region, version, |start| {
            let next = self.cx.peers.get(&self.regions.starting_at(start)?)?;
            Some(Region::clone(&next.region))
        })
    }
}
