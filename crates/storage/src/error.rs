//! Errors returned by the storage layer.

use types::{
    ApiMode, ApiVersion, ClusterId, Code, ErrorClass, FeatureLevel, KeyMode, RegionError, RegionId,
    TimeStamp,
};

/// The result of a storage operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A storage error. The `store-server` crate converts it to a wire error. Region errors are sent in
/// the response's `region_error` field, and all other errors are sent as text with an error code.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The request was misrouted, or the store is busy.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// Admission control has rejected the request, and the client should not back off and retry.
    #[error("the store is overloaded")]
    Overloaded {
        /// Whether the application gets the error. Otherwise the client resends the request at once.
        is_final: bool,
    },
    /// The request's key mode (raw or transactional) differs from the mode that the API v1 cluster
    /// is pinned to.
    #[error("this cluster holds {pinned} data and cannot serve {requested} requests")]
    KeyModeConflict {
        /// The cluster's key mode, which was pinned by its first write.
        pinned: KeyMode,
        /// The key mode of the request.
        requested: KeyMode,
    },
    /// The key mode could not be pinned at the scheduler. Nothing was written.
    #[error("cannot pin the key mode (raw or transactional) at the scheduler: {reason}")]
    KeyModeUnavailable {
        /// Why the scheduler request failed.
        reason: String,
    },
    /// The request is addressed to a different cluster, for example an earlier cluster at the same
    /// address.
    #[error(
        "cluster id mismatch: the request is for cluster {request}, but this store belongs to \
         cluster {actual}"
    )]
    ClusterMismatch {
        /// The cluster ID in the request.
        request: ClusterId,
        /// The ID of this store's cluster.
        actual: ClusterId,
    },
    /// The request's API version is incompatible with the cluster's API mode.
    #[error(
        "API version mismatch: the request uses {request:?}, but the cluster has storage.api = \
         \"{mode}\""
    )]
    ApiVersionMismatch {
        /// The cluster's API mode.
        mode: ApiMode,
        /// The request's API version.
        request: ApiVersion,
    },
    /// A key in an API v2 cluster lacks the required keyspace prefix.
    #[error("key {key} has no {kind} keyspace prefix")]
    KeyspacePrefix {
        /// The key, formatted for display.
        key: String,
        /// The required kind of prefix: raw (`r`) or transactional (`x`).
        kind: KeyMode,
    },
    /// A request used a TTL in API mode v1, which does not support TTLs.
    #[error("TTL is not enabled: the cluster has storage.api = \"v1\"")]
    TtlNotEnabled,
    /// The column family is not `default`, `lock` or `write`.
    #[error("unknown column family \"{0}\"")]
    UnknownColumnFamily(String),
    /// A key is longer than [`types::limits::KEY_BYTES_MAX`].
    #[error("key is too large: {size} bytes, the limit is {}", types::limits::KEY_BYTES_MAX)]
    KeyTooLarge {
        /// The key size in bytes.
        size: usize,
    },
    /// A value is larger than [`types::limits::VALUE_BYTES_MAX`].
    #[error("value is too large: {size} bytes, the limit is {}", types::limits::VALUE_BYTES_MAX)]
    ValueTooLarge {
        /// The value size in bytes.
        size: usize,
    },
    /// A flashback has locked the request's keys.
    #[error("region {region} is locked by the flashback that started at {start_ts}")]
    FlashbackInProgress {
        /// The requested region.
        region: RegionId,
        /// The flashback's start timestamp. Reads below it are still served.
        start_ts: TimeStamp,
    },
    /// The second phase of a flashback has arrived without the first.
    #[error("region {0} is not prepared for the flashback")]
    FlashbackNotPrepared(RegionId),
    /// The cluster is a standby, and the write has no fencing token.
    #[error(
        "cannot write: this cluster is a read-only standby; write to the primary, or fail over \
         with `tinykv restore DIR --promote`"
    )]
    Standby,
    /// The write has the fencing token of an earlier follower of the standby.
    #[error("cannot write: another follower or a promotion has taken over the standby")]
    StaleStandbyToken,
    /// A prewrite has a deadline, which the cluster's feature level does not include.
    #[error(
        "cannot write a transactional key with a TTL: the cluster is at feature level {0}, and \
         needs level {needed}",
        needed = FeatureLevel::DEADLINES
    )]
    DeadlinesNotEnabled(FeatureLevel),
    /// A read has exceeded the store's time limit. A smaller read may succeed.
    #[error("{0}")]
    ReadTimeout(String),
    /// A response has exceeded the store's memory quota. A smaller read may succeed.
    #[error("{0}")]
    ResponseTooLarge(String),
    /// A request field is missing or conflicts with another field.
    #[error("{0}")]
    InvalidRequest(String),
    /// The read is not covered by a leader lease, and must be retried with a read index
    /// ([`crate::Storage::view_by_index`]). This error is never sent to clients.
    #[error("leader lease expired: the read requires a read index")]
    LeaseExpired,
    /// A read at `TimeStamp::MAX` has found a deadline, and must be repeated at
    /// [`crate::Storage::current_ts`]. This error is never sent to clients.
    #[error("cannot read a key with a deadline at the maximum timestamp")]
    NeedsTimestamp,
    /// The storage engine failed or rejected the operation.
    #[error(transparent)]
    Engine(#[from] engine::Error),
}

impl Error {
    /// Returns true if a read must be repeated on a thread that may wait for the disk.
    pub fn is_cache_miss(&self) -> bool {
        matches!(self, Error::Engine(engine::Error::NotInMemory))
    }

    /// Returns the error class, which tells the caller how to react.
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Region(error) => error.class(),
            Error::KeyModeConflict { .. } | Error::Standby | Error::StaleStandbyToken => {
                ErrorClass::Conflict
            }
            Error::KeyModeUnavailable { .. }
            | Error::FlashbackInProgress { .. }
            | Error::Overloaded { .. }
            | Error::LeaseExpired => ErrorClass::BackOff,
            Error::Engine(error) => error.class(),
            Error::ClusterMismatch { .. }
            | Error::ApiVersionMismatch { .. }
            | Error::KeyspacePrefix { .. }
            | Error::TtlNotEnabled
            | Error::DeadlinesNotEnabled(_)
            | Error::NeedsTimestamp
            | Error::UnknownColumnFamily(_)
            | Error::KeyTooLarge { .. }
            | Error::ValueTooLarge { .. }
            | Error::FlashbackNotPrepared(_)
            | Error::ReadTimeout(_)
            | Error::ResponseTooLarge(_)
            | Error::InvalidRequest(_) => ErrorClass::Invalid,
        }
    }

    /// Returns true if the operation has read corrupt data. Other key ranges may still be readable.
    pub fn is_corruption(&self) -> bool {
        self.code() == Code::Corrupt
    }

    /// Returns true if this store's replica is corrupt, so that another replica may succeed.
    pub fn is_corrupt_replica(&self) -> bool {
        matches!(self, Error::Engine(error) if error.is_corrupt_data())
    }

    /// Returns the error's code in the error catalogue.
    pub fn code(&self) -> Code {
        match self {
            Error::Region(error) => error.code(),
            Error::KeyModeConflict { .. } => Code::KeyModeConflict,
            Error::KeyModeUnavailable { .. } => Code::SchedulerUnreachable,
            Error::ClusterMismatch { .. } => Code::ClusterMismatch,
            Error::ApiVersionMismatch { .. } => Code::ApiVersionMismatch,
            Error::KeyspacePrefix { .. } => Code::KeyspacePrefix,
            Error::Standby | Error::StaleStandbyToken => Code::ReadOnlyStandby,
            Error::ReadTimeout(_) => Code::ReadTimeout,
            Error::ResponseTooLarge(_) => Code::ResponseTooLarge,
            Error::TtlNotEnabled => Code::TtlNotEnabled,
            Error::DeadlinesNotEnabled(_) => Code::UpgradeUnfinished,
            Error::UnknownColumnFamily(_) => Code::UnknownColumnFamily,
            Error::KeyTooLarge { .. } => Code::KeyTooLarge,
            Error::ValueTooLarge { .. } => Code::ValueTooLarge,
            Error::FlashbackNotPrepared(_) | Error::InvalidRequest(_) | Error::NeedsTimestamp => {
                Code::InvalidRequest
            }
            Error::FlashbackInProgress { .. } | Error::Overloaded { .. } | Error::LeaseExpired => {
                Code::ServerIsBusy
            }
            Error::Engine(error) => error.code(),
        }
    }
}
