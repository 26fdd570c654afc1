//! etcd's `Lease` service.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_client::LeaseClient,
    lease_server::Lease,
};
use rpc::auth::Role;
use runtime::Rng;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream, transport::Channel};

use super::{
    EtcdService, RpcResult,
    access::Sender,
    convert::rejected,
    route::{FORWARDED_BYTES_MAX, Retry, reconnect},
};

/// How long a renewal waits for a leader. The wait is short, so that the client of a partitioned
/// member can try another member before its lease expires.
const RENEWAL_LEADER_WAIT: Duration = Duration::from_secs(1);

/// The maximum number of renewals in flight on one stream.
const RENEWALS_IN_FLIGHT_MAX: usize = 32;

impl Lease for EtcdService {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> RpcResult<LeaseGrantResponse> {
        let (sender, mut request) = Sender::of(request);
        if request.id == 0 {
            // A random ID is not granted again by a scheduler that was restored from an old copy.
            request.id = Rng::from_entropy().range(1..1 << 63).cast_signed();
        }

        let LeaseGrantRequest { id, ttl } = request;
        let local = || async {
            let tenant = sender.tenant();
            let reply =
                self.run(|scheduler, now| scheduler.etcd_grant(now, tenant, id, ttl)).await?;
            let header = self.header(reply.revision);
            let ttl = reply.result.map_err(rejected)?;
            Ok(LeaseGrantResponse { header, id, ttl, error: String::new() })
        };
        let remote = |leader| async { client(leader).lease_grant(sender.forward(request)).await };
        self.unary(&sender, Retry::WRITE, local, remote).await
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> RpcResult<LeaseRevokeResponse> {
        let (sender, request) = Sender::of(request);
        let local = || async {
            let tenant = sender.tenant();
            let id = request.id;
            let reply = self.run(|scheduler, now| scheduler.etcd_revoke(now, tenant, id)).await?;
            reply.result.map_err(rejected)?;
            Ok(LeaseRevokeResponse { header: self.header(reply.revision) })
        };
        let remote = |leader| async { client(leader).lease_revoke(sender.forward(request)).await };
        self.unary(&sender, Retry::WRITE, local, remote).await
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> RpcResult<BoxStream<LeaseKeepAliveResponse>> {
        let (sender, requests) = Sender::of(request);
        let service = self.clone();
        let renewals = requests.map(move |request| {
            let sender = sender.clone();
            let service = service.clone();
            async move { service.renew(&sender, request?).await }
        });
        Ok(Response::new(self.until_interrupted(renewals.buffered(RENEWALS_IN_FLIGHT_MAX))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> RpcResult<LeaseTimeToLiveResponse> {
        let (sender, request) = Sender::of(request);
        let local = || async {
            let tenant = sender.tenant();
            let id = request.id;
            let reply = self.run(|scheduler, now| scheduler.etcd_lease(now, tenant, id)).await?;
            let header = self.header(reply.revision);
            let Ok(lease) = reply.result else {
                return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
            };

            let mut keys = if request.keys { lease.keys } else { Vec::new() };
            sender.retain_visible(&mut keys);
            let ttl = lease.remaining.as_secs().cast_signed();
            Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: lease.ttl_seconds, keys })
        };

        let remote =
            |leader| async { client(leader).lease_time_to_live(sender.forward(request)).await };
        self.unary(&sender, Retry::READ, local, remote).await
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> RpcResult<LeaseLeasesResponse> {
        let (sender, request) = Sender::of(request);
        let local = || async {
            let tenant = sender.tenant();
            let reply = self.run(|scheduler, now| scheduler.etcd_leases(now, tenant)).await?;
            let leases = reply.result.map_err(rejected)?.into_iter().map(|id| LeaseStatus { id });
            Ok(LeaseLeasesResponse {
                header: self.header(reply.revision),
                leases: leases.collect(),
            })
        };
        let remote = |leader| async { client(leader).lease_leases(sender.forward(request)).await };
        self.unary(&sender, Retry::READ, local, remote).await
    }
}

impl EtcdService {
    /// Renews one lease. A follower forwards each renewal on a stream of its own.
    async fn renew(
        &self,
        sender: &Sender,
        request: LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        sender.check_role(Role::Write)?;

        let local = || async {
            let tenant = sender.tenant();
            let id = request.id;
            let reply =
                self.run(|scheduler, now| scheduler.etcd_keep_alive(now, tenant, id)).await?;
            let ttl = reply.result.unwrap_or(0);
            Ok(LeaseKeepAliveResponse { header: self.header(reply.revision), id, ttl })
        };

        let remote = |leader| async {
            let renewal = sender.forward(stream::iter([request]));
            let mut responses = client(leader).lease_keep_alive(renewal).await?.into_inner();
            let response = responses.message().await?.ok_or_else(reconnect)?;
            // Read to the end. Dropping the stream would reset it, and HTTP/2 limits resets.
            let _ = responses.message().await;
            Ok(Response::new(response))
        };

        let renewed = self.unary(sender, Retry::within(RENEWAL_LEADER_WAIT), local, remote);
        renewed.await.map(Response::into_inner)
    }
}

fn client(leader: Channel) -> LeaseClient<Channel> {
    LeaseClient::new(leader).max_decoding_message_size(FORWARDED_BYTES_MAX)
}
