//! The role that each method of gRPC and HTTP needs. The only table: requests are checked with it, the test of rights goes through
//! it, and the table in the manual is made of it.
//!
//! Who meets a lock of a transaction that is over has to remove it to read on: so readers may resolve locks. The store verifies
//! their claims (`service/txn_guard.rs`). A method that is not here is for nodes alone, one of HTTP for admins.

use std::{collections::HashMap, sync::LazyLock};

use crate::auth::Role::{self, Admin, Peer, Read, Write};

/// Over HTTP the method says what is wanted, whatever the path.
pub(crate) const HTTP: &str = "HTTP";

/// Service, role, and the methods that need it.
const METHODS: &[(&str, Role, &str)] = &[
    (
        "tikvpb.Tikv",
        Read,
        "KvGet KvBatchGet KvScan KvScanLock KvCheckTxnStatus KvCheckSecondaryLocks KvCleanup KvResolveLock RawGet RawBatchGet \
         RawScan RawBatchScan RawGetKeyTTL RawChecksum Coprocessor RawCoprocessor BatchCommands GetStoreSafeTS \
         GetHealthFeedback MvccGetByKey MvccGetByStartTs",
    ),
    (
        "tikvpb.Tikv",
        Write,
        "KvPrewrite KvCommit KvBatchRollback KvPessimisticLock KVPessimisticRollback KvTxnHeartBeat KvDeleteRange \
         RawPut RawBatchPut RawDelete RawBatchDelete RawDeleteRange RawCompareAndSwap SplitRegion",
    ),
    ("tikvpb.Tikv", Admin, "KvGC UnsafeDestroyRange PhysicalScanLock"),
    (
        "tinykvpb.TinyKv",
        Read,
        "KvGet KvScan KvCheckTxnStatus KvResolveLock RawGet RawScan Coprocessor",
    ),
    ("tinykvpb.TinyKv", Write, "KvPrewrite KvCommit KvBatchRollback RawPut RawDelete"),
    ("deadlock.Deadlock", Peer, "GetWaitForEntries Detect"),
    (
        "pdpb.PD",
        Read,
        "GetMembers GetClusterInfo IsBootstrapped GetClusterConfig IsSnapshotRecovering Tso GetMinTS GetStore GetAllStores \
         GetRegion GetPrevRegion GetRegionByID QueryRegion ScanRegions BatchScanRegions GetOperator GetGCSafePoint GetGCState \
         GetAllKeyspacesGCStates",
    ),
    (
        "pdpb.PD",
        Write,
        "SplitRegions SplitAndScatterRegions ScatterRegion UpdateServiceGCSafePoint SetGCBarrier DeleteGCBarrier",
    ),
    ("pdpb.PD", Admin, "PutClusterConfig UpdateGCSafePoint AdvanceTxnSafePoint AdvanceGCSafePoint"),
    (
        "pdpb.PD",
        Peer,
        "Bootstrap AllocID SyncMaxTS PutStore StoreHeartbeat ReportMinResolvedTS RegionHeartbeat AskSplit ReportSplit \
         AskBatchSplit ReportBatchSplit",
    ),
    ("keyspacepb.Keyspace", Read, "LoadKeyspace LoadKeyspaceByID GetAllKeyspaces"),
    ("keyspacepb.Keyspace", Admin, "UpdateKeyspaceState"),
    ("meta_storagepb.MetaStorage", Read, "Get"),
    ("etcdserverpb.KV", Read, "Range"),
    ("etcdserverpb.KV", Admin, "Put DeleteRange Txn"),
    ("etcdserverpb.Cluster", Read, "MemberList"),
    ("grpc.health.v1.Health", Read, "Check Watch"),
    ("tinykv.internal.Placement", Read, "GetClusterState GetFeatureLevels"),
    ("tinykv.internal.Placement", Admin, "RaiseFeatureLevel"),
    ("tinykv.internal.Placement", Peer, "ChooseApiMode LatchKeyMode ReportSeen Join Stay"),
    ("tinykv.internal.Presence", Read, "WhoIsThere"),
    ("tinykv.internal.Members", Read, "Introduce"),
    ("tinykv.internal.Members", Admin, "Remove Transfer"),
    ("tinykv.internal.Members", Peer, "Messages State TakeIn"),
    ("tinykv.internal.RawExport", Read, "Export"),
    ("tinykv.internal.RegionsRecovery", Admin, "Plan Begin Show"),
    ("tinykv.internal.StoreRecovery", Admin, "TakeInventory"),
    ("tinykv.internal.StoreRecovery", Peer, "GoOnAlone BeginEmpty"),
    ("tinykv.internal.StoreTransport", Peer, "Messages Snapshot"),
    ("tinykv.internal.TxnExport", Read, "Written"),
    (HTTP, Read, "GET HEAD"),
    (HTTP, Admin, "POST PUT DELETE"),
];

/// Services that are another one under a second name.
const ALIASES: &[(&str, &str)] = &[("schedulerpb.Scheduler", "pdpb.PD")];

/// All methods, by service and name, with the role that each needs.
fn methods() -> impl Iterator<Item = ((&'static str, &'static str), Role)> {
    METHODS.iter().flat_map(|(service, role, methods)| {
        let names =
            ALIASES.iter().filter(move |(_, known)| known == service).map(|(alias, _)| *alias);
        names.chain([*service]).flat_map(move |service| {
            methods.split_ascii_whitespace().map(move |method| ((service, method), *role))
        })
    })
}

/// The role that a method needs. `None`: it is none that is known here.
pub(crate) fn needed(service: &str, method: &str) -> Option<Role> {
    static ALL: LazyLock<HashMap<(&str, &str), Role>> = LazyLock::new(|| methods().collect());
    let all: &HashMap<(&str, &str), Role> = &ALL;
    all.get(&(service, method)).copied()
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fmt::Write as _, fs, path::Path};

    use super::*;

    /// The methods of a source of the protocol.
    fn methods_in(source: &str) -> Vec<String> {
        let (mut package, mut service, mut found) = ("", "", Vec::new());
        for line in source.lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("package ") {
                package = rest.trim_end_matches(';');
            } else if let Some(rest) = line.strip_prefix("service ") {
                service = rest.split([' ', '{']).next().unwrap();
            } else if let Some(rest) = line.strip_prefix("rpc ") {
                let method = rest.split(['(', ' ']).next().unwrap();
                found.push(format!("{package}.{service}/{method}"));
            }
        }
        found
    }

    #[test]
    fn every_method_that_is_served_needs_a_role() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let unused = fs::read_to_string(root.join("crates/proto/build/unused.rs")).unwrap();
        let mut served = BTreeSet::new();
        for folder in fs::read_dir(root.join("proto")).unwrap() {
            for file in fs::read_dir(folder.unwrap().path()).unwrap() {
                served.extend(methods_in(&fs::read_to_string(file.unwrap().path()).unwrap()));
            }
        }
        assert!(served.len() > 100, "the sources are read");
        // Of etcd's, the load generator asks for one more.
        let is_served = |path: &String| {
            !unused.contains(&format!("\"{path}\"")) && path != "etcdserverpb.Maintenance/Status"
        };
        served.retain(is_served);
        let path = |((service, method), _)| format!("{service}/{method}");
        let known: BTreeSet<String> = methods().map(path).collect();
        assert_eq!(known.len(), methods().count(), "each has one role");
        let missing: Vec<&String> = served.difference(&known).collect();
        assert!(missing.is_empty(), "rights/table.rs lacks {missing:?}");
        let others = ALIASES.iter().map(|(alias, _)| *alias).chain([HTTP]);
        let others = BTreeSet::from_iter(others);
        let is_own = |path: &&String| !others.contains(path.split('/').next().unwrap());
        let gone: Vec<&String> = known.difference(&served).filter(is_own).collect();
        assert!(gone.is_empty(), "nobody serves {gone:?}");
    }

    /// The rows of the manual's table.
    fn rows() -> String {
        METHODS.iter().fold(String::new(), |mut rows, (service, role, methods)| {
            let methods = methods.split_ascii_whitespace().collect::<Vec<_>>().join(", ");
            let _ = writeln!(rows, "| `{service}` | {} | {methods} |", role.name());
            rows
        })
    }

    #[test]
    fn the_manual_has_the_same_table() {
        let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/SECURITY.md");
        let text = fs::read_to_string(&manual).unwrap();
        let (begin, end) = ("| service | role | methods |\n|---|---|---|\n", "\n\n");
        let at = text.find(begin).expect("the manual has the table") + begin.len();
        let length = text[at..].find(end).expect("something follows") + 1;
        if std::env::var_os("UPDATE_DOCS").is_some() {
            fs::write(&manual, format!("{}{}{}", &text[..at], rows(), &text[at + length..]))
                .unwrap();
            return;
        }
        let wanted = "run this test with UPDATE_DOCS=1, and read the diff";
        assert_eq!(&text[at..at + length], rows(), "{wanted}");
    }
}
