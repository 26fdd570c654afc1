//! A test cluster with roles, in which the regions of `orders/` and `accounts/` have their leaders
//! on different stores. Includes helpers that send a single request with the certificate of a given
//! caller.

use std::collections::BTreeMap;

use client::{Client, Options, Security, dial::Dialer, shell::http::send};
use eventually::{WithDeadline, eventually};
use proto::{
    kvrpcpb::{self, ApiVersion, Context, Mutation, MvccInfo},
    metapb,
    pdpb::{self, pd_client::PdClient},
    tikvpb::{
        BatchCommandsRequest,
        batch_commands_request::{Request as BatchedRequest, request::Cmd as Command},
        batch_commands_response::response::Cmd as Reply,
        tikv_client::TikvClient,
    },
    tinykv::kvrpc,
    tinykvpb::tiny_kv_client::TinyKvClient,
};
use server::Server;
use tls::authority::Purpose;
use tonic::{Status, transport::Channel};
use types::{ApiMode, Bytes, KeyRange, key, sync::Mutex};

use super::with_roles;
use crate::{
    common::split_at,
    encrypted::{TIMEOUT, TestCa, today},
};

/// Extra entries for the roles file. `with_roles` already adds one client per role.
const EXTRA_ROLES: &str =
    "reports = \"read orders/\"\norders = \"write orders/\"\nbackup = \"write\"\n";

/// One minute, as a timestamp delta.
pub(super) const MINUTE: u64 = 60_000 << 18;

/// The RPC path that a request is sent through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Via {
    Unary,
    Batch,
    /// The TinyKV course's `tinykvpb.TinyKv` service. Commands that this service lacks are sent as
    /// unary TiKV calls.
    Course,
}

pub(super) struct Rig {
    test_ca: TestCa,
    pub(super) server: Server,
    admin: Client,
    /// The keyspace prefix of all keys, or empty for API v1.
    keyspace: &'static [u8],
    routes: Mutex<BTreeMap<Vec<u8>, (Context, String)>>,
    securities: Mutex<BTreeMap<String, Security>>,
    channels: Mutex<BTreeMap<(String, String), Channel>>,
}

/// Sends a request as a unary call and returns the response.
macro_rules! call {
    ($rig:expr, $who:expr, $key:expr, $variant:ident($request:expr)) => {{
        use proto::tikvpb::{batch_commands_request::request, batch_commands_response::response};
        let command = request::Cmd::$variant($request);
        match $rig.send($who, super::rig::Via::Unary, $key, command).await.unwrap() {
            response::Cmd::$variant(response) => response,
            other => panic!("unexpected response {other:?}"),
        }
    }};
}
pub(super) use call;

/// Generates the helper functions that dispatch on the command type.
macro_rules! commands {
    ($($variant:ident: $method:ident,)*) => {
        fn set_context(command: &mut Command, context: Context) {
            match command {
                $(Command::$variant(request) => request.context = Some(context),)*
                other => panic!("unsupported command {other:?}"),
            }
        }

        fn has_region_error(reply: &Reply) -> bool {
            match reply {
                $(Reply::$variant(response) => response.region_error.is_some(),)*
                other => panic!("unexpected response {other:?}"),
            }
        }

        async fn unary(channel: Channel, command: Command) -> Result<Reply, Status> {
            let mut store = TikvClient::new(channel);
            Ok(match command {
                $(Command::$variant(request) => Reply::$variant(store.$method(request).await?.into_inner()),)*
                other => panic!("unsupported command {other:?}"),
            })
        }
    };
}

commands! {
    Get: kv_get,
    Scan: kv_scan,
    BatchGet: kv_batch_get,
    Coprocessor: coprocessor,
    ScanLock: kv_scan_lock,
    Prewrite: kv_prewrite,
    Flush: kv_flush,
    BufferBatchGet: kv_buffer_batch_get,
    Commit: kv_commit,
    Cleanup: kv_cleanup,
    BatchRollback: kv_batch_rollback,
    ResolveLock: kv_resolve_lock,
    CheckTxnStatus: kv_check_txn_status,
    CheckSecondaryLocks: kv_check_secondary_locks,
    TxnHeartBeat: kv_txn_heart_beat,
    PessimisticLock: kv_pessimistic_lock,
    PessimisticRollback: kv_pessimistic_rollback,
}

async fn batch(channel: Channel, command: Command) -> Result<Reply, Status> {
    let requests = vec![BatchedRequest { cmd: Some(command) }];
    let batch = BatchCommandsRequest { request_ids: vec![1], requests, ..Default::default() };
    let mut responses =
        TikvClient::new(channel).batch_commands(tokio_stream::iter([batch])).await?.into_inner();
    Ok(responses.message().with_deadline().await?.unwrap().responses.remove(0).cmd.unwrap())
}

async fn course(channel: Channel, command: Command) -> Result<Reply, Status> {
    let mut store = TinyKvClient::new(channel.clone());
    Ok(match command {
        Command::ResolveLock(request) => {
            Reply::ResolveLock(store.kv_resolve_lock(request).await?.into_inner())
        }
        Command::Get(request) => Reply::Get(store.kv_get(request).await?.into_inner()),
        Command::CheckTxnStatus(request) => {
            let kvrpcpb::CheckTxnStatusRequest {
                context, primary_key, lock_ts, current_ts, ..
            } = request;
            let request =
                kvrpc::CheckTxnStatusRequest { context, primary_key, lock_ts, current_ts };
            let kvrpc::CheckTxnStatusResponse { region_error, lock_ttl, commit_version, action } =
                store.kv_check_txn_status(request).await?.into_inner();
            Reply::CheckTxnStatus(kvrpcpb::CheckTxnStatusResponse {
                region_error,
                lock_ttl,
                commit_version,
                action,
                ..Default::default()
            })
        }
        other => unary(channel, other).await?,
    })
}

impl Rig {
    /// Starts an API v1 cluster.
    pub(super) async fn v1() -> Rig {
        Rig::start(ApiMode::V1, b"").await
    }

    /// Starts an API v2 cluster whose keys are in the default keyspace.
    pub(super) async fn v2() -> Rig {
        Rig::start(ApiMode::V2, b"x\0\0\0").await
    }

    /// Starts an API v2 cluster whose keys are in a non-default keyspace.
    pub(super) async fn v2_keyspace() -> Rig {
        Rig::start(ApiMode::V2, b"x\0\0\x07").await
    }

    async fn start(api: ApiMode, keyspace: &'static [u8]) -> Rig {
        let test_ca = TestCa::new();
        let server = with_roles(&test_ca, EXTRA_ROLES, |config| {
            config.node.stores = 2;
            config.storage.api = api;
        })
        .await;
        let security = Security::open(test_ca.issue("admin", Purpose::Client, today())).unwrap();
        let scheduler = server.ready().scheduler.unwrap().to_string();
        let admin = Client::with_security([scheduler], Options::default(), security).await.unwrap();
        let (routes, securities, channels) = Default::default();
        let rig = Rig { test_ca, server, admin, keyspace, routes, securities, channels };
        tokio::time::timeout(TIMEOUT, rig.place_regions())
            .await
            .expect("region leaders should move to their stores in time");
        rig
    }

    /// Moves the leaders of the first region and of `accounts/` to one store, and the leader of
    /// `orders/` to the other.
    async fn place_regions(&self) {
        assert_eq!(
            self.http("POST /pd/api/v1/config/schedule", r#"{"leader-schedule-limit": 0}"#).await.0,
            200
        );

        let bound = key::encode(&self.key("orders/"));
        split_at(&self.admin, std::slice::from_ref(&bound)).await;

        let stores = self.admin.stores().await.unwrap();
        for (key, store) in
            [(Bytes::new(), 0), (self.key("accounts/"), 0), (self.key("orders/"), 1)]
        {
            let transfer = async || {
                let (context, address) = self.route(&key).await;
                if address != stores[store].address {
                    let region = context.region_id;
                    let to = stores[store].id;
                    let operator = format!(
                        r#"{{"name":"transfer-leader","region_id":{region},"to_store_id":{to}}}"#
                    );
                    // The transfer fails until the target store has a replica.
                    self.http("POST /pd/api/v1/operators", &operator).await;
                }
                address
            };
            eventually("the leader has moved", transfer, |address| {
                *address == stores[store].address
            })
            .await;
        }
    }

    /// Sends an HTTP request to the scheduler as an admin. Returns the status and the body.
    pub(super) async fn http(&self, request_line: &str, body: &str) -> (u16, String) {
        let scheduler = self.server.ready().scheduler.unwrap().to_string();
        let response =
            send(self.admin.security(), &scheduler, request_line, body, TIMEOUT).await.unwrap();
        (response.status, response.body)
    }

    /// Returns `name` with the keyspace prefix prepended.
    pub(super) fn key(&self, name: &str) -> Bytes {
        [self.keyspace, name.as_bytes()].concat().into()
    }

    pub(super) async fn now(&self) -> u64 {
        self.admin.timestamp().await.unwrap().0
    }

    pub(super) fn security(&self, caller: &str) -> Security {
        let open = || Security::open(self.test_ca.issue(caller, Purpose::Client, today())).unwrap();
        self.securities.lock().entry(caller.to_owned()).or_insert_with(open).clone()
    }

    pub(super) async fn client(&self, caller: &str) -> Client {
        let scheduler = self.server.ready().scheduler.unwrap().to_string();
        Client::with_security([scheduler], Options::default(), self.security(caller)).await.unwrap()
    }

    pub(super) fn channel(&self, caller: &str, address: &str) -> Channel {
        let connect =
            || Dialer::to(address, TIMEOUT, &self.security(caller)).unwrap().connect_lazy();
        let mut channels = self.channels.lock();
        channels.entry((caller.to_owned(), address.to_owned())).or_insert_with(connect).clone()
    }

    pub(super) fn pd(&self, caller: &str) -> PdClient<Channel> {
        PdClient::new(self.channel(caller, &self.server.ready().scheduler.unwrap().to_string()))
    }

    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        crate::common::header(&self.server)
    }

    /// Returns the request context for `key` and the address of its region's leader.
    pub(super) async fn route(&self, key: &[u8]) -> (Context, String) {
        let start = if key.is_empty() { Bytes::new() } else { key::encode(key) };
        let find = async || {
            let from = KeyRange { start: start.clone(), end: Bytes::new() };
            let found = self.admin.regions(from, 1).await.unwrap().pop()?;
            let leader = *found.region.peer_on(found.leader?)?;
            Some((found.region, leader))
        };
        let (region, leader) =
            eventually("the region has a leader", find, Option::is_some).await.unwrap();

        let version = if self.keyspace.is_empty() { ApiVersion::V1 } else { ApiVersion::V2 };
        let conf_ver = region.epoch.conf_ver;
        let epoch = region.epoch.version;
        let context = Context {
            api_version: version.into(),
            region_id: region.id.0,
            region_epoch: Some(metapb::RegionEpoch { conf_ver, version: epoch }),
            peer: Some(metapb::Peer {
                id: leader.id.0,
                store_id: leader.store_id.0,
                ..Default::default()
            }),
            ..Default::default()
        };

        let stores = self.admin.stores().await.unwrap();
        let store = stores.into_iter().find(|store| store.id == leader.store_id).unwrap();
        (context, store.address)
    }

    /// Sends `command` to the leader of the region that contains `key`, retrying on region errors.
    pub(super) async fn send(
        &self,
        caller: &str,
        via: Via,
        key: &[u8],
        mut command: Command,
    ) -> Result<Reply, Status> {
        let tag = match &command {
            Command::PessimisticLock(request) => {
                request.context.clone().map(|context| context.resource_group_tag)
            }
            _ => None,
        };

        let attempts = async {
            loop {
                let cached = self.routes.lock().get(key).cloned();
                let (context, address) = match cached {
                    Some(route) => route,
                    None => self.route(key).await,
                };
                let route = (context.clone(), address.clone());
                self.routes.lock().insert(key.to_vec(), route);
                set_context(
                    &mut command,
                    Context { resource_group_tag: tag.clone().unwrap_or_default(), ..context },
                );

                let channel = self.channel(caller, &address);
                let reply = match via {
                    Via::Unary => unary(channel, command.clone()).await?,
                    Via::Batch => batch(channel, command.clone()).await?,
                    Via::Course => course(channel, command.clone()).await?,
                };
                if !has_region_error(&reply) {
                    return Ok(reply);
                }
                self.routes.lock().remove(key);
            }
        };

        tokio::time::timeout(TIMEOUT, Box::pin(attempts))
            .await
            .expect("request should stop getting region errors")
    }

    /// Returns all MVCC records for `key`.
    pub(super) async fn records(&self, key: &Bytes) -> MvccInfo {
        let read = async || {
            let (context, address) = self.route(key).await;
            let request = kvrpcpb::MvccGetByKeyRequest { context: Some(context), key: key.clone() };
            let mut store = TikvClient::new(self.channel("admin", &address));
            store.mvcc_get_by_key(request).await.unwrap().into_inner()
        };
        eventually("the leader returns the records", read, |response| response.info.is_some())
            .await
            .info
            .unwrap()
    }
}

/// Builds a prewrite request for one key.
pub(super) fn prewrite(
    key: &Bytes,
    primary: &Bytes,
    start_version: u64,
    lock_ttl: u64,
) -> kvrpcpb::PrewriteRequest {
    kvrpcpb::PrewriteRequest {
        mutations: vec![Mutation { key: key.clone(), value: "new".into(), ..Mutation::default() }],
        primary_lock: primary.clone(),
        start_version,
        lock_ttl,
        ..Default::default()
    }
}

/// Builds a pessimistic lock request for one key.
pub(super) fn lock(
    key: &Bytes,
    primary: &Bytes,
    start_version: u64,
    lock_ttl: u64,
) -> kvrpcpb::PessimisticLockRequest {
    let op = kvrpcpb::Op::PessimisticLock.into();
    kvrpcpb::PessimisticLockRequest {
        mutations: vec![Mutation { op, key: key.clone(), ..Mutation::default() }],
        primary_lock: primary.clone(),
        start_version,
        for_update_ts: start_version,
        lock_ttl,
        ..Default::default()
    }
}
