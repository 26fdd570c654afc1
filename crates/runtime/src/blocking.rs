//! Tracks whether the current thread may wait for a disk read.
//!
//! Network and Raft threads [`forbid`] it. They run a read [`in_memory`], where a cache miss is an
//! error, and then repeat the read on a thread that may wait. The state is thread-local, because it
//! describes the thread: one snapshot is read under different policies.

use std::cell::Cell;

/// What a read does if its data is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Policy {
    Wait,
    Fail,
    /// The thread must not wait, and the caller is not prepared for a failure.
    Forbid,
}

thread_local! {
    static POLICY: Cell<Policy> = const { Cell::new(Policy::Wait) };
    static IS_BACKGROUND: Cell<bool> = const { Cell::new(false) };
}

/// Runs `read`, whose cache misses fail instead of waiting.
#[inline]
pub fn in_memory<T>(read: impl FnOnce() -> T) -> T {
    with_policy(Policy::Fail, read)
}

/// Runs `work`, which may only read user data [`in_memory`].
#[inline]
pub fn forbid<T>(work: impl FnOnce() -> T) -> T {
    with_policy(Policy::Forbid, work)
}

/// Runs `work`, which may wait for the disk.
#[inline]
pub fn allow<T>(work: impl FnOnce() -> T) -> T {
    with_policy(Policy::Wait, work)
}

/// Returns whether a read may wait for the disk.
///
/// # Panics
/// In tests, panics if the thread forbids the read. In production, a slow read is the lesser harm.
#[inline]
#[track_caller]
pub fn may_wait() -> bool {
    let policy = POLICY.get();
    if cfg!(feature = "testing") {
        assert!(policy != Policy::Forbid, "a network or Raft thread may wait for the disk");
    }
    policy != Policy::Fail
}

/// Runs `work`, whose disk reads yield to those of clients.
pub fn in_background<T>(work: impl FnOnce() -> T) -> T {
    let previous = IS_BACKGROUND.replace(true);
    let _restore = OnDrop(|| IS_BACKGROUND.set(previous));
    work()
}

/// Returns whether the thread is inside [`in_background`].
pub fn is_background() -> bool {
    IS_BACKGROUND.get()
}

#[inline]
fn with_policy<T>(policy: Policy, work: impl FnOnce() -> T) -> T {
    let previous = POLICY.replace(policy);
    let _restore = OnDrop(|| POLICY.set(previous));
    work()
}

/// Calls a function at the end of a scope, also after a panic.
#[derive(Debug)]
pub struct OnDrop<F: FnMut()>(pub F);

impl<F: FnMut()> Drop for OnDrop<F> {
    #[inline]
    fn drop(&mut self) {
        (self.0)();
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use super::*;

    #[test]
    fn forbidden_read_panics_unless_it_stays_in_memory() {
        assert!(!forbid(|| in_memory(may_wait)));
        assert!(forbid(|| allow(may_wait)));
        assert!(std::panic::catch_unwind(|| forbid(may_wait)).is_err());
        assert!(may_wait(), "the panic should restore the policy");
    }
}
