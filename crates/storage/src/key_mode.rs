//! Key mode pinning. The first write to an API v1 cluster decides whether the cluster holds raw or
//! transactional data.
//!
//! The scheduler is the source of truth, and pins the mode with a compare-and-set
//! ([`KeyModePinner`]). A store asks the scheduler to pin the mode before the store's first write.
//! The store caches the result in an atomic, so that later writes need no RPC. Before it
//! proposes the first write, the store also persists the mode in [`engine::ColumnFamily::Meta`], so
//! that it can restart without the scheduler.
//!
//! To release the mode, the scheduler makes every store forget its copy (`scheduler/key_mode.rs`).
//! A [`KeyModeGuard`] prevents that while a write or a response of the scheduler is in flight.
//!
//! Reads never pin the mode. API modes v1ttl and v2 need no pinning: v1ttl only holds raw data, and
//! v2 distinguishes raw from transactional data by key prefix.

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use types::KeyMode;

/// A pending request to pin the key mode. Resolves to the cluster's key mode, or to an error
/// message.
pub type PinKeyModeFuture = Pin<Box<dyn Future<Output = Result<KeyMode, String>> + Send>>;

/// Pins a cluster's key mode, normally by calling the scheduler.
pub trait KeyModePinner: Send + Sync {
    /// Durably pins the mode `requested` unless a mode is already pinned, and returns the pinned
    /// mode. The call is idempotent.
    fn pin_key_mode(&self, requested: KeyMode) -> PinKeyModeFuture;
}

/// This store's cached copy of the key mode. The mode starts out unknown, then becomes known, and
/// is finally persisted. It becomes unknown again only while no guard exists.
#[derive(Debug, Default)]
pub(crate) struct KeyModeCell(AtomicU64);

const RAW: u64 = 1;
const TXN: u64 = 2;
/// A flag that is set once the mode has been written to this store's engine.
const PERSISTED: u64 = 4;
/// The unit of the guard count, which occupies the remaining bits.
const GUARD: u64 = 8;

/// Keeps the store from forgetting the key mode. Take the guard before reading the mode or asking
/// the scheduler for it, and hold the guard until the write completes.
#[derive(Debug)]
pub struct KeyModeGuard(Arc<KeyModeCell>);

impl Drop for KeyModeGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(GUARD, Ordering::AcqRel);
    }
}

impl KeyModeCell {
    /// Creates a cell from the mode that was found on disk at startup.
    pub(crate) fn from_persisted(mode: Option<KeyMode>) -> KeyModeCell {
        KeyModeCell(AtomicU64::new(mode.map_or(0, |mode| to_bits(mode) | PERSISTED)))
    }

    /// Returns the key mode, if it is known.
    pub(crate) fn get(&self) -> Option<KeyMode> {
        match self.0.load(Ordering::Acquire) & (RAW | TXN) {
            RAW => Some(KeyMode::Raw),
            TXN => Some(KeyMode::Txn),
            _ => None,
        }
    }

    /// Returns whether the mode has been written to this store's engine.
    pub(crate) fn is_persisted(&self) -> bool {
        self.0.load(Ordering::Acquire) & PERSISTED != 0
    }

    /// Sets the mode unless it is already known. Returns the mode that is now in effect.
    pub(crate) fn get_or_set(&self, mode: KeyMode) -> KeyMode {
        let set = |bits| (bits & (RAW | TXN) == 0).then_some(bits | to_bits(mode));
        match self.0.try_update(Ordering::AcqRel, Ordering::Acquire, set) {
            Ok(_) => mode,
            Err(bits) if bits & RAW != 0 => KeyMode::Raw,
            Err(_) => KeyMode::Txn,
        }
    }

    pub(crate) fn guard(self: &Arc<Self>) -> KeyModeGuard {
        self.0.fetch_add(GUARD, Ordering::AcqRel);
        KeyModeGuard(Arc::clone(self))
    }

    /// Makes the mode unknown. Returns false, and changes nothing, if a guard exists.
    pub(crate) fn try_forget(&self) -> bool {
        let clear = |bits| (bits < GUARD).then_some(0);
        self.0.try_update(Ordering::AcqRel, Ordering::Acquire, clear).is_ok()
    }

    /// Marks the mode as deleted from this store's engine.
    pub(crate) fn mark_unpersisted(&self) {
        self.0.fetch_and(!PERSISTED, Ordering::AcqRel);
    }

    /// Marks the mode as written to this store's engine.
    pub(crate) fn mark_persisted(&self) {
        self.0.fetch_or(PERSISTED, Ordering::AcqRel);
    }
}

fn to_bits(mode: KeyMode) -> u64 {
    match mode {
        KeyMode::Raw => RAW,
        KeyMode::Txn => TXN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_key_mode_wins() {
        let cell = KeyModeCell::default();
        assert_eq!((cell.get(), cell.is_persisted()), (None, false));
        assert_eq!(cell.get_or_set(KeyMode::Txn), KeyMode::Txn);
        assert_eq!(cell.get_or_set(KeyMode::Raw), KeyMode::Txn);
        assert!(!cell.is_persisted());
        cell.mark_persisted();
        assert_eq!((cell.get(), cell.is_persisted()), (Some(KeyMode::Txn), true));
        assert_eq!(cell.get_or_set(KeyMode::Raw), KeyMode::Txn);
    }

    #[test]
    fn guarded_mode_is_not_forgotten() {
        let cell = Arc::new(KeyModeCell::default());
        let guard = cell.guard();
        assert_eq!(cell.get_or_set(KeyMode::Raw), KeyMode::Raw);
        assert!(!cell.try_forget());
        assert_eq!(cell.get(), Some(KeyMode::Raw));

        drop(guard);
        assert!(cell.try_forget());
        assert_eq!(cell.get_or_set(KeyMode::Txn), KeyMode::Txn);
    }

    #[test]
    fn cell_restores_persisted_mode() {
        assert_eq!(KeyModeCell::from_persisted(Some(KeyMode::Raw)).get(), Some(KeyMode::Raw));
        assert!(KeyModeCell::from_persisted(Some(KeyMode::Raw)).is_persisted());
        assert!(!KeyModeCell::from_persisted(None).is_persisted());
    }
}
