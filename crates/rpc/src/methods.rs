//! The table of RPCs and their required roles. Authorization uses this table, and the role table in
//! docs/reference/authorization.md is generated from it.
//!
//! The `read` role may resolve locks, because a reader that encounters the lock of a finished
//! transaction cannot proceed until the lock is resolved. The store does not trust a read-only
//! caller about the transaction's status, and verifies the status itself (`kv/txn/guard.rs`).
//!
//! An unlisted gRPC method requires the `peer` role, and an unlisted HTTP method requires `admin`.

use std::{collections::HashMap, sync::LazyLock};

use proto::tikvpb::batch_commands_request::request::Cmd as Command;

use crate::auth::Role::{self, Admin, Peer, Read, Write};

/// The pseudo service name for HTTP requests outside the JSON API. The required role depends only
/// on the HTTP method.
pub(crate) const HTTP: &str = "HTTP";

/// Passes the key-value RPCs of `tikvpb.Tikv` to the macro `$callback`. A row has the form
///
/// ```text
/// ROLE METHOD [as "WIRE NAME"]: HANDLER(REQUEST) -> RESPONSE [, batch COMMAND];
/// ```
///
/// `METHOD` is the method's label in metrics. It is also the gRPC method name, unless the row
/// specifies a `WIRE NAME`. `HANDLER` is a method of the store's `KvService`. `COMMAND` is the
/// RPC's variant in BatchCommands.
#[macro_export]
macro_rules! kv_methods {
    ($callback:ident) => {
        $callback! {
            Read KvGet: kv_get(GetRequest) -> GetResponse, batch Get;
            Read KvBatchGet: kv_batch_get(BatchGetRequest) -> BatchGetResponse, batch BatchGet;
            Read KvScan: kv_scan(ScanRequest) -> ScanResponse, batch Scan;
            Read KvBufferBatchGet: kv_buffer_batch_get(BufferBatchGetRequest) -> BufferBatchGetResponse, batch BufferBatchGet;
            Read BroadcastTxnStatus: broadcast_txn_status(BroadcastTxnStatusRequest) -> BroadcastTxnStatusResponse, batch BroadcastTxnStatus;
            Read GetLockWaitInfo: get_lock_wait_info(GetLockWaitInfoRequest) -> GetLockWaitInfoResponse;
            Read KvScanLock: kv_scan_lock(ScanLockRequest) -> ScanLockResponse, batch ScanLock;
            Read KvCheckTxnStatus: kv_check_txn_status(CheckTxnStatusRequest) -> CheckTxnStatusResponse, batch CheckTxnStatus;
            Read KvCheckSecondaryLocks: kv_check_secondary_locks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse, batch CheckSecondaryLocks;
            Read KvCleanup: kv_cleanup(CleanupRequest) -> CleanupResponse, batch Cleanup;
            Read KvResolveLock: kv_resolve_lock(ResolveLockRequest) -> ResolveLockResponse, batch ResolveLock;
            Read RawGet: raw_get(RawGetRequest) -> RawGetResponse, batch RawGet;
            Read RawBatchGet: raw_batch_get(RawBatchGetRequest) -> RawBatchGetResponse, batch RawBatchGet;
            Read RawScan: raw_scan(RawScanRequest) -> RawScanResponse, batch RawScan;
            Read RawBatchScan: raw_batch_scan(RawBatchScanRequest) -> RawBatchScanResponse, batch RawBatchScan;
            Read RawGetKeyTtl as "RawGetKeyTTL": raw_get_key_ttl(RawGetKeyTtlRequest) -> RawGetKeyTtlResponse;
            Read RawChecksum: raw_checksum(RawChecksumRequest) -> RawChecksumResponse;
            Read Coprocessor: coprocessor(CoprocessorRequest) -> CoprocessorResponse, batch Coprocessor;
            Read RawCoprocessor: raw_coprocessor(RawCoprocessorRequest) -> RawCoprocessorResponse, batch RawCoprocessor;
            Read MvccGetByKey: mvcc_get_by_key(MvccGetByKeyRequest) -> MvccGetByKeyResponse;
            Read MvccGetByStartTs: mvcc_get_by_start_ts(MvccGetByStartTsRequest) -> MvccGetByStartTsResponse;
            Write KvPrewrite: kv_prewrite(PrewriteRequest) -> PrewriteResponse, batch Prewrite;
            Write KvFlush: kv_flush(FlushRequest) -> FlushResponse, batch Flush;
            Write KvCommit: kv_commit(CommitRequest) -> CommitResponse, batch Commit;
            Write KvBatchRollback: kv_batch_rollback(BatchRollbackRequest) -> BatchRollbackResponse, batch BatchRollback;
            Write KvPessimisticLock: kv_pessimistic_lock(PessimisticLockRequest) -> PessimisticLockResponse, batch PessimisticLock;
            Write KvPessimisticRollback as "KVPessimisticRollback": kv_pessimistic_rollback(PessimisticRollbackRequest) -> PessimisticRollbackResponse, batch PessimisticRollback;
            Write KvTxnHeartBeat: kv_txn_heart_beat(TxnHeartBeatRequest) -> TxnHeartBeatResponse, batch TxnHeartBeat;
            Write KvDeleteRange: kv_delete_range(DeleteRangeRequest) -> DeleteRangeResponse, batch DeleteRange;
            Write RawPut: raw_put(RawPutRequest) -> RawPutResponse, batch RawPut;
            Write RawBatchPut: raw_batch_put(RawBatchPutRequest) -> RawBatchPutResponse, batch RawBatchPut;
            Write RawDelete: raw_delete(RawDeleteRequest) -> RawDeleteResponse, batch RawDelete;
            Write RawBatchDelete: raw_batch_delete(RawBatchDeleteRequest) -> RawBatchDeleteResponse, batch RawBatchDelete;
            Write RawDeleteRange: raw_delete_range(RawDeleteRangeRequest) -> RawDeleteRangeResponse, batch RawDeleteRange;
            Write RawCompareAndSwap: raw_compare_and_swap(RawCasRequest) -> RawCasResponse;
            Write SplitRegion: split_region(SplitRegionRequest) -> SplitRegionResponse;
            Admin UnsafeDestroyRange: unsafe_destroy_range(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse;
            Admin PhysicalScanLock: physical_scan_lock(PhysicalScanLockRequest) -> PhysicalScanLockResponse;
            Admin KvPrepareFlashbackToVersion: kv_prepare_flashback_to_version(PrepareFlashbackToVersionRequest) -> PrepareFlashbackToVersionResponse, batch PrepareFlashbackToVersion;
            Admin KvFlashbackToVersion: kv_flashback_to_version(FlashbackToVersionRequest) -> FlashbackToVersionResponse, batch FlashbackToVersion;
        }
    };
}

macro_rules! declare {
    ($($role:ident $method:ident $(as $wire:literal)?: $handler:ident($request:ident) -> $response:ident $(, batch $command:ident)?;)*) => {
        /// A key-value RPC, whether it was called directly or through BatchCommands.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum KvMethod {
            $(#[doc = concat!("The RPC that `", stringify!($handler), "` serves.")] $method,)*
        }

        impl KvMethod {
            /// All methods, in the order of their discriminants.
            pub const ALL: &[KvMethod] = &[$(KvMethod::$method,)*];

            /// Returns the role that the method requires.
            #[inline]
            pub fn role(self) -> Role {
                match self {
                    $(KvMethod::$method => $role,)*
                }
            }
        }

        /// The service, required role and wire name of each key-value RPC.
        const KV_METHODS: &[(&str, Role, &str)] = &[$(("tikvpb.Tikv", $role, [$($wire,)? stringify!($method)][0]),)*];

        /// Returns the role that a BatchCommands command requires, or `None` if it requires no
        /// role.
        pub(crate) fn role_for_command(command: &Command) -> Option<Role> {
            match command {
                $($(Command::$command(_) => Some($role),)?)*
                // This version does not support these commands. A caller that has the role gets an
                // error for the command alone, and the rest of its batch still runs.
                Command::Import(_) => Some(Write),
                Command::Gc(_) => Some(Admin),
                Command::Empty(_) | Command::GetHealthFeedback(_) => None,
            }
        }
    };
}

kv_methods!(declare);

/// The RPCs that are not in `KV_METHODS`. Each tuple holds a service, a role and the
/// space-separated methods that require the role.
const OTHER_METHODS: &[(&str, Role, &str)] = &[
    ("tikvpb.Tikv", Read, "BatchCommands GetStoreSafeTS GetHealthFeedback"),
    ("tikvpb.Tikv", Admin, "KvGC"),
    (
        "tinykvpb.TinyKv",
        Read,
        "KvGet KvScan KvCheckTxnStatus KvResolveLock RawGet RawScan Coprocessor",
    ),
    ("tinykvpb.TinyKv", Write, "KvPrewrite KvCommit KvBatchRollback RawPut RawDelete"),
    (
        "import_sstpb.ImportSST",
        Admin,
        "Write Ingest MultiIngest DuplicateDetect SwitchMode AddForcePartitionRange \
         RemoveForcePartitionRange",
    ),
    ("deadlock.Deadlock", Peer, "GetWaitForEntries Detect"),
    (
        "pdpb.PD",
        Read,
        "GetMembers GetClusterInfo IsBootstrapped GetClusterConfig IsSnapshotRecovering Tso \
         GetMinTS GetStore GetAllStores GetRegion GetPrevRegion GetRegionByID QueryRegion \
         ScanRegions BatchScanRegions GetOperator GetGCSafePoint GetGCState \
         GetAllKeyspacesGCStates GetExternalTimestamp LoadGlobalConfig",
    ),
    (
        "pdpb.PD",
        Write,
        "SplitRegions SplitAndScatterRegions ScatterRegion UpdateServiceGCSafePoint SetGCBarrier \
         DeleteGCBarrier",
    ),
    (
        "pdpb.PD",
        Admin,
        "PutClusterConfig UpdateGCSafePoint AdvanceTxnSafePoint AdvanceGCSafePoint \
         SetExternalTimestamp StoreGlobalConfig SetGlobalGCBarrier DeleteGlobalGCBarrier",
    ),
    (
        "pdpb.PD",
        Peer,
        "Bootstrap AllocID SyncMaxTS PutStore StoreHeartbeat ReportMinResolvedTS RegionHeartbeat \
         AskSplit ReportSplit AskBatchSplit ReportBatchSplit",
    ),
    ("keyspacepb.Keyspace", Read, "LoadKeyspace LoadKeyspaceByID GetAllKeyspaces"),
    ("keyspacepb.Keyspace", Admin, "UpdateKeyspaceState"),
    // tinykv only calls these on PD. Its own servers return UNIMPLEMENTED, as for unlisted methods.
    ("keyspacepb.Keyspace", Peer, "WatchKeyspaces"),
    ("pdpb.PD", Peer, "GetGCSafePointV2 UpdateServiceSafePointV2"),
    ("meta_storagepb.MetaStorage", Read, "Get Watch"),
    (
        "resource_manager.ResourceManager",
        Read,
        "ListResourceGroups GetResourceGroup AcquireTokenBuckets",
    ),
    (
        "resource_manager.ResourceManager",
        Admin,
        "AddResourceGroup ModifyResourceGroup DeleteResourceGroup",
    ),
    // The service also requires `write` for a Txn that writes, and `admin` for the safe point key
    // and the keys of resource groups.
    ("etcdserverpb.KV", Read, "Range Txn"),
    ("etcdserverpb.KV", Write, "Put DeleteRange"),
    ("etcdserverpb.KV", Admin, "Compact"),
    ("etcdserverpb.Lease", Read, "LeaseTimeToLive LeaseLeases"),
    ("etcdserverpb.Lease", Write, "LeaseGrant LeaseRevoke LeaseKeepAlive"),
    ("etcdserverpb.Watch", Read, "Watch"),
    ("etcdserverpb.Cluster", Read, "MemberList"),
    ("etcdserverpb.Maintenance", Read, "Alarm Status"),
    ("grpc.health.v1.Health", Read, "Check Watch"),
    (
        "tinykv.internal.Placement",
        Read,
        "GetClusterState GetFeatureLevels HoldVersions ListDeletions",
    ),
    (
        "tinykv.internal.Placement",
        Admin,
        "ReleaseKeyMode RaiseFeatureLevel ChangeSettings UpdateStandby",
    ),
    (
        "tinykv.internal.Placement",
        Peer,
        "ChooseApiMode LatchKeyMode ReportSeen Join Stay SyncSafePoints SyncSettings RecordDeletion",
    ),
    ("tinykv.internal.Placement", Write, "UpdateHistory"),
    ("tinykv.internal.Presence", Read, "WhoIsThere"),
    ("tinykv.internal.Members", Read, "Introduce"),
    ("tinykv.internal.Members", Admin, "Remove Transfer"),
    ("tinykv.internal.Members", Peer, "Echo Messages State TakeIn"),
    ("tinykv.internal.Console", Peer, "Probe GetUsage Sync GetReport ListRegions"),
    ("tinykv.internal.StoreMonitor", Read, "ListTransactions GetProfile MeasureSpace"),
    ("tinykv.internal.StoreMonitor", Admin, "EndTransaction"),
    ("tinykv.internal.StoreMonitor", Peer, "Probe Diagnose"),
    ("tinykv.internal.ChangeFeed", Read, "Changes"),
    ("tinykv.internal.RawExport", Read, "Export"),
    ("tinykv.internal.RegionsRecovery", Admin, "Plan Begin Show"),
    ("tinykv.internal.StoreRecovery", Admin, "TakeInventory"),
    ("tinykv.internal.StoreRecovery", Peer, "GoOnAlone BeginEmpty ForgetKeyMode CheckEmpty"),
    ("tinykv.internal.StoreTransport", Peer, "Messages Snapshot"),
    ("tinykv.internal.TxnExport", Read, "Written"),
    ("tinykv.internal.Verify", Admin, "HashReplica ProposeCheck CheckStop"),
    (HTTP, Read, "GET HEAD"),
    (HTTP, Admin, "POST PUT PATCH DELETE"),
];

/// Service aliases, as (alias, target service) pairs.
const ALIASES: &[(&str, &str)] = &[("schedulerpb.Scheduler", "pdpb.PD")];

/// Returns every method as a (service, name) pair, along with its required role.
fn methods() -> impl Iterator<Item = ((&'static str, &'static str), Role)> {
    KV_METHODS.iter().chain(OTHER_METHODS).flat_map(|(service, role, methods)| {
        let names =
            ALIASES.iter().filter(move |(_, target)| target == service).map(|(alias, _)| *alias);
        names.chain([*service]).flat_map(move |service| {
            methods.split_ascii_whitespace().map(move |method| ((service, method), *role))
        })
    })
}

/// Returns the role that a method requires, or `None` if the method is unknown.
pub(crate) fn required_role(service: &str, method: &str) -> Option<Role> {
    static ALL: LazyLock<HashMap<(&str, &str), Role>> = LazyLock::new(|| methods().collect());
    let all: &HashMap<(&str, &str), Role> = &ALL;
    all.get(&(service, method)).copied()
}

/// Returns whether `path` is an RPC that only nodes call. Key-value RPCs skip the lookup.
pub(crate) fn is_peer_rpc(path: &str) -> bool {
    let rpc = path.strip_prefix('/').filter(|rpc| !rpc.starts_with("tikvpb."));
    let rpc = rpc.and_then(|rpc| rpc.split_once('/'));
    rpc.is_some_and(|(service, method)| required_role(service, method) == Some(Peer))
}

/// Returns whether `path` is an RPC with a stream of requests or responses.
pub(crate) fn is_streaming_rpc(path: &str) -> bool {
    let Some((_, method)) = path.strip_prefix('/').and_then(|rpc| rpc.split_once('/')) else {
        return false;
    };
    matches!(
        method,
        "AcquireTokenBuckets"
            | "BatchCommands"
            | "Detect"
            | "DuplicateDetect"
            | "Export"
            | "HashReplica"
            | "LeaseKeepAlive"
            | "Messages"
            | "QueryRegion"
            | "RegionHeartbeat"
            | "Snapshot"
            | "State"
            | "TakeInventory"
            | "Tso"
            | "Watch"
            | "WatchKeyspaces"
            | "Write"
    )
}

/// Returns whether `path` is a route of the JSON API for keys and values.
pub(crate) fn is_data_api(path: &str) -> bool {
    let route = path.strip_prefix("/api/v1/");
    route.is_some_and(|route| {
        ["kv", "scan", "count", "cas", "add", "set_ttl", "delete_range", "txn"].contains(&route)
            || route.starts_with("kv/")
    })
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fmt::Write as _, fs, path::Path};

    use super::*;

    /// Returns the RPCs declared in the source of a `.proto` file, and whether each has a stream.
    fn methods_in(source: &str) -> Vec<(String, bool)> {
        let mut package = "";
        let mut service = "";
        let mut found = Vec::new();
        for line in source.lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("package ") {
                package = rest.trim_end_matches(';');
            } else if let Some(rest) = line.strip_prefix("service ") {
                service = rest.split([' ', '{']).next().unwrap();
            } else if let Some(rest) = line.strip_prefix("rpc ") {
                let method = rest.split(['(', ' ']).next().unwrap();
                found.push((format!("{package}.{service}/{method}"), rest.contains("(stream ")));
            }
        }
        found
    }

    fn served_methods() -> BTreeSet<(String, bool)> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let unused = fs::read_to_string(root.join("crates/proto/build/unused.rs")).unwrap();
        let mut served = BTreeSet::new();
        for dir in fs::read_dir(root.join("proto")).unwrap() {
            for file in fs::read_dir(dir.unwrap().path()).unwrap() {
                served.extend(methods_in(&fs::read_to_string(file.unwrap().path()).unwrap()));
            }
        }
        assert!(served.len() > 100, "expected over 100 RPCs in the proto files");
        served.retain(|(path, _)| !unused.contains(&format!("\"{path}\"")));
        served
    }

    #[test]
    fn every_streaming_method_counts_towards_the_stream_budget() {
        for (path, has_stream) in served_methods() {
            assert_eq!(is_streaming_rpc(&format!("/{path}")), has_stream, "{path}");
        }
        assert!(!is_streaming_rpc("/api/v1/kv/Watch"));
    }

    #[test]
    fn every_served_method_has_a_role() {
        let served = BTreeSet::from_iter(served_methods().into_iter().map(|(path, _)| path));
        let path = |((service, method), _)| format!("{service}/{method}");
        let listed: BTreeSet<String> = methods().map(path).collect();
        assert_eq!(listed.len(), methods().count(), "a method is listed more than once");

        let missing: Vec<&String> = served.difference(&listed).collect();
        assert!(missing.is_empty(), "methods missing from methods.rs: {missing:?}");

        let others = ALIASES.iter().map(|(alias, _)| *alias).chain([HTTP]);
        let others = BTreeSet::from_iter(others);
        let is_proto_method = |path: &&String| !others.contains(path.split('/').next().unwrap());
        let unserved: Vec<&String> = listed.difference(&served).filter(is_proto_method).collect();
        assert!(unserved.is_empty(), "methods listed but not served: {unserved:?}");
    }

    /// Renders the rows of the role table in docs/reference/authorization.md.
    fn rows() -> String {
        let mut groups: Vec<((&str, Role), Vec<&str>)> = Vec::new();
        for &(service, role, methods) in KV_METHODS.iter().chain(OTHER_METHODS) {
            let methods = methods.split_ascii_whitespace();
            match groups.iter_mut().find(|(key, _)| *key == (service, role)) {
                Some((_, group)) => group.extend(methods),
                None => groups.push(((service, role), methods.collect())),
            }
        }
        groups.iter().fold(String::new(), |mut rows, ((service, role), methods)| {
            let _ = writeln!(rows, "| `{service}` | {} | {} |", role.name(), methods.join(", "));
            rows
        })
    }

    #[test]
    fn authorization_doc_matches_role_table() {
        let manual =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/authorization.md");
        let text = fs::read_to_string(&manual).unwrap();
        let begin = "| service | role | methods |\n|---|---|---|\n";
        let end = "\n\n";
        let at =
            text.find(begin).expect("authorization.md should contain the role table") + begin.len();
        let length = text[at..].find(end).expect("a blank line should follow the role table") + 1;
        if std::env::var_os("UPDATE_DOCS").is_some() {
            fs::write(&manual, format!("{}{}{}", &text[..at], rows(), &text[at + length..]))
                .unwrap();
            return;
        }
        let hint =
            "role table is out of date: rerun this test with UPDATE_DOCS=1 and review the diff";
        assert_eq!(&text[at..at + length], rows(), "{hint}");
    }
}
