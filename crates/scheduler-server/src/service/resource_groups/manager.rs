//! The `resource_manager.ResourceManager` service.
//!
//! Every change is idempotent: adding and modifying both store the group, and deleting a missing
//! group succeeds. TiDB checks for existence in its own schema, and repeats a call whose outcome it
//! does not know. Its schema can also hold groups that the scheduler lacks, after a restore.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use proto::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, request_op},
    resource_manager::{
        self as pb, resource_manager_server::ResourceManager, token_bucket_request,
    },
};
use rpc::{auth::Role, net::listen::while_running};
use scheduler::etcd::Keys;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};
use types::Bytes;

use super::{
    ResourceGroupService, RpcResult,
    group::{self, DEFAULT, GROUPS_MAX, ROOT, Scope, UNLIMITED, abbreviate},
    range,
    shares::Bucket,
};
use crate::service::{etcd::Sender, pd::status};

/// The number of token requests per message that get a response. A client sends one per group, and
/// repeats those without a response.
const TOKEN_REQUESTS_MAX: usize = 1024;

/// The period that a token request covers if the message names none. PD's client uses this period.
const DEFAULT_PERIOD: Duration = Duration::from_secs(5);

/// The burst limit of `BURSTABLE = MODERATED`. As in PD, it adds `MODERATED_RATE` to the rate.
const MODERATED: i64 = -2;
const MODERATED_RATE: f64 = 10_000.0;

/// The time over which a grant's tokens trickle in. The client keeps the resulting rate afterwards.
/// Any trickle makes the client ask again once its bucket is empty, but not within 0.6 seconds. The
/// shortest trickle leaves nothing for the client to add to its next grant.
const TRICKLE_MS: u8 = 1;

/// The body of PD's response to a change.
const SUCCESS: &str = "Success!";

impl ResourceManager for ResourceGroupService {
    async fn list_resource_groups(
        &self,
        request: Request<pb::ListResourceGroupsRequest>,
    ) -> RpcResult<pb::ListResourceGroupsResponse> {
        let (sender, request) = Sender::of(request);
        let scope = Scope::of(request.keyspace_id);
        let kvs = self.read(&sender, range(scope.keys())).await?.kvs;
        let mut groups =
            Vec::from_iter(kvs.iter().filter_map(|kv| scope.decode(&kv.key, &kv.value)));
        if let Err(at) = groups.binary_search_by(|group| group.name.as_str().cmp(DEFAULT)) {
            groups.insert(at, scope.default_group());
        }
        Ok(Response::new(pb::ListResourceGroupsResponse { error: None, groups }))
    }

    async fn get_resource_group(
        &self,
        request: Request<pb::GetResourceGroupRequest>,
    ) -> RpcResult<pb::GetResourceGroupResponse> {
        let (sender, request) = Sender::of(request);
        let scope = Scope::of(request.keyspace_id);
        let name = &request.resource_group_name;
        let stored = self.read(&sender, range(Keys::one(scope.key(name)))).await?;
        let group = group_in(&stored, scope, name).ok_or_else(|| {
            // Clients match on the phrase "does not exist".
            Status::unknown(format!("the {} resource group does not exist", abbreviate(name)))
        })?;
        Ok(Response::new(pb::GetResourceGroupResponse { error: None, group: Some(group) }))
    }

    async fn add_resource_group(
        &self,
        request: Request<pb::PutResourceGroupRequest>,
    ) -> RpcResult<pb::PutResourceGroupResponse> {
        let (sender, request) = Sender::of(request);
        let group = request.group.unwrap_or_default();
        let scope = Scope::of(group.keyspace_id);
        let name = abbreviate(&group.name);
        let failed = |reason| format!("cannot store resource group {name:?}: {reason}");
        let value =
            scope.encode(group).map_err(|reason| Status::invalid_argument(failed(reason)))?;
        let key = scope.key(&name);

        // Concurrent calls can exceed the limit slightly. The etcd API bounds the total size.
        let count = |keys| RangeRequest { count_only: true, ..range(keys) };
        let counts = [Keys::one(key.clone()), Keys::with_prefix(ROOT.as_bytes())].map(count);
        if let [own, all] = &self.read_all(&sender, &counts).await?[..]
            && own.count == 0
            && all.count >= GROUPS_MAX
        {
            let reason = format!("the limit of {GROUPS_MAX} groups is reached; drop unused groups");
            return Err(Status::resource_exhausted(failed(reason)));
        }
        let put = PutRequest { key, value, ..PutRequest::default() };
        self.write(&sender, request_op::Request::RequestPut(put)).await?;
        Ok(Response::new(pb::PutResourceGroupResponse { error: None, body: SUCCESS.to_owned() }))
    }

    async fn modify_resource_group(
        &self,
        request: Request<pb::PutResourceGroupRequest>,
    ) -> RpcResult<pb::PutResourceGroupResponse> {
        self.add_resource_group(request).await
    }

    async fn delete_resource_group(
        &self,
        request: Request<pb::DeleteResourceGroupRequest>,
    ) -> RpcResult<pb::DeleteResourceGroupResponse> {
        let (sender, request) = Sender::of(request);
        if request.resource_group_name == DEFAULT {
            return Err(Status::invalid_argument("cannot delete reserved group default"));
        }
        let key = Scope::of(request.keyspace_id).key(&request.resource_group_name);
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        self.write(&sender, request_op::Request::RequestDeleteRange(delete)).await?;
        Ok(Response::new(pb::DeleteResourceGroupResponse { error: None, body: SUCCESS.to_owned() }))
    }

    /// Errors end the stream, because PD's client hangs on a response with the `error` field.
    async fn acquire_token_buckets(
        &self,
        request: Request<Streaming<pb::TokenBucketsRequest>>,
    ) -> RpcResult<BoxStream<pb::TokenBucketsResponse>> {
        let (sender, messages) = Sender::of(request);
        let state = (self.clone(), sender, messages);
        let responses = stream::try_unfold(state, async |(service, sender, mut messages)| {
            let Some(message) = messages.next().await else { return Ok(None) };
            let response = service.grant_all(&sender, message?).await?;
            Ok(Some((response, (service, sender, messages))))
        });
        Ok(Response::new(while_running(responses, &self.phase)))
    }
}

impl ResourceGroupService {
    /// As in PD, requests for unknown groups and reports of background work get no response item.
    async fn grant_all(
        &self,
        sender: &Sender,
        message: pb::TokenBucketsRequest,
    ) -> Result<pb::TokenBucketsResponse, Status> {
        sender.check_role(Role::Read)?;
        self.pd.scheduler().check_leader().map_err(status)?;
        let period = match message.target_request_period_ms {
            0 => DEFAULT_PERIOD,
            period_ms => Duration::from_millis(period_ms),
        };
        let requests = message.requests.into_iter().filter(|request| !request.is_background);
        let requests = Vec::from_iter(requests.take(TOKEN_REQUESTS_MAX));
        let reads = Vec::from_iter(requests.iter().map(|request| {
            range(Keys::one(Scope::of(request.keyspace_id).key(&request.resource_group_name)))
        }));
        let stored = self.read_all(sender, &reads).await?;

        let mut responses = Vec::new();
        for (request, stored) in requests.into_iter().zip(&stored) {
            let scope = Scope::of(request.keyspace_id);
            let name = request.resource_group_name;
            let group = group_in(stored, scope, &name);
            let Some(settings) = group.as_ref().and_then(group::settings) else { continue };
            let granted = request.request.map(|token_bucket_request::Request::RuItems(items)| {
                let tokens = items.request_r_u.iter().map(|item| item.value.max(0.0));
                let tokens = tokens.sum::<f64>().min(f64::MAX);
                self.grant(&scope.key(&name), settings, message.client_unique_id, tokens, period)
            });
            responses.push(pb::TokenBucketResponse {
                resource_group_name: name,
                granted_r_u_tokens: granted.into_iter().collect(),
                keyspace_id: request.keyspace_id,
            });
        }
        Ok(pb::TokenBucketsResponse { error: None, responses })
    }

    /// Responds to a client that expects to use `tokens` during the next `period`.
    fn grant(
        &self,
        key: &Bytes,
        settings: pb::TokenLimitSettings,
        client: u64,
        tokens: f64,
        period: Duration,
    ) -> pb::GrantedRuTokenBucket {
        let granted = |settings, tokens, trickle_time_ms| pb::GrantedRuTokenBucket {
            r#type: pb::RequestUnitType::Ru.into(),
            granted_tokens: Some(pb::TokenBucket { settings: Some(settings), tokens }),
            trickle_time_ms,
        };
        let Some(total) = bucket(settings) else { return granted(UNLIMITED, tokens, 0) };

        let mut shares = self.shares.lock();
        let demand = tokens / period.as_secs_f64();
        let share = shares.request(self.clock.monotonic(), key, total, client, demand);

        // The fill rate is an integer, so the trickle carries the fraction. A burst limit of 0
        // would mean no limit.
        let fill_rate = share.rate as u64;
        let burst_limit = share.capacity.ceil() as i64;
        let settings = pb::TokenLimitSettings { fill_rate, burst_limit, max_tokens: 0.0 };
        granted(settings, share.rate.fract() * f64::from(TRICKLE_MS) / 1000.0, TRICKLE_MS.into())
    }
}

/// Returns the group `name`, given the response to a read of its key.
fn group_in(stored: &RangeResponse, scope: Scope, name: &str) -> Option<pb::ResourceGroup> {
    let group = stored.kvs.first().and_then(|kv| scope.decode(&kv.key, &kv.value));
    group.or_else(|| (name == DEFAULT).then(|| scope.default_group()))
}

/// Returns the bucket that all clients of a group share, or `None` if the group is unlimited.
fn bucket(settings: pb::TokenLimitSettings) -> Option<Bucket> {
    if settings.burst_limit == UNLIMITED.burst_limit || settings.fill_rate == UNLIMITED.fill_rate {
        return None;
    }
    let extra = if settings.burst_limit == MODERATED { MODERATED_RATE } else { 0.0 };
    let rate = settings.fill_rate as f64 + extra;
    let capacity = if settings.burst_limit > 0 { settings.burst_limit as f64 } else { rate };
    Some(Bucket { rate, capacity })
}
