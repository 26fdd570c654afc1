//! The `resource_manager.ResourceManager` service, which TiDB needs before it serves SQL.
//!
//! tinykv has no resource control. The only resource group is `default`, and it has no limits.
//! Requests to create, change or delete a group are rejected. The service has no state, so every
//! member serves it.

use futures_util::StreamExt;
use proto::resource_manager::{
    self as pb, resource_manager_server::ResourceManager, token_bucket_request,
};
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};

use super::idle_streams::IdleStreams;

const DEFAULT_GROUP: &str = "default";

/// The settings that clients recognise as unlimited, with medium priority.
const UNLIMITED: pb::TokenLimitSettings =
    pb::TokenLimitSettings { fill_rate: i32::MAX as u64, burst_limit: -1, max_tokens: 0.0 };
const MEDIUM_PRIORITY: u32 = 8;

/// The number of token requests per message that get a response. A client sends one per group.
const TOKEN_REQUESTS_MAX: usize = 1024;

/// Implements `resource_manager.ResourceManager`.
#[derive(Clone, Debug)]
pub(crate) struct ResourceManagerService(pub(crate) IdleStreams);

type RpcResult<T> = Result<Response<T>, Status>;

impl ResourceManager for ResourceManagerService {
    async fn list_resource_groups(
        &self,
        request: Request<pb::ListResourceGroupsRequest>,
    ) -> RpcResult<pb::ListResourceGroupsResponse> {
        let groups = vec![default_group(request.into_inner().keyspace_id)];
        Ok(Response::new(pb::ListResourceGroupsResponse { error: None, groups }))
    }

    async fn get_resource_group(
        &self,
        request: Request<pb::GetResourceGroupRequest>,
    ) -> RpcResult<pb::GetResourceGroupResponse> {
        let request = request.into_inner();
        if request.resource_group_name != DEFAULT_GROUP {
            let name = abbreviate(&request.resource_group_name);
            // Clients match on the phrase "does not exist".
            return Err(Status::unknown(format!("the {name} resource group does not exist")));
        }
        let group = Some(default_group(request.keyspace_id));
        Ok(Response::new(pb::GetResourceGroupResponse { error: None, group }))
    }

    async fn add_resource_group(
        &self,
        request: Request<pb::PutResourceGroupRequest>,
    ) -> RpcResult<pb::PutResourceGroupResponse> {
        match request.into_inner().group.unwrap_or_default().name.as_str() {
            // Older TiDB versions create this group at bootstrap, and match on "already exists".
            DEFAULT_GROUP => Err(Status::unknown("the default resource group already exists")),
            name => Err(unsupported("create", name)),
        }
    }

    async fn modify_resource_group(
        &self,
        request: Request<pb::PutResourceGroupRequest>,
    ) -> RpcResult<pb::PutResourceGroupResponse> {
        Err(unsupported("change", &request.into_inner().group.unwrap_or_default().name))
    }

    async fn delete_resource_group(
        &self,
        request: Request<pb::DeleteResourceGroupRequest>,
    ) -> RpcResult<pb::DeleteResourceGroupResponse> {
        Err(unsupported("delete", &request.get_ref().resource_group_name))
    }

    /// Grants all requested tokens. As in PD, a request for an unknown group gets no response item.
    async fn acquire_token_buckets(
        &self,
        request: Request<Streaming<pb::TokenBucketsRequest>>,
    ) -> RpcResult<BoxStream<pb::TokenBucketsResponse>> {
        let responses = request.into_inner().map(|message| {
            let requests = message?.requests.into_iter().take(TOKEN_REQUESTS_MAX);
            let known = requests.filter(|request| request.resource_group_name == DEFAULT_GROUP);
            Ok(pb::TokenBucketsResponse { error: None, responses: known.map(grant).collect() })
        });
        self.0.admit(responses).map(Response::new)
    }
}

fn default_group(keyspace_id: Option<pb::KeyspaceIdValue>) -> pb::ResourceGroup {
    let bucket = pb::TokenBucket { settings: Some(UNLIMITED), tokens: 0.0 };
    pb::ResourceGroup {
        name: DEFAULT_GROUP.to_owned(),
        mode: pb::GroupMode::RuMode.into(),
        r_u_settings: Some(pb::GroupRequestUnitSettings { r_u: Some(bucket) }),
        priority: MEDIUM_PRIORITY,
        ru_stats: None,
        keyspace_id,
    }
}

fn grant(request: pb::TokenBucketRequest) -> pb::TokenBucketResponse {
    let granted = request.request.map(|token_bucket_request::Request::RuItems(items)| {
        let tokens = items.request_r_u.iter().map(|item| item.value).sum();
        pb::GrantedRuTokenBucket {
            r#type: pb::RequestUnitType::Ru.into(),
            granted_tokens: Some(pb::TokenBucket { settings: Some(UNLIMITED), tokens }),
            trickle_time_ms: 0,
        }
    });
    pb::TokenBucketResponse {
        resource_group_name: request.resource_group_name,
        granted_r_u_tokens: granted.into_iter().collect(),
        keyspace_id: request.keyspace_id,
    }
}

fn unsupported(action: &str, name: &str) -> Status {
    Status::unimplemented(format!(
        "cannot {action} resource group {}: tinykv has no resource control; use the unlimited \
         group {DEFAULT_GROUP}",
        abbreviate(name)
    ))
}

/// Shortens a name for a status message, which has to fit in an HTTP/2 header.
fn abbreviate(name: &str) -> String {
    name.chars().take(64).collect()
}
