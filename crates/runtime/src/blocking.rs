//! The policy of the current thread's reads: whether they may wait for the disk, and at which priority.
//!
//! Network and Raft threads [`forbid`] waiting. They run a read [`in_memory`], where a cache miss is an
//! error, and then repeat the read on a thread that may wait. The policy is thread-local, because it
//! describes the thread: one snapshot is read under different policies. The engine's own jobs, such as
//! compactions, pass their policy as an argument instead.

use std::cell::Cell;

/// What a read does if its data is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnMiss {
    Wait,
    Fail,
    /// The thread must not wait, and the caller is not prepared for a failure.
    Forbid,
}

/// The purpose of a thread's disk I/O, which determines its share of a busy disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A client waits for the I/O.
    Request,
    /// The I/O yields to that of clients.
    Background,
    /// The I/O copies a replica, and has a guaranteed share.
    Move,
    /// The I/O copies a replica of a region that one more failure would stop.
    Repair,
}

#[derive(Clone, Copy, Debug)]
struct Policy {
    on_miss: OnMiss,
    priority: Priority,
    is_probing: bool,
    is_cold: bool,
}

thread_local! {
    static POLICY: Cell<Policy> = const {
        Cell::new(Policy {
            on_miss: OnMiss::Wait,
            priority: Priority::Request,
            is_probing: false,
            is_cold: false,
        })
    };
}

/// Runs `read`, whose cache misses fail instead of waiting.
#[inline]
pub fn in_memory<T>(read: impl FnOnce() -> T) -> T {
    with_policy(Policy { on_miss: OnMiss::Fail, ..POLICY.get() }, read)
}

/// Runs `read` [`in_memory`], only to find the blocks that it misses.
pub fn probe<T>(read: impl FnOnce() -> T) -> T {
    with_policy(Policy { on_miss: OnMiss::Fail, is_probing: true, ..POLICY.get() }, read)
}

/// Runs `work`, which may only read user data [`in_memory`].
#[inline]
pub fn forbid<T>(work: impl FnOnce() -> T) -> T {
    with_policy(Policy { on_miss: OnMiss::Forbid, ..POLICY.get() }, work)
}

/// Runs `work`, which may wait for the disk.
#[inline]
pub fn allow<T>(work: impl FnOnce() -> T) -> T {
    with_policy(Policy { on_miss: OnMiss::Wait, ..POLICY.get() }, work)
}

/// Runs `work`, whose disk reads yield to those of clients.
pub fn in_background<T>(work: impl FnOnce() -> T) -> T {
    with_priority(Priority::Background, work)
}

/// Runs `work`, whose disk I/O has this priority.
pub fn with_priority<T>(priority: Priority, work: impl FnOnce() -> T) -> T {
    with_policy(Policy { priority, ..POLICY.get() }, work)
}

/// Returns whether a read may wait for the disk.
///
/// # Panics
/// In tests, panics if the thread forbids the read. In production, a slow read is the lesser harm.
#[inline]
#[track_caller]
pub fn may_wait() -> bool {
    let on_miss = POLICY.get().on_miss;
    if cfg!(feature = "testing") {
        assert!(on_miss != OnMiss::Forbid, "a network or Raft thread may wait for the disk");
    }
    on_miss != OnMiss::Fail
}

/// Returns the priority of the thread's disk I/O.
pub fn priority() -> Priority {
    POLICY.get().priority
}

/// Returns whether the thread is inside [`probe`].
#[inline]
pub fn is_probing() -> bool {
    POLICY.get().is_probing
}

/// Returns whether this thread runs a pool job whose data has turned out not to be in memory.
#[inline]
pub fn is_cold() -> bool {
    POLICY.get().is_cold
}

pub(crate) fn set_cold(is_cold: bool) {
    POLICY.set(Policy { is_cold, ..POLICY.get() });
}

#[inline]
fn with_policy<T>(policy: Policy, work: impl FnOnce() -> T) -> T {
    let previous = POLICY.replace(policy);
    // A job stays cold until it ends.
    let _restore = OnDrop(|| POLICY.set(Policy { is_cold: is_cold(), ..previous }));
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
