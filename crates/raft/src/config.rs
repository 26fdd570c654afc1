//! Per-node Raft settings. Group membership is not a setting: it is loaded from storage.

use std::num::NonZeroU32;

use crate::error::Error;

/// How a leader confirms its leadership before serving a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// The leader confirms its leadership with a quorum. All pending reads share one heartbeat
    /// round (thesis 6.4).
    Index,
    /// The leader serves reads locally while a quorum has promised not to vote (thesis 6.4.1). All
    /// members must use this mode and enable `check_quorum`. The driver must deliver all overdue
    /// ticks before it requests a read.
    Lease {
        /// The lease duration in ticks, counted from when the heartbeat round was sent. Must be
        /// less than the `election_ticks` of every member. With 0, the leader has no lease, but the
        /// node still keeps its own promises.
        ticks: u32,
        /// The maximum difference in clock rate between any two members, in percent.
        drift_percent: u32,
    },
}

/// The settings of a [`Node`](crate::Node). Durations are in ticks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The node's ID within its group. Must not be 0.
    pub id: u64,
    /// The minimum election timeout. A follower campaigns if it does not hear from a leader for a
    /// random number of ticks in `election_ticks..2 * election_ticks`.
    pub election_ticks: u32,
    /// The heartbeat interval. Must be less than `election_ticks`.
    pub heartbeat_ticks: u32,
    /// The duration from which a write counts as slow. The limits for a lagging or hung disk are
    /// multiples of it. `None` means `election_ticks`.
    pub slow_write_ticks: Option<NonZeroU32>,
    /// The last index that the driver has durably applied. The node delivers all later committed
    /// entries, even those that it already delivered before a restart.
    pub applied: u64,
    /// The term in which groups are bootstrapped. That term has no leader, so no lease can depend
    /// on a node that is still in that term. Such a node may vote immediately after it starts.
    pub first_term: u64,
    /// The maximum total [`Entry::cost`](crate::Entry::cost) of one append message. At least one
    /// entry is always allowed.
    pub max_message_bytes: usize,
    /// The maximum total [`Entry::cost`](crate::Entry::cost) of the committed entries in one Ready.
    /// At least one entry is always allowed.
    pub max_apply_bytes: usize,
    /// The maximum number of in-flight appends per follower.
    pub max_inflight_messages: usize,
    /// The maximum bytes of in-flight entries per follower. At least one append is always allowed.
    pub max_inflight_bytes: usize,
    /// The maximum total size of the proposals that a leader has accepted in its term but not yet
    /// delivered to the driver as committed. Proposals beyond this limit are rejected.
    pub max_uncommitted_bytes: usize,
    /// The maximum payload size of one proposal, in bytes.
    pub max_entry_bytes: usize,
    /// Enables pre-vote: a node checks that it could win an election before it increments its term.
    /// This keeps a node that rejoins after a partition from disrupting the group.
    pub pre_vote: bool,
    /// Enables CheckQuorum: a leader steps down if it does not hear from a quorum for an election
    /// timeout, and a node that has recently heard from a leader ignores vote requests.
    pub check_quorum: bool,
    /// The election priority, from 0 to [`Config::PRIORITY_MAX`]. Each level below the maximum adds
    /// `election_ticks` to the election timeout, so that higher-priority nodes campaign first.
    ///
    /// A priority below the maximum requires `pre_vote`. Without pre-vote, a higher-priority node
    /// whose log is too short to win would keep incrementing the term while the lower-priority node
    /// waits to campaign.
    pub priority: u8,
    /// How the leader keeps reads linearizable.
    pub read_mode: ReadMode,
    /// Defers commit index updates for caught-up followers until the next append or heartbeat. At
    /// low write rates, this saves one message and its response per write and follower.
    ///
    /// The leader stops deferring for the rest of its term once a follower has requested a read
    /// index. [`Node::broadcast_commit`](crate::Node::broadcast_commit) sends a single update
    /// immediately.
    pub lazy_commit: bool,
    /// The number of ticks after which the leader retries an in-flight snapshot whose outcome is
    /// unknown. With 0, the leader waits indefinitely for
    /// [`Node::report_snapshot`](crate::Node::report_snapshot).
    pub snapshot_ticks: u32,
}

impl Config {
    /// The highest election priority, which is also the default.
    pub const PRIORITY_MAX: u8 = 3;

    /// Returns the default settings for node `id`. They assume 100 ms ticks, with a heartbeat every
    /// 2 ticks and an election timeout of 8 to 16 ticks.
    pub fn new(id: u64) -> Config {
        Config {
            id,
            election_ticks: 8,
            heartbeat_ticks: 2,
            slow_write_ticks: None,
            applied: 0,
            first_term: 0,
            max_message_bytes: 1 << 20,
            max_apply_bytes: 4 << 20,
            max_inflight_messages: 256,
            max_inflight_bytes: 16 << 20,
            max_uncommitted_bytes: 64 << 20,
            max_entry_bytes: types::limits::ENTRY_BYTES_MAX,
            pre_vote: true,
            check_quorum: true,
            priority: Config::PRIORITY_MAX,
            read_mode: ReadMode::Index,
            lazy_commit: false,
            snapshot_ticks: 600,
        }
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Returns [`Error::Config`] with the violated constraint.
    pub fn validate(&self) -> Result<(), Error> {
        let rule = |is_valid: bool, rule: &'static str| {
            if is_valid { Ok(()) } else { Err(Error::Config(rule)) }
        };

        rule(self.id != 0, "id must not be 0")?;
        rule(self.heartbeat_ticks > 0, "heartbeat_ticks must be greater than 0")?;
        rule(
            self.heartbeat_ticks < self.election_ticks,
            "heartbeat_ticks must be less than election_ticks",
        )?;
        rule(self.election_ticks <= 1 << 20, "election_ticks must be at most 1,048,576")?;
        rule(self.max_inflight_messages > 0, "max_inflight_messages must be greater than 0")?;
        rule(self.priority <= Config::PRIORITY_MAX, "priority must be at most PRIORITY_MAX")?;
        rule(
            self.priority == Config::PRIORITY_MAX || self.pre_vote,
            "priority below PRIORITY_MAX requires pre_vote",
        )?;

        if let ReadMode::Lease { ticks, drift_percent } = self.read_mode {
            rule(self.check_quorum, "lease reads require check_quorum")?;
            // The lease must be shorter than the election timeout. A follower's promise not to vote
            // starts mid-tick, so the promise may expire up to one tick early. See `read.rs`.
            rule(ticks < self.election_ticks, "lease ticks must be less than election_ticks")?;
            rule(drift_percent <= 1000, "drift_percent must be at most 1,000")?;
        }
        Ok(())
    }
}
