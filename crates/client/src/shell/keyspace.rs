//! Selects the keys that a client addresses, and lists and creates keyspaces.

use std::time::Duration;

use proto::keyspacepb::{
    self, get_all_keyspaces_request::StartKeyspace, keyspace_client::KeyspaceClient, keyspace_meta,
    load_keyspace_by_id_request, update_keyspace_state_request,
};
use serde_json::json;
use tonic::{Response, Status};
use types::{ApiMode, ApiVersion, Code, KeyMode, keyspace::DEFAULT_KEY_MODE};

use super::{
    Client,
    admin::{AdminError, Method},
    scheduler::check,
};
use crate::{
    Error, KeyLayout, Keyspace, KeyspaceState, Result,
    key_mode::DEFAULT_KEYSPACE,
    keyspace::{DEFAULT_NAME, api_version},
};

/// The number of keyspaces to list per request. Even if every keyspace has the maximum amount of
/// settings, a page stays below the gRPC message limit.
const PAGE_SIZE: u32 = 256;

/// The keys that a client addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The keys of a cluster in API mode v1 or v1ttl.
    V1,
    /// The keys of one keyspace, without their prefix.
    Keyspace(u32),
    /// All keys of a v2 cluster, with their prefixes.
    FullKeys,
}

impl Scope {
    /// Returns the default scope for API mode `mode`.
    pub(super) fn of(mode: ApiMode) -> Scope {
        match mode {
            ApiMode::V1 | ApiMode::V1Ttl => Scope::V1,
            ApiMode::V2 => Scope::Keyspace(DEFAULT_KEYSPACE),
        }
    }

    pub(super) fn layout(self, key_mode: KeyMode) -> KeyLayout {
        match (self, key_mode) {
            (Scope::V1, KeyMode::Raw) => KeyLayout::RawV1,
            (Scope::Keyspace(id), key_mode) => KeyLayout::in_keyspace(key_mode, id),
            // Full keys are sent unchanged, and their region boundaries are memcomparable-encoded.
            // The v1 transactional layout behaves in exactly this way.
            (Scope::V1, KeyMode::Txn) | (Scope::FullKeys, _) => KeyLayout::TxnV1,
        }
    }

    /// Returns the API version to use in a request for `key`.
    pub(super) fn api_version(self, layout: KeyLayout, key: &[u8]) -> ApiVersion {
        match self {
            Scope::FullKeys => api_version(key),
            Scope::V1 | Scope::Keyspace(_) => layout.api_version(),
        }
    }
}

impl Client {
    pub(super) fn scope(&self) -> Scope {
        self.scope.or_else(|| self.inner.scheduler.api_mode().map(Scope::of)).unwrap_or(Scope::V1)
    }

    /// Waits until the cluster's API mode is known. The first store that joins sets the mode.
    /// Returns the remainder of `timeout`.
    pub(super) async fn wait_for_scope(&self, timeout: Duration) -> Result<Duration> {
        let scheduler = &self.inner.scheduler;
        if self.scope.is_some() || scheduler.api_mode().is_some() {
            Ok(timeout)
        } else {
            scheduler.wait_for_api_mode(timeout).await
        }
    }

    /// Returns a client for the keyspace `name`. The new client shares connections and the region
    /// cache with this client.
    ///
    /// # Errors
    /// Returns an error if the cluster's API mode is not v2, or if the keyspace does not exist or
    /// is not enabled.
    pub async fn with_keyspace(&self, name: &str) -> Result<Client> {
        let problem = match self.keyspace_by_name(name).await? {
            Some(Keyspace { id, state: KeyspaceState::Enabled, .. }) => {
                return Ok(Client { scope: Some(Scope::Keyspace(id)), ..self.clone() });
            }
            Some(Keyspace { state, .. }) => format!("is {state:?}").to_lowercase(),
            None => "does not exist".to_owned(),
        };
        Err(Error::refused(Code::InvalidRequest, format!("keyspace {name} {problem}")))
    }

    async fn keyspace_by_name(&self, name: &str) -> Result<Option<Keyspace>> {
        self.wait_for_scope(self.inner.call.timeout).await?;
        if self.scope() == Scope::V1 {
            let message = format!("cannot use keyspace {name}: keyspaces require API mode v2");
            return Err(Error::refused(Code::ApiVersionMismatch, message));
        }

        let scheduler = &self.inner.scheduler;
        let loaded = scheduler.call_with_failover(|channel| {
            let header = scheduler.header();
            let name = name.to_owned();
            let request = keyspacepb::LoadKeyspaceRequest { header, name, ..Default::default() };
            async move { KeyspaceClient::new(channel).load_keyspace(request).await }
        });
        loaded.await?.keyspace.map(keyspace).transpose()
    }

    pub(super) async fn keyspace_by_id(&self, id: u32) -> Result<Keyspace> {
        let scheduler = &self.inner.scheduler;
        let loaded = scheduler.call_with_failover(|channel| {
            let request = keyspacepb::LoadKeyspaceByIdRequest {
                header: scheduler.header(),
                keyspace: Some(load_keyspace_by_id_request::Keyspace::Id(id)),
            };
            async move { KeyspaceClient::new(channel).load_keyspace_by_id(request).await }
        });
        let missing =
            || Error::refused(Code::InvalidRequest, format!("keyspace {id} does not exist"));
        keyspace(loaded.await?.keyspace.ok_or_else(missing)?)
    }

    /// Returns a client that adds no keyspace prefix, for tools that operate on a whole cluster.
    ///
    /// In API mode v2, each request must stay within one of the
    /// [`data_ranges`](crate::keyspace::data_ranges). In the other modes keys have no prefix, so
    /// the returned client behaves like this client.
    #[must_use]
    pub fn with_full_keys(&self) -> Client {
        let scope = if self.scope() == Scope::V1 { Scope::V1 } else { Scope::FullKeys };
        Client { scope: Some(scope), ..self.clone() }
    }

    /// Returns all keyspaces, including `DEFAULT`, sorted by ID.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn keyspaces(&self) -> Result<Vec<Keyspace>> {
        let scheduler = &self.inner.scheduler;
        let mut all: Vec<Keyspace> = Vec::new();
        loop {
            let start = StartKeyspace::StartId(all.last().map_or(0, |last| last.id + 1));
            let listed = scheduler.call_with_failover(|channel| {
                let request = keyspacepb::GetAllKeyspacesRequest {
                    header: scheduler.header(),
                    start_keyspace: Some(start),
                    limit: PAGE_SIZE,
                    ..Default::default()
                };
                async move { KeyspaceClient::new(channel).get_all_keyspaces(request).await }
            });
            let page = match listed.await {
                Err(Error::Scheduler { code: Code::Unsupported, .. }) => {
                    return self.keyspaces_from_watch().await;
                }
                page => page?,
            };
            check(page.header.as_ref())?;

            let is_last = page.keyspaces.len() < PAGE_SIZE as usize;
            for meta in page.keyspaces {
                all.push(keyspace(meta)?);
            }
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Lists the keyspaces of PD 6.5 or 7.1, which lack `GetAllKeyspaces`. They send all keyspaces
    /// in the first response of a watch.
    async fn keyspaces_from_watch(&self) -> Result<Vec<Keyspace>> {
        let scheduler = &self.inner.scheduler;
        let first = scheduler.call_with_failover(|channel| {
            let request = keyspacepb::WatchKeyspacesRequest { header: scheduler.header() };
            async move {
                let mut watch = KeyspaceClient::new(channel).watch_keyspaces(request).await?;
                let first = watch.get_mut().message().await?;
                first.map(Response::new).ok_or_else(|| Status::unavailable("keyspace watch ended"))
            }
        });
        let first = match first.await {
            // A PD with neither RPC cannot create keyspaces.
            Err(Error::Scheduler { code: Code::Unsupported, .. }) => Default::default(),
            first => first?,
        };
        check(first.header.as_ref())?;

        // `DEFAULT` exists even if the scheduler does not list it.
        let mut all = first.keyspaces.into_iter().map(keyspace).collect::<Result<Vec<_>>>()?;
        all.push(Keyspace::new(DEFAULT_KEYSPACE, DEFAULT_NAME));
        all.sort_by_key(|keyspace| keyspace.id);
        all.dedup_by_key(|keyspace| keyspace.id);
        Ok(all)
    }

    /// Creates the keyspace `name` with the next unused ID, unless it exists. Returns whether this
    /// call has created it. Requires the `admin` role if authorization is enabled.
    ///
    /// # Errors
    /// Returns an error if the cluster's API mode is not v2, if the name is invalid, or if the
    /// scheduler is unreachable.
    pub async fn new_keyspace(&self, name: &str) -> Result<bool> {
        self.require_tinykv()?;
        if self.keyspace_by_name(name).await?.is_some() {
            return Ok(false);
        }

        let create = Method::Post(json!({ "name": name }));
        match self.admin().request(create, "/pd/api/v2/keyspaces").await {
            Ok(_) => Ok(true),
            // Another client has won the race.
            Err(_) if matches!(self.keyspace_by_name(name).await, Ok(Some(_))) => Ok(false),
            Err(error) => Err(error.during(&format!("create keyspace {name}"))),
        }
    }

    /// Sets the kind of key that requests to the keyspace `name` use unless they name one. Requires
    /// the `admin` role if authorization is enabled.
    ///
    /// # Errors
    /// Returns an error if the cluster's API mode is not v2, if the keyspace does not exist or is
    /// archived, or if the scheduler is unreachable.
    pub async fn set_default_key_mode(&self, name: &str, mode: KeyMode) -> Result<()> {
        self.require_tinykv()?;
        let Some(found) = self.keyspace_by_name(name).await? else {
            let message = format!("keyspace {name} does not exist");
            return Err(Error::refused(Code::InvalidRequest, message));
        };
        // A call that changes nothing needs no role, and also works on an earlier release.
        if found.default_key_mode().is_ok_and(|current| current == mode) {
            return Ok(());
        }

        let update = Method::Patch(json!({ "config": { DEFAULT_KEY_MODE: mode.short_name() } }));
        let path = format!("/pd/api/v2/keyspaces/{name}/config");
        let updated = self.admin().request(update, &path).await;
        updated.map(drop).map_err(|error| error.during(&format!("update keyspace {name}")))
    }

    /// Registers a keyspace with the given ID, name, settings and state. Requires the `admin` role
    /// if authorization is enabled. The keyspace defaults to transactional keys, unless its settings
    /// say otherwise (see [`Keyspace::for_copy`]).
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable, or if the name or ID is invalid or belongs
    /// to another keyspace.
    pub async fn create_keyspace(&self, keyspace: &Keyspace) -> Result<()> {
        self.require_tinykv()?;
        let Keyspace { id, name, state, config } = keyspace;
        // PD has no RPC for creating a keyspace, so use its HTTP API.
        let body = json!({ "id": id, "name": name, "config": config });
        let created = self.admin().request(Method::Post(body), "/pd/api/v2/keyspaces/id").await;

        // This attempt or an earlier one may have created the keyspace even though its response
        // was lost. If the request fails, check whether the same keyspace exists.
        let is_same = |found: &Keyspace| (found.id, &found.name) == (*id, name);
        let current_state = match created {
            Ok(_) => KeyspaceState::Enabled,
            Err(AdminError::Failed(error @ Error::SchedulerUnreachable { .. })) => {
                return Err(error);
            }
            Err(error) => {
                let error = error.during(&format!("create keyspace {name}"));
                self.keyspaces().await?.into_iter().find(is_same).ok_or(error)?.state
            }
        };

        // Step through each state up to the requested one.
        let scheduler = &self.inner.scheduler;
        for next in
            KeyspaceState::ALL.into_iter().filter(|next| current_state < *next && next <= state)
        {
            let updated = scheduler.call_with_failover(|channel| {
                let request = keyspacepb::UpdateKeyspaceStateRequest {
                    header: scheduler.header(),
                    keyspace: Some(update_keyspace_state_request::Keyspace::Id(*id)),
                    state: next.to_byte().into(),
                };
                async move { KeyspaceClient::new(channel).update_keyspace_state(request).await }
            });
            check(updated.await?.header.as_ref())?;
        }
        Ok(())
    }
}

fn keyspace(meta: keyspacepb::KeyspaceMeta) -> Result<Keyspace> {
    let state = u8::try_from(meta.state).ok().and_then(KeyspaceState::from_byte);
    let id = match meta.keyspace {
        None => Some(DEFAULT_KEYSPACE),
        Some(keyspace_meta::Keyspace::Id(id)) => Some(id),
        Some(keyspace_meta::Keyspace::KeyspaceIdentity(_)) => None,
    };
    match id.filter(|id| *id <= crate::keyspace::ID_MAX).zip(state) {
        Some((id, state)) => Ok(Keyspace { id, name: meta.name, state, config: meta.config }),
        None => Err(Error::BadAnswer {
            who: "the scheduler".to_owned(),
            what: format!("keyspace {} has an unknown id or state", meta.name),
        }),
    }
}
