//! Validates raw write requests and turns them into commands.
//!
//! The checks run in this order:
//!
//! 1. The request's fields: API version, column family, keys, values and TTL.
//! 2. The request's routing: store, region, peer and epoch.
//! 3. Whether the keys are in the region.
//! 4. The entry size. This check comes last because its error includes the region ID.

use std::sync::Arc;

use types::{ApiMode, Bytes, Cf, KeyRange, Modify, Region, RegionError, RequestContext, limits};

use crate::{
    Error, KvPair, Result,
    command::{Command, CompareAndSwap},
    layout::Layout,
    regions::{self, Regions},
    value,
};

/// A command and its target region.
#[derive(Debug)]
pub(crate) struct Routed {
    pub(crate) region: Arc<Region>,
    pub(crate) command: Command,
    /// Whether the command is allowed on an almost full disk.
    pub(crate) is_urgent: bool,
}

impl Routed {
    /// Creates a routed command. A command that only deletes data is always allowed on an almost
    /// full disk, even if `is_urgent` is false.
    pub(crate) fn new(region: Arc<Region>, command: Command, is_urgent: bool) -> Routed {
        let is_urgent = is_urgent || command.only_deletes();
        Routed { region, command, is_urgent }
    }
}

/// Validates requests against the cluster's key layout and this store's regions.
#[derive(Clone, Debug)]
pub(crate) struct Checks {
    pub(crate) layout: Layout,
    pub(crate) regions: Regions,
}

impl Checks {
    /// Checks the request's API version and parses its column family.
    pub(crate) fn check_version_and_cf(&self, ctx: &RequestContext, cf: &str) -> Result<Cf> {
        self.layout.check_version(ctx.api_version)?;
        Cf::parse(cf).ok_or_else(|| Error::UnknownColumnFamily(cf.to_owned()))
    }

    /// Builds a command that sets a key.
    pub(crate) fn put(
        &self,
        ctx: &RequestContext,
        cf: &str,
        pair: KvPair,
        ttl_s: u64,
        now_ms: u64,
    ) -> Result<Routed> {
        let cf = self.check_version_and_cf(ctx, cf)?;
        let (key, value) = self.stored_pair(pair, ttl_s, now_ms)?;
        self.route(ctx, Command::Change(Modify::Put { cf, key, value }))
    }

    /// Builds a command that sets several keys. `ttls` is either empty, a single TTL for all pairs,
    /// or one TTL per pair.
    pub(crate) fn batch_put(
        &self,
        ctx: &RequestContext,
        cf: &str,
        pairs: Vec<KvPair>,
        ttls: &[u64],
        now_ms: u64,
    ) -> Result<Routed> {
        let cf = self.check_version_and_cf(ctx, cf)?;
        let n_pairs = pairs.len();
        if ttls.len() > 1 && ttls.len() != n_pairs {
            return Err(Error::InvalidRequest(format!(
                "request has {n_pairs} pairs but {} TTLs: expected no TTL, a single TTL, or one \
                 per pair",
                ttls.len()
            )));
        }

        let ttl_of = |index: usize| *ttls.get(index).or(ttls.first()).unwrap_or(&0);
        let mut changes = Vec::with_capacity(n_pairs);
        for (index, pair) in pairs.into_iter().enumerate() {
            let (key, value) = self.stored_pair(pair, ttl_of(index), now_ms)?;
            changes.push(Modify::Put { cf, key, value });
        }

        self.route(ctx, Command::Changes(changes))
    }

    /// Builds a command that deletes a key.
    pub(crate) fn delete(&self, ctx: &RequestContext, cf: &str, key: Bytes) -> Result<Routed> {
        let cf = self.check_version_and_cf(ctx, cf)?;
        let key = self.layout.stored_bytes(key)?;
        self.route(ctx, Command::Change(Modify::Delete { cf, key }))
    }

    /// Builds a command that deletes several keys.
    pub(crate) fn batch_delete(
        &self,
        ctx: &RequestContext,
        cf: &str,
        keys: Vec<Bytes>,
    ) -> Result<Routed> {
        let cf = self.check_version_and_cf(ctx, cf)?;
        let delete = |key| Ok(Modify::Delete { cf, key: self.layout.stored_bytes(key)? });
        let changes = keys.into_iter().map(delete).collect::<Result<_>>()?;
        self.route(ctx, Command::Changes(changes))
    }

    /// Builds a command that deletes a key range. The whole range must be in the region, or the
    /// client would mistake a partial deletion for a complete one.
    pub(crate) fn delete_range(
        &self,
        ctx: &RequestContext,
        cf: &str,
        start: &[u8],
        end: &[u8],
    ) -> Result<Routed> {
        let cf = self.check_version_and_cf(ctx, cf)?;
        let range = self.deleted_range(start, end)?;
        self.route(ctx, Command::Change(Modify::DeleteRange { cf, range }))
    }

    /// Validates the range of a deletion, and converts it to its stored encoding.
    pub(crate) fn deleted_range(&self, start: &[u8], end: &[u8]) -> Result<KeyRange> {
        let range = self.layout.stored_range(start, end)?;
        if range.is_empty() {
            return Err(Error::InvalidRequest(
                "invalid range: the start key must be less than the end key".to_owned(),
            ));
        }
        Ok(range)
    }

    /// Builds a command that replaces a key's value if it equals `expected`.
    #[expect(clippy::too_many_arguments, reason = "the arguments mirror the request fields")]
    pub(crate) fn compare_and_swap(
        &self,
        ctx: &RequestContext,
        cf: &str,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
        ttl_s: u64,
        now_ms: u64,
    ) -> Result<Routed> {
        let cf = self.check_version_and_cf(ctx, cf)?;
        self.route(ctx, self.stored_swap(cf, key, (expected, new), ttl_s, now_ms)?.into())
    }

    /// Validates a compare-and-swap, and converts it to its stored encoding.
    pub(crate) fn stored_swap(
        &self,
        cf: Cf,
        key: Bytes,
        (expected, new): (Option<Bytes>, Option<Bytes>),
        ttl_s: u64,
        now_ms: u64,
    ) -> Result<CompareAndSwap> {
        let key = self.layout.stored_bytes(key)?;
        if let Some(expected) = &expected {
            check_value(expected)?;
        }

        let expire_at_ms = self.expire_at_ms(ttl_s, now_ms)?;
        let new = match new {
            Some(new) => {
                check_value(&new)?;
                Some(value::encode(self.layout.api(), new, expire_at_ms))
            }
            None => None,
        };
        Ok(CompareAndSwap { cf, key, expected, new, now_ms })
    }

    /// Validates a pair, and converts it to its stored encoding.
    pub(crate) fn stored_pair(
        &self,
        pair: KvPair,
        ttl_s: u64,
        now_ms: u64,
    ) -> Result<(Bytes, Bytes)> {
        let key = self.layout.stored_bytes(pair.key)?;
        check_value(&pair.value)?;
        let expire_at_ms = self.expire_at_ms(ttl_s, now_ms)?;
        Ok((key, value::encode(self.layout.api(), pair.value, expire_at_ms)))
    }

    fn expire_at_ms(&self, ttl_s: u64, now_ms: u64) -> Result<Option<u64>> {
        check_ttl(self.layout.api(), ttl_s)?;
        Ok(value::expire_at_ms(now_ms, ttl_s))
    }

    /// Checks that the request was routed correctly, that its keys are in the region, and that
    /// `command` fits in a Raft entry.
    fn route(&self, ctx: &RequestContext, command: Command) -> Result<Routed> {
        let region = self.regions.check(ctx)?;
        match &command {
            Command::Change(change) => check_change(&region, change)?,
            Command::Changes(changes) | Command::Gc { changes, .. } => {
                for change in changes {
                    check_change(&region, change)?;
                }
            }
            Command::CompareAndSwap(cas) => regions::check_key(&region, &cas.key)?,
            Command::Check { .. } | Command::Destroyed(_) => {}
            Command::RemoveExpired { keys, .. } => {
                for (_, key) in keys {
                    regions::check_key(&region, key)?;
                }
            }
        }

        let size = command.size();
        if size > limits::ENTRY_BYTES_MAX {
            return Err(
                RegionError::RaftEntryTooLarge { region: region.id, size: size as u64 }.into()
            );
        }

        Ok(Routed::new(region, command, ctx.allowed_on_almost_full))
    }
}

fn check_change(region: &Region, change: &Modify) -> Result<()> {
    match change {
        Modify::Put { key, .. } | Modify::Delete { key, .. } => regions::check_key(region, key),
        Modify::DeleteRange { range, .. } if region.range.covers(range) => Ok(()),
        Modify::DeleteRange { range, .. } => {
            let outside =
                if region.range.contains(&range.start) { &range.end } else { &range.start };
            Err(regions::key_not_in_region(region, outside))
        }
    }
}

pub(crate) fn check_ttl(api: ApiMode, ttl_s: u64) -> Result<()> {
    if ttl_s != 0 && !api.has_ttl() { Err(Error::TtlNotEnabled) } else { Ok(()) }
}

pub(crate) fn check_value(value: &[u8]) -> Result<()> {
    if value.len() > limits::VALUE_BYTES_MAX {
        Err(Error::ValueTooLarge { size: value.len() })
    } else {
        Ok(())
    }
}
