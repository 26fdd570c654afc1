//! Errors returned by the scheduler.

use std::sync::Arc;

use types::{ApiMode, ClusterId, Code, ErrorClass, FeatureLevel, RegionEpoch, RegionId, StoreId};

use crate::{LogPosition, Member};

/// The result of a scheduler request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error returned by a scheduler request.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// No store has bootstrapped the cluster yet.
    #[error("cluster is not bootstrapped")]
    NotBootstrapped,
    /// Another store has already bootstrapped the cluster.
    #[error("cluster is already bootstrapped")]
    AlreadyBootstrapped,
    /// The request carries the ID of a different cluster. The error text is copied from PD.
    #[error("mismatch cluster id, need {expected} but got {found}")]
    ClusterMismatch {
        /// The ID of this cluster.
        expected: ClusterId,
        /// The cluster ID in the request.
        found: ClusterId,
    },
    /// The store's API mode differs from the cluster's, which is fixed when the cluster is created.
    #[error(
        "API mode mismatch: the cluster has storage.api = \"{cluster}\" but the store was started \
         with \"{request}\"; restart the store with storage.api = \"{cluster}\""
    )]
    ApiModeMismatch {
        /// The cluster's API mode.
        cluster: ApiMode,
        /// The API mode of the requesting store.
        request: ApiMode,
    },
    /// No store with this ID is registered. The error text is copied from PD.
    #[error("invalid store ID {id}, not found")]
    StoreNotFound {
        /// The requested store ID.
        id: StoreId,
    },
    /// The store is a tombstone, i.e. it has been permanently removed.
    #[error("store {id} has been removed")]
    StoreTombstone {
        /// The removed store.
        id: StoreId,
    },
    /// A request tried to declare a store lost, but the store may still be running.
    #[error(
        "cannot declare store {id} lost: it sent a heartbeat recently, or the scheduler has only \
         just started"
    )]
    StoreAlive {
        /// The store that may still be running.
        id: StoreId,
    },
    /// Decommissioning a store would never finish, because too few other stores can take over its
    /// replicas.
    #[error(
        "cannot decommission store {id}: it holds {regions} region(s) and max-replicas is \
         {replicas}, but the remaining stores can hold only {replica_capacity} replica(s) per \
         region"
    )]
    NotEnoughStores {
        /// The store to decommission.
        id: StoreId,
        /// The number of regions with a replica on the store.
        regions: u64,
        /// The configured number of replicas per region.
        replicas: u32,
        /// The number of replicas of one region that the remaining stores can hold.
        replica_capacity: usize,
    },
    /// Another store is registered with this address.
    #[error("address {address} is already used by store {owner}")]
    AddressTaken {
        /// The conflicting address.
        address: String,
        /// The store that is registered with the address.
        owner: StoreId,
    },
    /// An empty store tried to replace a store whose data cannot be rebuilt from other stores.
    #[error(
        "cannot replace store {owner} at {address} with an empty data directory: store {owner} \
         holds the last usable replica of region {region}; start with its data directory, or, only \
         if that is lost, run `tinykv stores remove {owner} --force` and start again"
    )]
    LastReplica {
        /// The address of both stores.
        address: String,
        /// The store that is registered with the address.
        owner: StoreId,
        /// One of the regions that depend on that store.
        region: RegionId,
    },
    /// The store runs a release that cannot work with this one. The store prints this message with
    /// its own error catalogue, so the message has the remedy.
    #[error(
        "store {id} runs {binary}, which is too old for a rolling upgrade: stop all nodes that run \
         a release before 0.5.0, and start them with tinykv {}",
        env!("CARGO_PKG_VERSION")
    )]
    OldRelease {
        /// The store that needs an upgrade.
        id: StoreId,
        /// The store's binary, as in `tinykv-0.4.0`.
        binary: String,
    },
    /// The store's binary does not support the cluster's feature level.
    #[error(
        "store {id} supports feature levels up to {supported_level}, but the cluster is at level \
         {level}: upgrade the store"
    )]
    StoreTooOld {
        /// The store that needs an upgrade.
        id: StoreId,
        /// The highest feature level that the store supports.
        supported_level: FeatureLevel,
        /// The cluster's feature level.
        level: FeatureLevel,
    },
    /// A store has persisted a cluster feature level that this scheduler does not support.
    #[error(
        "the cluster has reached feature level {level}, but this scheduler supports levels up to \
         {}: upgrade the scheduler",
        FeatureLevel::NEWEST
    )]
    SchedulerTooOld {
        /// The feature level that the store reported.
        level: FeatureLevel,
    },
    /// The feature level cannot be raised because some stores do not support it.
    #[error("feature level {level} is not yet supported by {}", format_stores(stores))]
    LevelNotSupported {
        /// The requested feature level.
        level: FeatureLevel,
        /// The IDs and addresses of the stores that do not support the level. This includes stores
        /// that have not reported their supported level since the scheduler started.
        stores: Vec<(StoreId, String)>,
    },
    /// A second process tried to register with the ID of a running store.
    #[error(
        "store {id} is already running at {address}: this process was started on a copy of its data"
    )]
    DuplicateStore {
        /// The store ID that both processes claim.
        id: StoreId,
        /// The address of the running store.
        address: String,
    },
    /// The store's data directory is a stale copy: it predates the store's latest incarnation.
    #[error(
        "data directory of store {id} is stale: it is a copy or rollback from before the store's \
         last run"
    )]
    OutdatedData {
        /// The store with the stale data directory.
        id: StoreId,
    },
    /// The store is not reachable at its advertised address.
    #[error("scheduler cannot reach store {id} at {address}: {reason}")]
    StoreUnreachable {
        /// The unreachable store.
        id: StoreId,
        /// The store's advertised address.
        address: String,
        /// Why the connection attempt failed.
        reason: String,
    },
    /// A reported region is stale. The scheduler has cached a newer version of that region, or a
    /// newer region that overlaps it.
    #[error(
        "region {region} is stale: it has epoch {epoch}, but the scheduler has region \
         {known_region} at epoch {known_epoch}"
    )]
    StaleRegion {
        /// The reported region.
        region: RegionId,
        /// The reported epoch.
        epoch: RegionEpoch,
        /// The cached region, which has the same ID or overlaps the reported region.
        known_region: RegionId,
        /// The epoch of the cached region.
        known_epoch: RegionEpoch,
    },
    /// The region has no running or recently finished operator.
    #[error("region {region} has no operator")]
    OperatorNotFound {
        /// The requested region.
        region: RegionId,
    },
    /// A keyspace with this name or ID already exists. Clients match on the error text.
    #[error("keyspace already exists")]
    KeyspaceExists,
    /// No keyspace has this name or ID. Clients match on the error text.
    #[error("keyspace does not exist")]
    KeyspaceNotFound,
    /// A split key exceeds the key size limit. The key would become the start key of a new region,
    /// and no request could refer to it.
    #[error("split key is too large: {size} bytes, the limit is {max}")]
    KeyTooLarge {
        /// The size of the key in bytes.
        size: usize,
        /// The maximum key size in bytes.
        max: usize,
    },
    /// The request is invalid.
    #[error("{detail}")]
    Invalid {
        /// A description of the problem.
        detail: String,
    },
    /// A limit was reached. The caller should back off and retry.
    #[error("the scheduler is busy: {reason}")]
    Busy {
        /// The limit that was reached.
        reason: &'static str,
    },
    /// The scheduler has just started and is recovering the ID and timestamp high-water marks from
    /// the stores. This error is transient.
    #[error("the scheduler has just started and is recovering id and TSO state from the stores")]
    Recovering {
        /// The caller should retry once the log is durable up to this position.
        retry_after: LogPosition,
    },
    /// This scheduler member is not the leader. If the request was already waiting for its
    /// response, it may or may not have been applied. Clients match on the error text.
    #[error("not leader")]
    NotLeader {
        /// The ID of the current leader, if known.
        leader: Option<u64>,
    },
    /// A scheduler member with this name or address already exists.
    #[error(
        "scheduler member {} at {} (id {}) already has this name or address: if its data is lost, \
         run `tinykv scheduler remove {}` first",
        member.name, member.address, member.id, member.id
    )]
    MemberExists {
        /// The existing member with the same name or address.
        member: Member,
    },
    /// This member has been removed from the scheduler group.
    #[error("scheduler member {id} has been removed: delete its data directory and join again")]
    MemberRemoved {
        /// The ID of the removed member.
        id: u64,
    },
    /// Scheduler members disagree about state that both have persisted.
    #[error("scheduler members have inconsistent state: {detail}")]
    Inconsistent {
        /// A description of the inconsistency.
        detail: String,
    },
    /// No more values can be allocated, for example after 2^64 IDs or with a clock in the
    /// year 4199.
    #[error("cannot allocate any more {what}")]
    Exhausted {
        /// The name of the exhausted resource.
        what: &'static str,
    },
    /// The scheduler has been shut down.
    #[error("the scheduler has been shut down")]
    ShutDown,
    /// A log write failed, so it is unknown which records are durable. The scheduler must be
    /// restarted.
    #[error("the scheduler stopped after a storage error: {cause}")]
    Poisoned {
        /// The original storage error.
        cause: Arc<disk::Error>,
    },
    /// A request panicked and may have left the state inconsistent. The scheduler must be
    /// restarted.
    #[error("the scheduler stopped after a panic")]
    Panicked,
    /// The persistent state could not be opened or read.
    #[error(transparent)]
    Storage(#[from] disk::Error),
}

/// Formats store IDs and addresses as a comma-separated list for an error message.
fn format_stores(stores: &[(StoreId, String)]) -> String {
    let descriptions: Vec<String> =
        stores.iter().map(|(id, address)| format!("store {id} ({address})")).collect();
    descriptions.join(", ")
}

impl Error {
    /// Returns an `Invalid` error with the given description.
    pub fn invalid(detail: impl Into<String>) -> Error {
        Error::Invalid { detail: detail.into() }
    }

    /// Returns the error class, which tells the caller whether and how to retry.
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::NotBootstrapped
            | Error::Busy { .. }
            | Error::Recovering { .. }
            | Error::ShutDown => ErrorClass::BackOff,
            Error::NotLeader { .. } => ErrorClass::Reroute,
            Error::AlreadyBootstrapped
            | Error::StoreTombstone { .. }
            | Error::StoreAlive { .. }
            | Error::NotEnoughStores { .. }
            | Error::AddressTaken { .. }
            | Error::LastReplica { .. }
            | Error::MemberExists { .. }
            | Error::LevelNotSupported { .. }
            | Error::DuplicateStore { .. }
            | Error::OutdatedData { .. }
            | Error::KeyspaceExists
            | Error::StaleRegion { .. } => ErrorClass::Conflict,
            Error::ClusterMismatch { .. }
            | Error::ApiModeMismatch { .. }
            | Error::StoreNotFound { .. }
            | Error::OperatorNotFound { .. }
            | Error::KeyspaceNotFound
            | Error::OldRelease { .. }
            | Error::StoreTooOld { .. }
            | Error::SchedulerTooOld { .. }
            | Error::StoreUnreachable { .. }
            | Error::KeyTooLarge { .. }
            | Error::Invalid { .. }
            | Error::Exhausted { .. } => ErrorClass::Invalid,
            Error::Poisoned { .. }
            | Error::Panicked
            | Error::MemberRemoved { .. }
            | Error::Inconsistent { .. } => ErrorClass::Fatal,
            Error::Storage(error) => error.class(),
        }
    }

    /// Returns the error's code in the error catalogue.
    pub fn code(&self) -> Code {
        match self {
            Error::NotBootstrapped => Code::NotBootstrapped,
            Error::AlreadyBootstrapped => Code::AlreadyBootstrapped,
            Error::ClusterMismatch { .. } => Code::ClusterMismatch,
            Error::ApiModeMismatch { .. } => Code::ApiVersionMismatch,
            Error::StoreTombstone { .. } => Code::StoreRemoved,
            Error::StoreAlive { .. } => Code::StoreAlive,
            Error::NotEnoughStores { .. } => Code::StoreNeeded,
            Error::AddressTaken { .. } | Error::LastReplica { .. } => Code::AddressTaken,
            Error::NotLeader { .. } => Code::SchedulerFollows,
            Error::MemberExists { .. } => Code::MemberKnown,
            Error::MemberRemoved { .. } => Code::MemberGone,
            Error::Inconsistent { .. } => Code::Corrupt,
            // Old stores do not know `PeerTooOld`.
            Error::OldRelease { .. }
            | Error::StoreTooOld { .. }
            | Error::SchedulerTooOld { .. } => Code::NewerFormat,
            Error::LevelNotSupported { .. } => Code::LevelNotKnown,
            Error::DuplicateStore { .. } | Error::OutdatedData { .. } => Code::OutdatedData,
            Error::StoreUnreachable { .. } => Code::StoreNotReached,
            Error::StaleRegion { .. } => Code::EpochNotMatch,
            Error::KeyTooLarge { .. } => Code::KeyTooLarge,
            Error::StoreNotFound { .. }
            | Error::OperatorNotFound { .. }
            | Error::KeyspaceExists
            | Error::KeyspaceNotFound
            | Error::Invalid { .. }
            | Error::Exhausted { .. } => Code::InvalidRequest,
            Error::Busy { .. } | Error::Recovering { .. } => Code::ServerIsBusy,
            Error::ShutDown => Code::SchedulerUnreachable,
            Error::Poisoned { .. } => Code::Poisoned,
            Error::Panicked => Code::Bug,
            Error::Storage(error) => error.code(),
        }
    }
}
