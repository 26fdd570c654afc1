//! The store's side of TiDB's coprocessor cache. TiDB keeps the responses, and the store keeps none.
//!
//! The store marks a response as cacheable, and gives it a version, if every later read of the same
//! data has the same result. TiDB sends that version when it repeats the request at the same or a
//! later timestamp. If the version still matches, the store reports a hit and skips the plan.
//!
//! The store compares the versions on the read's own snapshot. A hit has therefore raised `max_ts`
//! and passed all checks of a read: leadership, in-memory locks, flashback and the GC safe point.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::atomic::{AtomicU64, Ordering},
};

use engine::Snapshot;
use proto::coprocessor::Response;
use storage::{DataVersionReader, Storage};
use types::{Region, RegionId};

/// Validates the responses that clients have cached, and counts the outcomes.
#[derive(Debug)]
pub(crate) struct CacheValidator {
    /// A random part of every version. Data versions are not comparable between stores or across a
    /// restart, and a restored cluster reuses region IDs and log indexes.
    salt: u64,
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
    /// The number of misses whose response must not be cached.
    pub(crate) uncacheable: AtomicU64,
}

/// Computes the cache version for one request.
pub(super) struct CacheCheck {
    hasher: DefaultHasher,
    data_versions: DataVersionReader,
}

impl CacheValidator {
    pub(crate) fn new(salt: u64) -> CacheValidator {
        CacheValidator { salt, hits: 0.into(), misses: 0.into(), uncacheable: 0.into() }
    }

    /// Starts the check of a request, which must not have taken its snapshot yet. `keyspace` is a
    /// part of the version, because TiDB's cache key omits it.
    pub(super) fn start(
        &self,
        storage: &Storage,
        region_id: RegionId,
        keyspace: &[u8],
    ) -> CacheCheck {
        let mut hasher = DefaultHasher::new();
        (self.salt, storage.ident().store_id, keyspace).hash(&mut hasher);
        CacheCheck { hasher, data_versions: storage.data_version_reader(region_id) }
    }

    /// Counts the successful response to a request that uses the cache.
    pub(super) fn count(&self, response: &Response) {
        if response.is_cache_hit {
            self.hits.fetch_add(1, Ordering::Relaxed);
            return;
        }

        self.misses.fetch_add(1, Ordering::Relaxed);
        if !response.can_be_cached {
            self.uncacheable.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl CacheCheck {
    /// Returns the cache version of the region's data in `snapshot`, if it has one. The version is
    /// never zero, which a client sends if it has no cached response.
    pub(super) fn version(
        &self,
        snapshot: &dyn Snapshot,
        region: &Region,
    ) -> engine::Result<Option<u64>> {
        let Some(data_version) = self.data_versions.read(snapshot, region)? else {
            return Ok(None);
        };
        let mut hasher = self.hasher.clone();
        data_version.hash(&mut hasher);
        Ok(Some(hasher.finish().max(1)))
    }
}
