//! The `keyspacepb.Keyspace` service, which looks up API V2 keyspaces. Keyspaces are created over
//! HTTP (see `http_api/keyspaces.rs`).

use std::sync::Arc;

use proto::{
    keyspacepb::{
        self, get_all_keyspaces_request::StartKeyspace, keyspace_meta, keyspace_server::Keyspace,
        load_keyspace_by_id_request, update_keyspace_state_request,
    },
    pdpb,
};
use scheduler::{Error, KeyspaceState, Now, Scheduler};
use tonic::{Request, Response, Status};

use super::pd::{self, PdService};

type SharedKeyspace = Arc<scheduler::Keyspace>;

/// Implements `keyspacepb.Keyspace`.
#[derive(Clone, Debug)]
pub(crate) struct KeyspaceService {
    pd: PdService,
}

impl KeyspaceService {
    pub(crate) fn new(pd: PdService) -> KeyspaceService {
        KeyspaceService { pd }
    }

    /// Runs `call` on the scheduler core, and returns the response header and the result. Keyspace
    /// errors, such as "not found", are returned in the header rather than as a gRPC status,
    /// because clients look for them there.
    async fn call_core<T: Default + Send + 'static>(
        &self,
        header: Option<pdpb::RequestHeader>,
        call: impl FnOnce(&mut Scheduler, Now) -> scheduler::Result<scheduler::Response<T>> + Send,
    ) -> Result<(Option<pdpb::ResponseHeader>, T), Status> {
        self.pd.check_cluster(header.map_or(0, |header| header.cluster_id))?;
        let (error, found) = match self.pd.scheduler().run(call).await {
            Ok(found) => (None, found),
            Err(error) => {
                let kind = match &error {
                    Error::KeyspaceExists => pdpb::ErrorType::DuplicatedEntry,
                    Error::KeyspaceNotFound => pdpb::ErrorType::EntryNotFound,
                    Error::Invalid { .. } => pdpb::ErrorType::Unknown,
                    _ => return Err(pd::status(error)),
                };
                let error = pdpb::Error { r#type: kind.into(), message: error.to_string() };
                (Some(error), T::default())
            }
        };
        Ok((Some(pdpb::ResponseHeader { cluster_id: self.pd.cluster_id().0, error }), found))
    }

    async fn call_for_keyspace(
        &self,
        header: Option<pdpb::RequestHeader>,
        call: impl FnOnce(&mut Scheduler, Now) -> scheduler::Result<scheduler::Response<SharedKeyspace>>
        + Send,
    ) -> Result<(Option<pdpb::ResponseHeader>, Option<keyspacepb::KeyspaceMeta>), Status> {
        let found = self.call_core(header, |scheduler, now| {
            let scheduler::Response { value, after } = call(scheduler, now)?;
            Ok(scheduler::Response { value: Some(value), after })
        });
        let (header, found) = found.await?;
        Ok((header, found.map(|keyspace| to_proto(&keyspace))))
    }
}

impl Keyspace for KeyspaceService {
    async fn load_keyspace(
        &self,
        request: Request<keyspacepb::LoadKeyspaceRequest>,
    ) -> Result<Response<keyspacepb::LoadKeyspaceResponse>, Status> {
        let keyspacepb::LoadKeyspaceRequest { header, name, .. } = request.into_inner();
        let found = self.call_for_keyspace(header, move |scheduler, _| scheduler.keyspace(&name));
        let (header, keyspace) = found.await?;
        Ok(Response::new(keyspacepb::LoadKeyspaceResponse { header, keyspace }))
    }

    async fn load_keyspace_by_id(
        &self,
        request: Request<keyspacepb::LoadKeyspaceByIdRequest>,
    ) -> Result<Response<keyspacepb::LoadKeyspaceResponse>, Status> {
        let keyspacepb::LoadKeyspaceByIdRequest { header, keyspace } = request.into_inner();
        let id = match keyspace {
            None => 0,
            Some(load_keyspace_by_id_request::Keyspace::Id(id)) => id,
            Some(load_keyspace_by_id_request::Keyspace::KeyspaceIdentity(_)) => NO_KEYSPACE,
        };
        let found =
            self.call_for_keyspace(header, move |scheduler, _| scheduler.keyspace_by_id(id));
        let (header, keyspace) = found.await?;
        Ok(Response::new(keyspacepb::LoadKeyspaceResponse { header, keyspace }))
    }

    async fn get_all_keyspaces(
        &self,
        request: Request<keyspacepb::GetAllKeyspacesRequest>,
    ) -> Result<Response<keyspacepb::GetAllKeyspacesResponse>, Status> {
        let request = request.into_inner();
        let from = match request.start_keyspace {
            Some(StartKeyspace::StartId(id)) => id,
            None | Some(StartKeyspace::StartKeyspaceIdentity(_)) => 0,
        };
        let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
        let found = self.call_core(request.header, move |scheduler, _| {
            Ok(scheduler.all_keyspaces(from, limit))
        });
        let (header, found) = found.await?;
        let keyspaces = found.iter().map(|keyspace| to_proto(keyspace)).collect();
        Ok(Response::new(keyspacepb::GetAllKeyspacesResponse { header, keyspaces }))
    }

    async fn update_keyspace_state(
        &self,
        request: Request<keyspacepb::UpdateKeyspaceStateRequest>,
    ) -> Result<Response<keyspacepb::UpdateKeyspaceStateResponse>, Status> {
        let request = request.into_inner();
        let id = match request.keyspace {
            None => 0,
            Some(update_keyspace_state_request::Keyspace::Id(id)) => id,
            Some(update_keyspace_state_request::Keyspace::KeyspaceIdentity(_)) => NO_KEYSPACE,
        };
        let state = u8::try_from(request.state).ok().and_then(KeyspaceState::from_byte);
        let state = state.ok_or_else(|| Status::invalid_argument("invalid keyspace state"))?;
        let changed = self.call_for_keyspace(request.header, move |scheduler, now| {
            scheduler.set_keyspace_state(now, id, state)
        });
        let (header, keyspace) = changed.await?;
        Ok(Response::new(keyspacepb::UpdateKeyspaceStateResponse { header, keyspace }))
    }
}

/// A keyspace ID that never exists. A request that names its keyspace by `KeyspaceIdentity` uses
/// API V3, which tinykv does not support. Such a request is given this ID, so that it fails with
/// "not found".
const NO_KEYSPACE: u32 = u32::MAX;

fn to_proto(keyspace: &scheduler::Keyspace) -> keyspacepb::KeyspaceMeta {
    let seconds = |seconds| i64::try_from(seconds).unwrap_or(i64::MAX);
    keyspacepb::KeyspaceMeta {
        keyspace: Some(keyspace_meta::Keyspace::Id(keyspace.id)),
        name: keyspace.name.clone(),
        state: keyspace.state.to_byte().into(),
        created_at: seconds(keyspace.created_at),
        state_changed_at: seconds(keyspace.state_changed_at),
        config: keyspace.config.clone(),
    }
}
