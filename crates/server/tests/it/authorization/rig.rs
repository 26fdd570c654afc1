//! A test cluster with roles, in which the regions of `orders/` and `accounts/` have their leaders
//! on different stores. Includes helpers that send a single request with the certificate of a given
//! caller.

use std::collections::BTreeMap;

use client::{Client, Security, dial::Dialer, shell::http::send};
use proto::{
    kvrpcpb::{self, ApiVersion, Context, MvccInfo},
    pdpb::{self, pd_client::PdClient},
    tikvpb::tikv_client::TikvClient,
};
use server::Server;
use testkit::eventually;
use testkit::{
    patient,
    wire::{self, Command, Pd, Reply, Via},
};
use tls::authority::Purpose;
use tonic::{Status, transport::Channel};
use types::{ApiMode, Bytes, key, sync::Mutex};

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

pub(super) struct Rig {
    pub(super) test_ca: TestCa,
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
        match $rig.send($who, testkit::wire::Via::Unary, $key, command).await.unwrap() {
            response::Cmd::$variant(response) => response,
            other => panic!("unexpected response {other:?}"),
        }
    }};
}
pub(super) use call;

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
            // The tests plant expired locks, and check which callers can resolve them.
            config.gc.lock_grace_period = std::time::Duration::ZERO;
            // A round of GC would resolve the locks with made-up timestamps.
            config.gc.life_time = std::time::Duration::ZERO;
        })
        .await;
        let security = Security::open(test_ca.issue("admin", Purpose::Client, today())).unwrap();
        let scheduler = server.ready().scheduler.unwrap().to_string();
        let admin = Client::with_security([scheduler], patient::options(), security).await.unwrap();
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
        Client::with_security([scheduler], patient::options(), self.security(caller)).await.unwrap()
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
        let pd = Pd::new(self.pd("admin"), self.server.ready().cluster_id.0);
        let find = async || {
            let found = pd.region(&start).await;
            Some((found.region?, found.leader.filter(|leader| leader.store_id != 0)?))
        };
        let (region, leader) =
            eventually("the region has a leader", find, Option::is_some).await.unwrap();

        let version = if self.keyspace.is_empty() { ApiVersion::V1 } else { ApiVersion::V2 };
        let context =
            Context { api_version: version.into(), ..wire::context(&region, Some(leader)) };
        (context, pd.store_address(leader.store_id).await)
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
                wire::set_context(
                    &mut command,
                    Context { resource_group_tag: tag.clone().unwrap_or_default(), ..context },
                );

                let channel = self.channel(caller, &address);
                let reply = wire::send(channel, via, command.clone()).await?;
                if !wire::has_region_error(&reply) {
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
        primary_lock: primary.clone(),
        lock_ttl,
        ..wire::prewrite(None, start_version, vec![wire::put(key.clone(), "new".into())])
    }
}

/// Builds a pessimistic lock request for one key.
pub(super) fn lock(
    key: &Bytes,
    primary: &Bytes,
    start_version: u64,
    lock_ttl: u64,
) -> kvrpcpb::PessimisticLockRequest {
    kvrpcpb::PessimisticLockRequest {
        primary_lock: primary.clone(),
        lock_ttl,
        ..wire::pessimistic_lock(None, start_version, key.clone())
    }
}
