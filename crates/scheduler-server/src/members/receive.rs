//! The `Members` gRPC service. It receives Raft messages and snapshots from other members, and
//! handles requests to add or remove a member or to transfer leadership.

use config::KeyWatch;
use futures_util::StreamExt;
use proto::internal::{
    EchoResponse, IntroduceRequest, IntroduceResponse, MemberBatch, MemberDone, MemberHello,
    MemberRequest, StatePart, TakeInRequest, TakeInResponse, members_server::Members,
};
use raft::MessageBody;
use rpc::{
    convert::{self, raft_message},
    net::listen::{self, Phase},
};
use scheduler::{ClockSource, Error};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};
use types::{Bytes, Code};

use super::{LocalMember, VERSION};
use crate::service::pd::status;
use crate::settings::mixes;

/// Handles incoming `Members` RPCs. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct MembersService {
    local_member: LocalMember,
    keys: KeyWatch,
    settings: mixes::Values,
    files: std::sync::Arc<runtime::file_guard::FileGuard>,
    phase: watch::Receiver<Phase>,
}

impl MembersService {
    pub(crate) fn new(
        local_member: LocalMember,
        keys: KeyWatch,
        config: &config::Config,
        process: &rpc::process::Process,
    ) -> MembersService {
        MembersService {
            local_member,
            keys,
            settings: mixes::member_values(config),
            files: process.files.clone(),
            phase: process.phase(),
        }
    }

    /// Validates the hello message that opens a stream. The sender must be a member of this
    /// cluster, and the stream must be addressed to this member. Records the sender's address if
    /// the hello is valid.
    fn accept_hello(&self, hello: Option<MemberHello>) -> Result<MemberHello, Status> {
        let hello =
            hello.ok_or_else(|| Status::invalid_argument("stream does not start with a hello"))?;
        let scheduler = &self.local_member.scheduler;
        let reject = |reason: String| Err(Status::failed_precondition(reason));

        if hello.version != VERSION {
            return reject(format!("unsupported member protocol version {}", hello.version));
        }
        self.check_cluster(hello.cluster_id)?;
        if hello.to != scheduler.member_id() {
            return reject(format!(
                "member ID mismatch: this is member {}, but the stream is addressed to member {}",
                scheduler.member_id(),
                hello.to
            ));
        }
        self.check_not_removed(hello.from)?;

        self.local_member.record_address(hello.from, &hello.address);
        self.local_member.record_api_source(&hello);
        scheduler.update_member_address(hello.from, &hello.address);
        Ok(hello)
    }

    /// Returns the error that tells a member of its removal.
    fn check_not_removed(&self, id: u64) -> Result<(), Status> {
        if self.local_member.scheduler.inspect(|member| member.is_removed(id)).map_err(status)? {
            let removed = Error::MemberRemoved { id };
            return Err(Status::failed_precondition(format!("{removed} [{}]", removed.code())));
        }
        Ok(())
    }

    fn check_cluster(&self, found: u64) -> Result<(), Status> {
        let expected = self.local_member.scheduler.cluster_id();
        if found == expected.0 {
            Ok(())
        } else {
            // The message is copied from PD.
            Err(Status::failed_precondition(format!(
                "mismatch cluster id, need {expected} but got {found}"
            )))
        }
    }

    async fn receive_messages(&self, mut batches: BoxStream<MemberBatch>) -> Result<(), Status> {
        let mut sender = None;
        let mut leadership = self.local_member.scheduler.leadership();
        while let Some(batch) = batches.next().await {
            let MemberBatch { hello, messages, clock_ms } = batch?;
            let sender = match &sender {
                Some(sender) => sender,
                None => sender.insert(self.accept_hello(hello)?),
            };

            // `accept_hello` tried to write the sender's address to the replicated member list, but
            // that only works on the leader. Try again if this member has become the leader since
            // then.
            if leadership.has_changed().unwrap_or_default()
                && leadership.borrow_and_update().is_serving
            {
                self.local_member.scheduler.update_member_address(sender.from, &sender.address);
            }

            // Record the clock first, because a vote in this batch may make this member the leader.
            if let Some(clock_ms) = clock_ms {
                self.local_member
                    .scheduler
                    .report_clock(ClockSource::Member(sender.from), clock_ms);
            }
            for message in messages {
                let message = raft_message::raft_from_wire(message).map_err(invalid)?;
                // A member that has missed its removal campaigns on its open streams. It is never
                // idle, so it sends no new hello.
                if matches!(message.0.body, MessageBody::PreVote { .. }) {
                    self.check_not_removed(sender.from)?;
                }
                self.local_member.scheduler.receive(message.0);
            }
        }
        Ok(())
    }

    /// Reassembles a snapshot from its chunks, and delivers the complete snapshot to the scheduler.
    async fn receive_snapshot(&self, mut parts: BoxStream<StatePart>) -> Result<(), Status> {
        let incomplete = || Status::data_loss("snapshot stream ended before the last chunk");

        // The first part carries the Raft message without the snapshot data.
        let first = parts.next().await.ok_or_else(incomplete)??;
        self.accept_hello(first.hello)?;
        let message = first
            .message
            .ok_or_else(|| Status::invalid_argument("first snapshot chunk has no Raft message"))?;
        let (mut message, _) = raft_message::raft_from_wire(message).map_err(invalid)?;

        // The other parts carry the data and a running checksum.
        let mut data = Vec::new();
        let mut crc32c = 0;
        loop {
            let part = parts.next().await.ok_or_else(incomplete)??;
            crc32c = crc32c::crc32c_append(crc32c, &part.data);
            if crc32c != part.crc32c {
                return Err(Status::data_loss("snapshot chunk checksum mismatch"));
            }
            data.extend_from_slice(&part.data);
            if part.is_last {
                break;
            }
        }

        let MessageBody::Snapshot(snapshot) = &mut message.body else {
            return Err(Status::invalid_argument(
                "Raft message in the snapshot stream is not a snapshot",
            ));
        };
        snapshot.data = Bytes::from(data);
        self.local_member.scheduler.receive(message);
        Ok(())
    }
}

fn invalid(error: raft_message::WireError) -> Status {
    Status::invalid_argument(error.to_string())
}

impl Members for MembersService {
    async fn messages(
        &self,
        request: Request<Streaming<MemberBatch>>,
    ) -> Result<Response<MemberDone>, Status> {
        let batches = listen::while_running(request.into_inner(), &self.phase);
        self.receive_messages(batches).await?;
        Ok(Response::new(MemberDone {}))
    }

    async fn state(
        &self,
        request: Request<Streaming<StatePart>>,
    ) -> Result<Response<MemberDone>, Status> {
        let parts = listen::while_running(request.into_inner(), &self.phase);
        self.receive_snapshot(parts).await?;
        Ok(Response::new(MemberDone {}))
    }

    async fn introduce(
        &self,
        _: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceResponse>, Status> {
        self.keys.refresh().await;
        let cluster_id = self.local_member.scheduler.cluster_id().0;
        let learners = self.local_member.scheduler.inspect(|core| {
            let members = core.state().members().keys().copied();
            let voters = core.confirmed_voters();
            members.filter(|id| !voters.contains(id)).collect()
        });
        let learners = learners.map_err(status)?;

        let member_id = self.local_member.scheduler.member_id();
        let response = IntroduceResponse {
            cluster_id,
            learners,
            member_id,
            member_addresses: self.local_member.addresses(),
            is_disk_full: self.local_member.scheduler.is_disk_full(),
            is_at_connection_limit: rpc::net::connections::CONNECTIONS.statistics().is_near_limit(),
            lacks_files: self.files.lacks_files(),
            disk_delay_ms: crate::monitoring::member_disk::delay_ms(&self.local_member.scheduler),
            is_encrypted: self.local_member.scheduler.is_encrypted(),
            master_key: self.keys.master_key(),
            listed_keys: self.keys.listed_keys(),
            settings: self.settings.clone(),
            binary: rpc::BINARY.to_owned(),
            ..IntroduceResponse::default()
        };
        Ok(Response::new(response))
    }

    async fn echo(
        &self,
        request: Request<MemberRequest>,
    ) -> Result<Response<EchoResponse>, Status> {
        let MemberRequest { cluster_id, member_id } = request.into_inner();
        self.check_cluster(cluster_id)?;
        if member_id != self.local_member.scheduler.member_id() {
            return Err(Status::failed_precondition(format!("this is not member {member_id}")));
        }

        let scheduler = &self.local_member.scheduler;
        let latency = scheduler.network_latency();
        Ok(Response::new(EchoResponse {
            is_disk_healthy: scheduler.disk_delay().is_none() && !scheduler.is_disk_full(),
            round_trip_ms: latency.map(|it| it.current.as_millis() as u64),
            baseline_round_trip_ms: latency.map_or(0, |it| it.baseline.as_millis() as u64),
        }))
    }

    async fn take_in(
        &self,
        request: Request<TakeInRequest>,
    ) -> Result<Response<TakeInResponse>, Status> {
        let TakeInRequest { cluster_id, name, address, api_mode } = request.into_inner();
        self.check_cluster(cluster_id)?;

        let scheduler = &self.local_member.scheduler;
        let requested = convert::api_mode(api_mode);
        let mut mode = scheduler.api_mode();
        // If the joining member asks for a different API mode, try to make that the cluster's mode.
        // This succeeds only in a new cluster whose mode has not been chosen yet.
        if let Some(requested) = requested.filter(|requested| *requested != mode) {
            mode = self.local_member.choose_api_mode(requested).await.map_err(status)?;
        }
        if requested != Some(mode) {
            return Err(Status::unknown(format!(
                "API mode mismatch: the cluster uses storage.api = \"{mode}\", and every \
                 scheduler must use the same mode [{}]",
                Code::ApiVersionMismatch
            )));
        }

        let added =
            scheduler.change_membership(move |member, now| member.add_member(now, &name, &address));
        let member = added.await.map_err(status)?;
        tracing::info!(member = member.id, member.address, "scheduler member added");
        Ok(Response::new(TakeInResponse { member_id: member.id }))
    }

    async fn remove(
        &self,
        request: Request<MemberRequest>,
    ) -> Result<Response<MemberDone>, Status> {
        let MemberRequest { cluster_id, member_id } = request.into_inner();
        self.check_cluster(cluster_id)?;
        let removed = self
            .local_member
            .scheduler
            .change_membership(move |member, now| member.remove_member(now, member_id));
        removed.await.map_err(status)?;
        tracing::info!(member = member_id, "scheduler member removed");
        Ok(Response::new(MemberDone {}))
    }

    async fn transfer(
        &self,
        request: Request<MemberRequest>,
    ) -> Result<Response<MemberDone>, Status> {
        let MemberRequest { cluster_id, member_id } = request.into_inner();
        self.check_cluster(cluster_id)?;
        let to = Some(member_id).filter(|&id| id != 0);
        self.local_member.scheduler.transfer_leader(to).map_err(status)?;
        Ok(Response::new(MemberDone {}))
    }
}
