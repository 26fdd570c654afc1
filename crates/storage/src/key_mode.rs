//! Key mode pinning. The first write to an API v1 cluster decides whether the cluster holds raw or
//! transactional data.
//!
//! The scheduler is the source of truth, and pins the mode with a compare-and-set
//! ([`KeyModePinner`]). A store asks the scheduler to pin the mode before the store's first write.
//! The store caches the result in an atomic, so that later writes only pay for one load. Before it
//! proposes the first write, the store also persists the mode in [`engine::ColumnFamily::Meta`], so
//! that it can restart without the scheduler.
//!
//! Reads never pin the mode. API modes v1ttl and v2 need no pinning: v1ttl only holds raw data, and
//! v2 distinguishes raw from transactional data by key prefix.

use std::{
    future::Future,
    pin::Pin,
    sync::atomic::{AtomicU8, Ordering},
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
/// is finally persisted. It never returns to an earlier state.
#[derive(Debug, Default)]
pub(crate) struct KeyModeCell(AtomicU8);

const RAW: u8 = 1;
const TXN: u8 = 2;
/// A flag that is set once the mode has been written to this store's engine.
const PERSISTED: u8 = 4;

impl KeyModeCell {
    /// Creates a cell from the mode that was found on disk at startup.
    pub(crate) fn from_persisted(mode: Option<KeyMode>) -> KeyModeCell {
        KeyModeCell(AtomicU8::new(mode.map_or(0, |mode| to_bits(mode) | PERSISTED)))
    }

    /// Returns the key mode, if it is known.
    pub(crate) fn get(&self) -> Option<KeyMode> {
        match self.0.load(Ordering::Acquire) & !PERSISTED {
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
        // The exchange fails if a mode is already set, and that mode then stays.
        let _ = self.0.compare_exchange(0, to_bits(mode), Ordering::AcqRel, Ordering::Acquire);
        self.get().expect("key mode should be set")
    }

    /// Marks the mode as written to this store's engine.
    pub(crate) fn mark_persisted(&self) {
        self.0.fetch_or(PERSISTED, Ordering::AcqRel);
    }
}

fn to_bits(mode: KeyMode) -> u8 {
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
    fn cell_restores_persisted_mode() {
        assert_eq!(KeyModeCell::from_persisted(Some(KeyMode::Raw)).get(), Some(KeyMode::Raw));
        assert!(KeyModeCell::from_persisted(Some(KeyMode::Raw)).is_persisted());
        assert!(!KeyModeCell::from_persisted(None).is_persisted());
    }
}
