//! A scheduler that survives the loss of a machine: each member has the whole state, and one of them leads.
//!
//! [`Replicated`] is the core of one member: a [`Scheduler`], and a [`raft::Node`] that agrees with the others on what
//! becomes of it. Its owner brings ticks, messages, requests, and the news that a [`Task`] of the disk is done; it
//! takes messages to send and the next task.
//!
//! ```text
//!  requests ──▶ Scheduler ──facts──▶ batch ──propose──▶ raft::Node ──▶ Task: write, sync
//!                   ▲                                     │    ▲
//!                   └── facts of others ◀── committed ◀───┘    └──▶ messages of the others
//! ```
//!
//! # The protocol
//!
//! The leader carries out a request at once and holds the answer back until the facts that it rests on are committed:
//! the positions of [`Answer::after`] are those of the group's log. What has collected while the disk was busy becomes
//! one entry.
//!
//! - **Who may answer.** A leader serves when an entry of its own term is committed and applied, which is when it has
//!   all facts that anybody was told of. An answer that rests on older facts leaves only under a lease
//!   ([`Replicated::may_answer`]), which is looked at *after* the answer was found: then nobody else can have answered
//!   before. So timestamps grow in the order of time, whoever leads.
//! - **Timestamps and ids** begin behind all windows that were ever committed. A new leader's time goes on where that
//!   of the one before was, whatever its clock shows.
//! - **A leader that was deposed** may have carried out what never gets committed. It forgets everything and begins
//!   again from its disk, as after a crash ([`Replicated::is_over`]). So a follower's state is never more than what
//!   facts say.
//! - **Followers** know the regions, and have no statistics: the stores report all of their regions to a new leader.
//!
//! # Alone
//!
//! A single scheduler is a group of one on the same path. Its log on disk is that of the first release and has no
//! terms: nobody else could have another one, so they begin anew at each start, without a write. With the first new
//! member it becomes a Raft log, by way of a snapshot (`disk.rs`).

mod disk;
mod lead;
mod log;
mod members;
mod time;
mod turn;

use std::{collections::VecDeque, time::Duration};

use raft::{ConfState, Config, HardState, Message, Node, SnapshotMeta, SnapshotStatus};
use runtime::Rng;
use types::{
    ClusterId,
    limits::{SCHEDULER_ELECTION_TICKS, SCHEDULER_LOG_BYTES_WAITING_MAX},
};

use crate::{
    Answer, Error, Lesson, LogPosition, Now, Record, Result, ScheduleConfig, Scheduler,
    storage::{Batch, GroupLog},
};
use disk::{Checkpoint, Reasons, UnderWay, Unwritten};
pub use disk::{Done, State, Task};
pub use lead::Restore;
use log::Log;
pub use members::Member;
use time::Ticks;

/// How a member is started.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Who it is. A new address is told to others; the name that they know stays.
    pub member: Member,
    /// The settings of placement that it has when it begins to lead.
    pub schedule: ScheduleConfig,
    /// Puts those that were changed while a scheduler ran, and are remembered by name, in the place of the others.
    pub restore: Restore,
    /// Whether its log may be an old copy: then it asks the stores before it hands out ids and timestamps.
    pub learns: bool,
    /// Draws election timeouts, and what placement chooses among equals.
    pub rng: Rng,
}

/// What a member remembers on disk, as it was found.
#[derive(Debug)]
pub struct Past {
    /// The state.
    pub scheduler: Scheduler,
    /// Its log behind that. `None`: it has always been alone.
    pub group: Option<GroupLog>,
}

/// What a member is at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// It follows, or wants to lead.
    Follows,
    /// It was elected, and may not have everything that is committed.
    Elected,
    /// It carries out requests.
    Serves,
}

/// The core of one member.
#[derive(Debug)]
pub struct Replicated {
    settings: Settings,
    scheduler: Scheduler,
    node: Node<Log, Dice>,
    role: Role,
    /// Its files have no terms: there is nobody else.
    is_alone: bool,
    /// It was deposed while it served.
    is_over: bool,
    /// What requests have recorded and nobody has proposed.
    batch: Batch,
    /// Entries that this leader has proposed, and the end of the facts in each.
    proposed: VecDeque<(u64, LogPosition)>,
    /// Facts up to here are committed and applied.
    committed: LogPosition,
    /// The last entry that is applied, and its term.
    applied: (u64, u64),
    unwritten: Option<Unwritten>,
    under_way: Option<UnderWay>,
    checkpoint: Option<Checkpoint>,
    reasons: Reasons,
    messages: Vec<Message>,
    ticks: Ticks,
    known: Known,
}

/// What a member knows beyond its disk, as long as its process lives.
#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// Somebody has handed out ids and timestamps by this log: it is no old copy.
    is_log_proven: bool,
    /// The last entry when the process was started.
    last_at_start: u64,
}

/// The generator of a Raft node.
#[derive(Debug)]
struct Dice(Rng);

impl raft::Rng for Dice {
    fn range(&mut self, low: u32, high: u32) -> u32 {
        u32::try_from(self.0.range(u64::from(low)..u64::from(high))).unwrap_or(low)
    }
}

/// Where the log of a member that is alone begins at each start.
const ALONE: HardState = HardState { term: 1, vote: 0, commit: 1 };

impl Replicated {
    /// A member as its disk remembers it. One that is alone leads when this returns.
    ///
    /// # Errors
    /// `Storage`: its log can't be that of a member.
    pub fn new(past: Past, settings: Settings, now: Now) -> Result<Replicated> {
        Replicated::begin(past, settings, now, None)
    }

    fn begin(
        past: Past,
        mut settings: Settings,
        now: Now,
        known: Option<Known>,
    ) -> Result<Replicated> {
        let Past { scheduler, group } = past;
        let (id, is_alone) = (settings.member.id, group.is_none());
        let group = group.unwrap_or_else(|| GroupLog {
            base: SnapshotMeta {
                index: ALONE.commit,
                term: ALONE.term,
                conf: ConfState::of_voters([id]),
            },
            hard_state: HardState { vote: id, ..ALONE },
            entries: Vec::new(),
        });
        let config = Config {
            election_ticks: SCHEDULER_ELECTION_TICKS,
            applied: group.base.index,
            first_term: ALONE.term,
            // What is carried out is proposed. The owner bounds it before.
            max_entry_bytes: usize::MAX,
            max_uncommitted_bytes: usize::MAX,
            read_mode: time::READ_MODE,
            ..Config::new(id)
        };
        let applied = (group.base.index, group.base.term);
        let log = Log::new(group);
        let last_at_start = raft::Storage::last_index(&log);
        let node = Node::new(config, log, Dice(settings.rng.fork())).map_err(turn::broken)?;
        let position = scheduler.position();
        let mut member = Replicated {
            settings,
            scheduler,
            node,
            role: Role::Follows,
            is_alone,
            is_over: false,
            batch: Batch::new(position),
            proposed: VecDeque::new(),
            committed: position,
            applied,
            unwritten: None,
            under_way: None,
            checkpoint: None,
            reasons: Reasons::default(),
            messages: Vec::new(),
            ticks: Ticks::new(now.monotonic),
            known: known.unwrap_or(Known { is_log_proven: false, last_at_start }),
        };
        if member.node.is_quorum(|voter| voter == id) {
            member.node.campaign();
        }
        member.settle(now)?;
        Ok(member)
    }

    /// Lets time pass: whoever owns the member calls this every
    /// [`TSO_UPDATE_INTERVAL`](types::limits::TSO_UPDATE_INTERVAL).
    ///
    /// # Errors
    /// The member has to stop; says why.
    pub fn tick(&mut self, now: Now) -> Result<()> {
        // The last member of a group needs ticks until it is elected. Its campaign at the start fails if its log still has other
        // members.
        let needs_ticks = self.has_others() || self.leader().is_none();
        if needs_ticks && self.ticks.is_due(now.monotonic) {
            self.node.tick();
            self.care_for_members();
        }
        if self.serves() {
            self.scheduler.tick(now);
            self.collect();
        }
        self.settle(now)
    }

    /// Takes a message of another member. One that makes no sense is dropped.
    ///
    /// # Errors
    /// The member has to stop: the logs of two members contradict each other.
    pub fn step(&mut self, message: Message, now: Now) -> Result<()> {
        if self.is_over {
            return Ok(());
        }
        match self.node.step(message) {
            Err(error) if error.class() == types::ErrorClass::Fatal => Err(turn::broken(error)),
            Ok(()) | Err(_) => self.settle(now),
        }
    }

    /// A message to another member could not be sent.
    ///
    /// # Errors
    /// The member has to stop; says why.
    pub fn unreachable(&mut self, id: u64, now: Now) -> Result<()> {
        self.node.report_unreachable(id);
        self.settle(now)
    }

    /// The sending of a state to another member has ended.
    ///
    /// # Errors
    /// The member has to stop; says why.
    pub fn state_sent(&mut self, id: u64, has_arrived: bool, now: Now) -> Result<()> {
        let status = if has_arrived { SnapshotStatus::Finished } else { SnapshotStatus::Failed };
        self.node.report_snapshot(id, status);
        self.settle(now)
    }

    /// Carries out a request; returns its answer, and what must be committed before anybody may see it. Whoever gives
    /// the answer away asks [`may_answer`](Replicated::may_answer) before.
    ///
    /// # Errors
    /// `NotLeader`; `Busy` while the disks are too slow. Nothing was carried out then.
    pub fn ask<T>(
        &mut self,
        now: Now,
        call: impl FnOnce(&mut Scheduler, Now) -> Result<Answer<T>>,
    ) -> Result<(Result<T>, LogPosition)> {
        self.check_asked()?;
        let answer = call(&mut self.scheduler, now);
        self.collect();
        Ok(match answer {
            Ok(Answer { value, after }) => (Ok(value), after),
            // A refusal rests on everything before it.
            Err(error) => (Err(error), self.scheduler.position()),
        })
    }

    /// Refuses requests that can't be carried out now.
    fn check_asked(&self) -> Result<()> {
        if !self.serves() {
            return Err(self.not_leader());
        }
        if SCHEDULER_LOG_BYTES_WAITING_MAX <= self.batch.len() {
            return Err(Error::Busy { reason: "the disk of the scheduler's log is too slow" });
        }
        Ok(())
    }

    /// Whether an answer may be seen that was found before `now`: what it rests on is committed, and nobody else can
    /// have answered anything meanwhile. What is not committed yet needs no lease: that it gets committed proves as
    /// much.
    pub fn may_answer(&self, after: LogPosition, now: Duration) -> bool {
        self.committed < after || self.holds_lease(now)
    }

    /// Collects what the last call has recorded.
    fn collect(&mut self) {
        for record in self.scheduler.take_outbox() {
            self.batch.push(&record);
            self.snapshot_after(&record);
        }
    }

    /// Replaces the log by a snapshot once the API mode is chosen. Older binaries can read the snapshot but not the record.
    fn snapshot_after(&mut self, record: &Record) {
        if matches!(record, Record::ApiModeChosen(_)) {
            self.shorten_log();
        }
    }

    /// The state, as far as it is committed; of a member that serves, and a little more. What it says of regions may be
    /// old.
    pub fn state(&self) -> &Scheduler {
        &self.scheduler
    }

    /// What has come of learning since this was last asked ([`Scheduler::take_lesson`]).
    pub fn take_lesson(&mut self) -> Option<Lesson> {
        self.scheduler.take_lesson()
    }

    /// The cluster.
    pub fn cluster_id(&self) -> ClusterId {
        self.scheduler.cluster_id()
    }

    /// Up to here everything is committed, and applied here.
    pub fn committed(&self) -> LogPosition {
        self.committed
    }

    /// Whether it carries out requests.
    pub fn serves(&self) -> bool {
        self.role == Role::Serves && !self.is_over
    }

    /// Whether it was deposed while it served. It does nothing any more: its owner opens its files again, and goes on
    /// with [`begin_again`](Replicated::begin_again). Who waits for an answer does not get it.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Who leads, as far as is known here.
    pub fn leader(&self) -> Option<u64> {
        Some(self.node.role().leader).filter(|&leader| leader != 0)
    }

    /// The refusal of somebody who does not lead.
    pub fn not_leader(&self) -> Error {
        Error::NotLeader { leader: self.leader().filter(|&leader| leader != self.node.id()) }
    }

    /// Messages for others, each to the member that it names. They may be lost.
    pub fn take_messages(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.messages)
    }

    /// Whether there is anybody else.
    fn has_others(&self) -> bool {
        let conf = self.node.conf();
        conf.members() != [self.node.id()]
    }
}
