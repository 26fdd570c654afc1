//! A store's background tasks.

pub(crate) mod deadlock_detector;
pub(crate) mod expiry;
pub(crate) mod key_rotation;
pub(crate) mod lock_cleanup;
pub(crate) mod mvcc_gc;
pub(crate) mod resolved_ts;
pub(crate) mod scrub;
pub(crate) mod seen_ts;
pub(crate) mod throttle;
