//! The error catalogue, which has a title, a cause and a remedy for every error code.
//!
//! The meaning of a code never changes. The first digit of a code gives its area: 1 for startup and
//! configuration, 2 for the network, 3 for the scheduler, 4 for data and transactions, 5 for
//! regions, 6 for storage and disks, 8 for backups, and 9 for bugs. Every user-facing error carries
//! a [`Code`]. `tinykv explain CODE` and the HTTP API print the entries.

mod tag;

use std::fmt;

/// An entry in the error catalogue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The error code: `TK` followed by four digits.
    pub code: &'static str,
    /// A short summary of the failure.
    pub title: &'static str,
    /// An explanation of why the error occurs.
    pub cause: &'static str,
    /// The suggested fix, usually a command or a setting.
    pub remedy: &'static str,
    /// Whether the same request may succeed later without any intervention.
    pub retryable: bool,
    /// The equivalent TiKV or PD error code, or an empty string if there is none.
    pub alias: &'static str,
}

macro_rules! catalogue {
    ($($(#[$doc:meta])* $name:ident = $code:literal { title: $title:literal, cause: $cause:literal, remedy: $remedy:literal, retryable: $retryable:literal, alias: $alias:literal })*) => {
        /// An error code. [`Code::entry`] returns its catalogue entry.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Code {
            $(#[doc = $title] $name,)*
        }

        /// All catalogue entries, ordered by code.
        pub const CATALOGUE: &[Entry] = &[
            $(Entry { code: $code, title: $title, cause: $cause, remedy: $remedy, retryable: $retryable, alias: $alias },)*
        ];

        impl Code {
            /// All codes, in the same order as [`CATALOGUE`].
            pub const ALL: &[Code] = &[$(Code::$name,)*];
        }
    };
}

catalogue! {
    AddressInUse = "TK1004" {
        title: "listen address is already in use",
        cause: "Another process is listening on the address, often an earlier instance of the \
                same cluster.",
        remedy: "choose another port (port 0 picks a free one), or run `tinykv status` to check \
                 whether your cluster is already running",
        retryable: false, alias: ""
    }
    LowFileLimit = "TK1010" {
        title: "open-file limit is too low",
        cause: "The process's hard limit on open files is too low. A store keeps many files open, \
                and needs more of them as its data grows.",
        remedy: "raise the limit with `ulimit -n`, or with LimitNOFILE in the systemd unit; if \
                 this is only a warning and the data set is small, you can ignore it",
        retryable: false, alias: ""
    }
    UnknownSetting = "TK1021" {
        title: "unknown setting",
        cause: "The configuration file, an environment variable or a flag names a setting that \
                this version of tinykv does not have.",
        remedy: "run `tinykv config sample` to list all settings",
        retryable: false, alias: ""
    }
    InvalidSetting = "TK1022" {
        title: "invalid setting value",
        cause: "The value of a setting cannot be parsed, is out of range, or conflicts with \
                another setting.",
        remedy: "run `tinykv config sample` to see the description and default of each setting",
        retryable: false, alias: ""
    }
    NotAvailableYet = "TK1023" {
        title: "unsupported option",
        cause: "The option requests a feature that this version of tinykv does not implement. \
                Ignoring the option would be unsafe.",
        remedy: "remove the option",
        retryable: false, alias: ""
    }
    IgnoredSetting = "TK1024" {
        title: "setting has no effect",
        cause: "The setting or its value is valid in TiKV or PD, but tinykv ignores it.",
        remedy: "remove the setting or ignore this warning; `tinykv config sample` lists the \
                 supported settings",
        retryable: false, alias: ""
    }
    UnsyncedWrites = "TK1025" {
        title: "writes are acknowledged without fsync",
        cause: "storage.sync is \"os\", so writes are acknowledged before they reach the disk. A \
                power failure or kernel crash can lose the most recent writes.",
        remedy: "set storage.sync = \"always\" for data that you cannot afford to lose",
        retryable: false, alias: ""
    }
    PlainText = "TK1030" {
        title: "server accepts plaintext connections from the network",
        cause: "The server has a listen address other than loopback, and would accept connections \
                that are neither encrypted nor authenticated.",
        remedy: "configure TLS (see `tinykv cert --help`) or listen on 127.0.0.1; on a trusted \
                 network, set security.insecure=true (TINYKV_SECURITY__INSECURE=true)",
        retryable: false, alias: ""
    }
    AdvertisedWildcard = "TK1031" {
        title: "advertised address is a wildcard",
        cause: "The addresses 0.0.0.0 and :: make a server listen on all interfaces. Other \
                machines cannot use these addresses to connect to the server.",
        remedy: "set server.advertise-addr or scheduler.advertise-addr to an address that clients \
                 can reach",
        retryable: false, alias: ""
    }
    InvalidCertificate = "TK1032" {
        title: "cannot load TLS certificates",
        cause: "A certificate or key file is missing or is not valid PEM. This error also occurs \
                if the certificate does not match the CA or the private key.",
        remedy: "create a certificate and key with `tinykv cert issue`, and point \
                 security.ca-path, cert-path and key-path at the files",
        retryable: false, alias: ""
    }
    DataDirLocked = "TK1040" {
        title: "data directory is in use",
        cause: "Another process holds the lock on the data directory. Only one process can use a \
                data directory at a time.",
        remedy: "stop the other process, or choose another directory with --data",
        retryable: false, alias: ""
    }
    DataDirMismatch = "TK1041" {
        title: "data directory does not match the configuration",
        cause: "The data directory was created with a different engine, API mode, cluster or role.",
        remedy: "start with the settings named in the error message, or use an empty directory; \
                 to change the API mode, restore a backup into a new cluster",
        retryable: false, alias: ""
    }
    EncryptionKey = "TK1042" {
        title: "wrong or missing encryption key",
        cause: "The data directory or backup cannot be decrypted with the given key file. This error \
                does not mean that the data is corrupt.",
        remedy: "use the key file that the data was encrypted with; `tinykv key list FILE` shows the \
                 fingerprints of its keys",
        retryable: false, alias: ""
    }
    NewerFormat = "TK1050" {
        title: "data requires a newer version of tinykv",
        cause: "The data directory or backup has a format that this binary is too old to read, or \
                the cluster's feature level is higher than this binary supports.",
        remedy: "run a newer version of tinykv",
        retryable: false, alias: ""
    }
    PeerTooOld = "TK1051" {
        title: "another node is too old for a rolling upgrade",
        cause: "A running node of the cluster has a release before 0.5.0, or the cluster is below \
                feature level 8. This node has migrated nothing, so its previous binary can still \
                open the data directory.",
        remedy: "stop all nodes, and start them with this binary; for a rolling upgrade, first \
                 upgrade all nodes to tinykv 0.5.0 and run `tinykv level raise`",
        retryable: false, alias: ""
    }
    SchedulerUnreachable = "TK2001" {
        title: "scheduler is unreachable",
        cause: "No scheduler responded at any of the given addresses. Each connection was \
                refused, timed out, or reached a server that is not a scheduler.",
        remedy: "check the address (-e HOST:PORT), and run `tinykv status` to see whether the \
                 cluster is up",
        retryable: true, alias: ""
    }
    StoreUnreachable = "TK2002" {
        title: "store is unreachable",
        cause: "The store did not respond in time at the address that it registered with the \
                scheduler.",
        remedy: "check that the store is running and that its advertised address is reachable \
                 from this machine",
        retryable: true, alias: ""
    }
    Timeout = "TK2003" {
        title: "request timed out",
        cause: "No response arrived before the timeout expired.",
        remedy: "retry, or increase --timeout",
        retryable: true, alias: ""
    }
    SchedulerFollows = "TK2004" {
        title: "scheduler member is not the leader",
        cause: "Another scheduler member is the leader, or an election is in progress. An \
                election normally finishes within two seconds.",
        remedy: "give clients the addresses of all scheduler members, so that the clients can \
                 find the leader automatically",
        retryable: true, alias: ""
    }
    TlsMismatch = "TK2011" {
        title: "only one side of the connection uses TLS",
        cause: "One side of the connection uses TLS and the other uses plaintext. Once \
                certificates are configured, plaintext is disabled unless security.accept-plain \
                is set.",
        remedy: "pass the cluster's certificates with --ca, --cert and --key, or set \
                 security.ca-path, cert-path and key-path; if the cluster does not use TLS, omit \
                 these options",
        retryable: false, alias: ""
    }
    CertificateRefused = "TK2012" {
        title: "certificate was rejected",
        cause: "The certificate is missing, has expired, was issued by a different CA, or is not \
                valid for this host or purpose.",
        remedy: "issue a certificate from the cluster's CA with `tinykv cert issue`; for a server \
                 certificate, pass the server's advertised host name with --host",
        retryable: false, alias: ""
    }
    RoleMissing = "TK2013" {
        title: "permission denied",
        cause: "The client certificate has no role that allows this request.",
        remedy: "use a certificate with the required role, or grant the role in the \
                 security.roles-path file, which is reloaded automatically",
        retryable: false, alias: ""
    }
    NotBootstrapped = "TK3001" {
        title: "cluster is not bootstrapped",
        cause: "The scheduler is running, but no store has joined the cluster yet.",
        remedy: "start a store with `tinykv start --roles store -e HOST:PORT`; if the cluster \
                 already had stores and the scheduler lost its data, run `tinykv recover \
                 scheduler`",
        retryable: true, alias: "PD:cluster:ErrNotBootstrapped"
    }
    ClusterMismatch = "TK3002" {
        title: "cluster ID mismatch",
        cause: "The client or store belongs to a different cluster than the server that it \
                contacted, so their cluster IDs differ.",
        remedy: "check the scheduler address; if the scheduler lost its data directory, run \
                 `tinykv recover scheduler`",
        retryable: false, alias: ""
    }
    AlreadyBootstrapped = "TK3003" {
        title: "cluster is already bootstrapped",
        cause: "Another store bootstrapped the cluster first, or this store repeated its \
                bootstrap request.",
        remedy: "restart the store; it will join the existing cluster automatically",
        retryable: false, alias: "PD:cluster:ErrAlreadyBootstrapped"
    }
    StoreRemoved = "TK3004" {
        title: "store was removed from the cluster",
        cause: "The store is in the tombstone state. It no longer holds any regions, and its ID \
                can never be reused.",
        remedy: "start a new store with an empty data directory",
        retryable: false, alias: "PD:cluster:ErrStoreIsTombstone"
    }
    AddressTaken = "TK3005" {
        title: "store address is already registered",
        cause: "Two stores advertise the same address. A store that starts with an empty data \
                directory is a new store, and cannot replace the last replica of a region.",
        remedy: "check the data directory and its mount, or advertise a different address; if the \
                 other store is permanently lost, run `tinykv stores remove ID --force` while a \
                 scheduler is running (`tinykv start --roles scheduler`)",
        retryable: false, alias: ""
    }
    LevelNotKnown = "TK3006" {
        title: "some stores do not support the feature level",
        cause: "The cluster's feature level can only be raised after every store has reported \
                that it supports the new level.",
        remedy: "upgrade the stores named in the error message, or remove permanently lost stores \
                 with `tinykv stores remove ID`, then rerun `tinykv level raise`",
        retryable: false, alias: ""
    }
    StoreNotReached = "TK3007" {
        title: "scheduler cannot reach the store",
        cause: "The scheduler could not connect to the store's advertised address. Before \
                registering a store, the scheduler tests this address to verify that clients and \
                other stores can reach the store.",
        remedy: "set server.advertise-addr (--advertise-addr HOST:PORT) to an address that other \
                 machines can reach; if the address has a host name, check that the name resolves \
                 on the scheduler's machine; if the store's certificate was rejected, issue a new \
                 certificate",
        retryable: false, alias: ""
    }
    OutdatedData = "TK3008" {
        title: "data directory is stale",
        cause: "The data directory is an old copy or was rolled back. It may be missing votes or \
                writes that the node has already acknowledged, so the node cannot safely rejoin \
                the cluster with this data.",
        remedy: "start the node with its latest data directory; if the latest directory is lost, \
                 run `tinykv recover log --data DIR` on this copy, and start the node again",
        retryable: false, alias: ""
    }
    StoreNeeded = "TK3009" {
        title: "cannot decommission the store",
        cause: "Before a store is removed, its replicas must move to other stores. The cluster \
                does not have enough other stores to hold these replicas.",
        remedy: "add another store first, or lower max-replicas (POST /pd/api/v1/config/replicate)",
        retryable: false, alias: ""
    }
    MemberKnown = "TK3010" {
        title: "duplicate scheduler member name or address",
        cause: "An existing scheduler member has the same name or address. A member's identity is \
                stored in its data directory, so a node with an empty directory cannot take the \
                place of an existing member.",
        remedy: "use a different name or address; if the old member is lost, remove it first with \
                 `tinykv scheduler remove ID`",
        retryable: false, alias: ""
    }
    MemberGone = "TK3011" {
        title: "scheduler member was removed",
        cause: "This member was removed from the scheduler's Raft group, and its ID can never be \
                reused.",
        remedy: "shut the member down permanently, or delete its data directory and restart it \
                 with --join",
        retryable: false, alias: ""
    }
    SchedulerLost = "TK3020" {
        title: "scheduler data is lost",
        cause: "The stores belong to an existing cluster, but the scheduler's data directory is \
                corrupt, lost or in another location.",
        remedy: "rebuild the scheduler from the stores with `tinykv recover scheduler`; if the \
                 scheduler had only one member, you can instead start it from a copy of its data \
                 directory",
        retryable: false, alias: ""
    }
    StoreAlive = "TK3021" {
        title: "store declared as lost may still be running",
        cause: "Recovery removes the replicas of a lost store without contacting the store. If \
                the store is in fact still running, it could keep serving the same regions and \
                cause a split brain.",
        remedy: "stop the store permanently and wait 20 s after its last heartbeat; if the store \
                 is healthy, do not declare it lost",
        retryable: false, alias: ""
    }
    KeyNotFound = "TK4001" {
        title: "key not found",
        cause: "The key was never written, was deleted, or has expired.",
        remedy: "run `tinykv scan` to list keys",
        retryable: false, alias: ""
    }
    CasMismatch = "TK4002" {
        title: "compare-and-swap failed",
        cause: "The key's current value differs from the expected value, usually because another \
                client has written the key.",
        remedy: "read the current value, and retry if the update still applies",
        retryable: false, alias: ""
    }
    KeyModeConflict = "TK4101" {
        title: "cannot mix raw and transactional data",
        cause: "In API mode v1, the first write decides whether a cluster holds raw or \
                transactional data. Mixing the two kinds of data would make both unreadable.",
        remedy: "use the API that matches the existing data, or delete all keys and run `tinykv \
                 key-mode release`; to store both kinds of data, restore a backup into a new \
                 cluster with storage.api = \"v2\"",
        retryable: false, alias: ""
    }
    ApiVersionMismatch = "TK4102" {
        title: "API version mismatch",
        cause: "The request or node uses an API version that is incompatible with the cluster's \
                API mode. The mode (storage.api) is fixed when the first store joins the cluster.",
        remedy: "configure the client with the cluster's API version",
        retryable: false, alias: "KV:Storage:ApiVersionNotMatched"
    }
    KeyspacePrefix = "TK4103" {
        title: "key has no valid keyspace prefix",
        cause: "In API mode v2, every key must start with `r` (raw) or `x` (transactional), \
                followed by a 3-byte keyspace ID.",
        remedy: "configure the client for API V2, so that the client adds the prefix automatically",
        retryable: false, alias: "KV:Storage:InvalidKeyMode"
    }
    TtlNotEnabled = "TK4104" {
        title: "TTL is not enabled",
        cause: "In API mode v1, a raw key is stored without an expiry time.",
        remedy: "use transactional keys, which can expire in modes v1 and v2; for raw keys with a \
                 TTL, restore a backup into a new cluster with `--config storage.api=v2`",
        retryable: false, alias: "KV:Storage:TtlNotEnabled"
    }
    UnknownColumnFamily = "TK4105" {
        title: "unknown column family",
        cause: "The request names a column family other than default, lock or write.",
        remedy: "use default, lock or write, or leave the name empty to select default",
        retryable: false, alias: "KV:Storage:InvalidCf"
    }
    KeyTooLarge = "TK4106" {
        title: "key is too large",
        cause: "The key exceeds the limit of 8,192 bytes.",
        remedy: "shorten the key, for example by hashing its suffix",
        retryable: false, alias: "KV:Storage:KeyTooLarge"
    }
    ValueTooLarge = "TK4107" {
        title: "value is too large",
        cause: "The value exceeds the limit of 8,323,072 bytes (8 MiB minus 64 KiB). The limit \
                ensures that a write fits in one Raft log entry.",
        remedy: "split the value across several keys",
        retryable: false, alias: ""
    }
    InvalidRequest = "TK4108" {
        title: "invalid request",
        cause: "The request has a missing or invalid argument, refers to something that does not \
                exist, or is not allowed in the current state.",
        remedy: "correct the problem described in the error message",
        retryable: false, alias: ""
    }
    Unsupported = "TK4109" {
        title: "unsupported request",
        cause: "This version of tinykv does not implement the requested command or feature.",
        remedy: "disable the client feature that sends this request; see \
                 reference/tikv-compatibility.md in the manual for the list of unsupported \
                 features",
        retryable: false, alias: ""
    }
    DatabaseClosed = "TK4110" {
        title: "embedded database is closed",
        cause: "A snapshot, iterator, batch or transaction was used after its database was closed \
                or dropped.",
        remedy: "keep the Db open for as long as you use its snapshots, iterators, batches and \
                 transactions",
        retryable: false, alias: ""
    }
    BatchTooLarge = "TK4111" {
        title: "batch or transaction is too large",
        cause: "An embedded database holds a batch or transaction in memory, and appends it to the \
                log in one write. The limit is 48 MiB, and each key counts 32 bytes more than its \
                key and value.",
        remedy: "divide the writes among several batches or transactions",
        retryable: false, alias: ""
    }
    ReadTimeout = "TK4112" {
        title: "read exceeded the store's time limit",
        cause: "One scan, batch get or coprocessor request worked for longer than \
                server.end-point-request-max-handle-duration. Deleted keys and MVCC garbage in the \
                range also take time to skip.",
        remedy: "read a smaller range or fewer keys at a time, or raise \
                 server.end-point-request-max-handle-duration",
        retryable: false, alias: ""
    }
    ResponseTooLarge = "TK4113" {
        title: "response is too large",
        cause: "The response needs more memory than the store allows for one response.",
        remedy: "read fewer keys at a time, or raise server.end-point-memory-quota",
        retryable: false, alias: ""
    }
    ReadOnlyStandby = "TK4114" {
        title: "cluster is a read-only standby",
        cause: "A standby accepts writes only from the restore command that currently follows the \
                primary's backups.",
        remedy: "write to the primary, or fail over with `tinykv restore DIR --promote`",
        retryable: false, alias: ""
    }
    BelowSafePoint = "TK4115" {
        title: "history has been garbage collected",
        cause: "A snapshot, a transaction or a watch needs versions below the GC safe point.",
        remedy: "start again from a current snapshot; to keep more history, raise gc.life-time",
        retryable: false, alias: ""
    }
    UpgradeUnfinished = "TK4116" {
        title: "feature needs a higher feature level",
        cause: "The request needs a format that the cluster's feature level does not include, such \
                as a TTL on a transactional key. Nothing was written.",
        remedy: "upgrade all nodes, and then run `tinykv level raise`",
        retryable: false, alias: ""
    }
    InvalidCounter = "TK4117" {
        title: "cannot add to this key",
        cause: "The key's value is not a decimal integer, or the sum does not fit into a signed \
                64-bit integer. The key is unchanged.",
        remedy: "check the key's name and value; to reset the counter, put 0 or delete the key",
        retryable: false, alias: ""
    }
    WriteConflict = "TK4201" {
        title: "write conflict",
        cause: "Another transaction wrote a key that this transaction has read or written, and \
                committed after this transaction started.",
        remedy: "retry in a new transaction, and repeat the reads too; `tinykv top` shows the \
                 contended keys; a pessimistic transaction that reads with get_for_update waits \
                 instead",
        retryable: false, alias: "KV:Storage:WriteConflict"
    }
    KeyExists = "TK4202" {
        title: "key already exists",
        cause: "An insert requires that the key does not exist, but the key already has a value.",
        remedy: "use put to overwrite the value, or choose another key",
        retryable: false, alias: "KV:Storage:AlreadyExist"
    }
    Deadlock = "TK4203" {
        title: "deadlock detected",
        cause: "Two or more transactions are waiting for each other's locks in a cycle.",
        remedy: "roll back and retry the transaction; lock keys in a consistent order to avoid \
                 deadlocks",
        retryable: false, alias: "KV:Storage:Deadlock"
    }
    TxnAborted = "TK4204" {
        title: "transaction was rolled back",
        cause: "The transaction ran too long or its client stopped sending heartbeats, so its \
                locks expired. Another client or a store then rolled back the transaction. An \
                administrator can also end a transaction.",
        remedy: "retry in a new transaction, and keep transactions short",
        retryable: false, alias: "KV:Storage:TxnLockNotFound"
    }
    KeyLocked = "TK4205" {
        title: "key is locked by another transaction",
        cause: "The transaction that holds the lock is still running, or its client crashed and \
                the lock's TTL has not expired yet.",
        remedy: "retry in a few seconds; if the lock stays, run `tinykv locks` to find its holder",
        retryable: true, alias: "KV:Storage:KeyIsLocked"
    }
    LockedByNewer = "TK4206" {
        title: "transaction yielded to a newer one",
        cause: "A newer transaction has locked a key that this transaction needs. Waiting could \
                cause a deadlock, so this transaction was rolled back.",
        remedy: "retry in a new transaction, and repeat the reads too",
        retryable: false, alias: ""
    }
    DeadlinePassed = "TK4207" {
        title: "key expired before the commit",
        cause: "The transaction has read or written a key that expired before the transaction could \
                commit. Nothing was written.",
        remedy: "retry in a new transaction, and repeat the reads too; renew a lease earlier, or \
                 give it a longer TTL",
        retryable: false, alias: ""
    }
    NotLeader = "TK5001" {
        title: "peer is not the region leader",
        cause: "The region's leader has changed since the client cached the region, or an \
                election is in progress.",
        remedy: "retry; clients switch to the new leader automatically",
        retryable: true, alias: "KV:Raftstore:NotLeader"
    }
    RegionNotFound = "TK5002" {
        title: "region not found on the store",
        cause: "The region has moved to other stores, or the request did not specify a region.",
        remedy: "retry; clients refresh their region cache automatically; if you build requests \
                 yourself, include a region context in each request",
        retryable: true, alias: "KV:Raftstore:RegionNotFound"
    }
    EpochNotMatch = "TK5003" {
        title: "region epoch mismatch",
        cause: "The region's key range or membership has changed since the client cached the \
                region, for example because of a split.",
        remedy: "retry; clients refresh their region cache automatically",
        retryable: true, alias: "KV:Raftstore:EpochNotMatch"
    }
    KeyNotInRegion = "TK5004" {
        title: "key is not in the region",
        cause: "The client sent the request to a region whose key range does not contain the key.",
        remedy: "retry; clients refresh their region cache automatically",
        retryable: true, alias: "KV:Raftstore:KeyNotInRegion"
    }
    StoreNotMatch = "TK5005" {
        title: "store ID mismatch",
        cause: "The request was meant for a different store, usually because a new store has \
                taken over the address of an old store.",
        remedy: "retry; clients fetch the store's current address from the scheduler automatically",
        retryable: true, alias: "KV:Raftstore:StoreNotMatch"
    }
    EntryTooLarge = "TK5006" {
        title: "Raft entry is too large",
        cause: "All writes of a request are replicated as one Raft log entry, and this request \
                exceeds the entry size limit of 12 MiB.",
        remedy: "send smaller batches",
        retryable: false, alias: "KV:Raftstore:EntryTooLarge"
    }
    ServerIsBusy = "TK5008" {
        title: "server is busy",
        cause: "A queue or memory quota is full, or the server is temporarily unable to serve the \
                request. The error message gives the reason.",
        remedy: "reduce the number of concurrent requests, or retry later",
        retryable: true, alias: "KV:Raftstore:ServerIsBusy"
    }
    Undetermined = "TK5009" {
        title: "write outcome is unknown",
        cause: "The store accepted the write, but then the store stopped or the request timed out \
                before a response arrived. The write may or may not have been applied.",
        remedy: "retry only idempotent writes; a read can prove that the write succeeded, but not \
                 that it failed, because it may still be applied",
        retryable: false, alias: ""
    }
    DataIsNotReady = "TK5010" {
        title: "replica is not ready for the stale read",
        cause: "The timestamp of the stale read (stale_read) is above the replica's safe \
                timestamp, so the replica may be missing writes. Open transactions hold back the \
                safe timestamp.",
        remedy: "read from the leader, or use an older timestamp, at least a few multiples of \
                 resolved-ts.advance-ts-interval in the past",
        retryable: true, alias: "KV:Raftstore:DataIsNotReady"
    }
    DiskIo = "TK6001" {
        title: "disk I/O error",
        cause: "A read, write or fsync failed, usually in the data directory.",
        remedy: "check the disk and the system log, then restart the store",
        retryable: false, alias: ""
    }
    DiskFull = "TK6002" {
        title: "disk is full",
        cause: "The disk that holds the data directory has too little free space. Writes are \
                rejected, but reads still work.",
        remedy: "delete data, free up or add disk space, or add a store",
        retryable: true, alias: "KV:Raftstore:DiskFull"
    }
    Corrupt = "TK6003" {
        title: "data is corrupt",
        cause: "Stored data failed a checksum or consistency check. Likely causes are a disk \
                fault, a memory fault, or another program modifying the files. A running store \
                rebuilds a corrupt replica automatically if the region has a healthy one.",
        remedy: "keep the data directory, and run `tinykv status`; replace a node that cannot \
                 start only while all other nodes are up and every region has a leader; otherwise \
                 see `tinykv recover --help` and `tinykv restore --help`",
        retryable: false, alias: ""
    }
    Poisoned = "TK6004" {
        title: "node stopped after a disk failure",
        cause: "A write or fsync failed earlier, so the state of the data on disk is unknown. The \
                node acknowledges no further writes.",
        remedy: "find the first error in the log, repair the disk, and restart the node",
        retryable: false, alias: ""
    }
    BackupStorage = "TK8001" {
        title: "backup storage error",
        cause: "A file in the backup storage cannot be written, read or deleted. The error \
                message gives the reason.",
        remedy: "check that the backup location exists, is writable and has free space, then \
                 rerun the command to resume",
        retryable: false, alias: ""
    }
    BackupDamaged = "TK8002" {
        title: "backup is corrupt",
        cause: "A file in the backup is missing, or its contents differ from what was written.",
        remedy: "run `tinykv backup verify DIR` to find an intact backup, and restore it with \
                 `tinykv restore DIR --backup NAME`",
        retryable: false, alias: ""
    }
    BackupNotFound = "TK8003" {
        title: "backup not found",
        cause: "The backup storage has no backup with that name, or cannot restore that time.",
        remedy: "run `tinykv backup list DIR` to see the available backups",
        retryable: false, alias: ""
    }
    BackupInUse = "TK8004" {
        title: "backup storage is locked",
        cause: "Another backup or prune command is writing to the same backup storage. Only one \
                command can write to it at a time.",
        remedy: "wait for the other command to finish, then rerun your command",
        retryable: true, alias: ""
    }
    RestoreOccupied = "TK8005" {
        title: "restore conflicts with the target cluster",
        cause: "The range being restored already contains keys that differ from the backup, or \
                the cluster has no keyspace that matches the backup. By default, a restore never \
                overwrites or deletes keys.",
        remedy: "restore into an empty cluster, or under another prefix with --prefix a/ --to b/; \
                 --only-missing revives every key deleted since the backup, and --overwrite undoes \
                 every later write, so preview either with --dry-run",
        retryable: false, alias: ""
    }
    BackupOutdated = "TK8006" {
        title: "GC removed versions that the backup needed",
        cause: "The GC safe point advanced past the backup's timestamp. Either a client advanced \
                the GC safe point without checking the service safe points, or the backup could \
                not reach the scheduler for an hour.",
        remedy: "rerun the backup; data that was already backed up is reused",
        retryable: true, alias: ""
    }
    Bug = "TK9001" {
        title: "internal error",
        cause: "An internal invariant was violated. This is a bug in tinykv.",
        remedy: "report the bug and include the log",
        retryable: false, alias: ""
    }
}

impl Code {
    /// Returns the catalogue entry for this code.
    pub fn entry(self) -> &'static Entry {
        &CATALOGUE[self as usize]
    }

    /// Parses a code such as "TK4101". Parsing is case-insensitive, and the `TK` prefix is
    /// optional.
    pub fn parse(text: &str) -> Option<Code> {
        let text = text.trim().to_ascii_uppercase();
        let text = if text.starts_with("TK") { text } else { format!("TK{text}") };
        Code::ALL.iter().copied().find(|code| code.entry().code == text)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.entry().code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_complete_unique_and_sorted() {
        for pair in CATALOGUE.windows(2) {
            assert!(
                pair[0].code < pair[1].code,
                "{} should sort before {}",
                pair[0].code,
                pair[1].code
            );
        }

        for (entry, code) in CATALOGUE.iter().zip(Code::ALL) {
            assert!(entry.code.len() == 6 && entry.code.starts_with("TK"), "{}", entry.code);
            assert!(
                !entry.title.is_empty() && !entry.cause.is_empty() && !entry.remedy.is_empty(),
                "{}",
                entry.code
            );
            assert_eq!(code.entry(), entry);
            assert_eq!(Code::parse(entry.code), Some(*code));
        }

        assert_eq!(Code::parse("4101"), Some(Code::KeyModeConflict));
        assert_eq!(Code::parse("nonsense"), None);
    }
}
