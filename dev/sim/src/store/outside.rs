//! What lies outside of the machines: judges, people who wait for answers, and what everybody there shares.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use raftstore::store::Token;
use runtime::Rng;
use scheduler::{Error, Joining};
use types::{Bytes, KeyRange, Region, RegionError, StoreId, TimeStamp};

use super::{
    judge::Judge,
    machine::{Answer, Disks},
    members::Members,
    options::Options,
    registration::Claimant,
    txn::{SharedHistory, TxnPort},
};
use crate::{
    rng::{Seed, index},
    world::{MachineId, Time},
};

/// What became of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// A write was carried out; what was there before.
    Written(Answer),
    /// A region was changed, or something begun.
    Done(Vec<Region>),
    /// A read has seen these pairs, of the region as it is.
    Read(Vec<(Bytes, Bytes)>),
    /// It was refused, or nobody knows.
    Error(RegionError),
    /// There was nobody: it was not even heard.
    Unheard,
}

/// Who hears of everything.
pub(super) struct Outside {
    pub(super) options: Options,
    /// The store that lives on each machine. The schedulers' machines come after these.
    pub(super) stores: Vec<StoreId>,
    /// The scheduler that was the last to lead.
    leading: MachineId,
    /// Who lives on the schedulers' machines.
    pub(super) members: Members,
    /// Whom clients ask.
    clients: Rng,
    /// Stores that wait for their places, by machine; and what was said to those who wanted one.
    pub(super) waiting: BTreeMap<MachineId, Joining>,
    pub(super) joined: Vec<(Claimant, Result<(), Error>)>,
    /// Stores that have told the scheduler what they have seen since it leads.
    pub(super) greeted: BTreeSet<StoreId>,
    /// The scheduler's data are an old copy, and not every store has told it what it has seen. If its clock was set back as
    /// well, and nobody spoke for ten seconds, it would give out timestamps again: nobody asks for one until then.
    pub(super) is_old: bool,
    /// Since when they have.
    pub(super) is_new_since: Time,
    /// The timestamp that each store has written down last, and when it had asked for it.
    pub(super) recorded: BTreeMap<StoreId, (Time, TimeStamp)>,
    /// A copy of its disk, and when it was made.
    pub(super) old_disk: Option<(Time, Disks)>,
    pub(super) judge: Judge,
    /// When stores read several pieces of mail at once; `None`: never.
    pub(super) mail: Option<Rng>,
    /// Answers that nobody has taken yet.
    answers: Vec<(Token, Fate)>,
    /// What reads want to see.
    pub(super) wanted: BTreeMap<Token, KeyRange>,
    /// What futures ask for.
    pub(super) port: TxnPort,
    /// What transactions have committed.
    pub(super) history: SharedHistory,
    /// The latest safe point that somebody has heard of.
    pub(super) safe_point: TimeStamp,
    last_token: u64,
    /// Whether the scheduler's own orders reach anybody.
    pub(super) obeys: bool,
    /// Whether faults have ended.
    pub(super) is_calm: bool,
    /// When the last order was given.
    pub(super) ordered: u64,
}

impl Outside {
    pub(super) fn new(root: Seed, options: &Options, stores: usize) -> Outside {
        Outside {
            options: options.clone(),
            stores: (1..=stores as u64).map(StoreId).collect(),
            leading: stores,
            members: Members::first(stores..stores + options.schedulers),
            clients: root.stream("whom clients ask"),
            waiting: BTreeMap::new(),
            joined: Vec::new(),
            greeted: BTreeSet::new(),
            is_old: false,
            is_new_since: 0,
            recorded: BTreeMap::new(),
            old_disk: None,
            judge: Judge::default(),
            mail: Some(root.stream("mail")).filter(|rng| rng.clone().chance(0.3)),
            answers: Vec::new(),
            wanted: BTreeMap::new(),
            port: TxnPort::new(),
            history: SharedHistory::default(),
            safe_point: TimeStamp::ZERO,
            last_token: 0,
            obeys: options.obeys,
            is_calm: false,
            ordered: 0,
        }
    }

    /// The machine on which a store lives, if it was not lost.
    pub(super) fn machine_of(&self, store: StoreId) -> Option<MachineId> {
        self.stores.iter().position(|known| *known == store)
    }

    /// A store has told a scheduler what it has seen.
    pub(super) fn greets(&mut self, store: StoreId, scheduler: MachineId, now: Time) {
        if scheduler != self.leading {
            return;
        }
        self.greeted.insert(store);
        if self.is_old && self.stores.iter().all(|store| self.greeted.contains(store)) {
            (self.is_old, self.is_new_since) = (false, now);
        }
    }

    /// The machines of schedulers.
    pub(super) fn schedulers(&self) -> Range<MachineId> {
        self.stores.len()..self.stores.len() + self.options.schedulers
    }

    /// Whether there are several schedulers.
    pub(super) fn has_group(&self) -> bool {
        1 < self.options.schedulers
    }

    /// The machine of the scheduler that leads, or was the last to do so.
    pub(super) fn scheduler(&self) -> MachineId {
        self.leading
    }

    /// The machine of a scheduler that a client asks: mostly of the one that leads.
    pub(super) fn some_scheduler(&mut self) -> MachineId {
        match self.has_group() && self.clients.chance(0.3) {
            true => self.stores.len() + index(&mut self.clients, self.options.schedulers),
            false => self.leading,
        }
    }

    /// The scheduler of a machine leads from now on.
    pub(super) fn is_led_by(&mut self, machine: MachineId) {
        self.leading = machine;
        self.greeted.clear();
        self.judge.hears_of_leader();
    }

    /// The scheduler says where the safe point is to somebody who knew of this one when he asked.
    pub(super) fn hears_safe_point(&mut self, safe_point: TimeStamp, known: TimeStamp) {
        if safe_point < known && self.has_group() {
            let details = format!("{safe_point} after {known}");
            self.judge.fails("the safe point never goes back", details);
        }
        self.safe_point = self.safe_point.max(safe_point);
    }

    /// Names a request.
    pub(super) fn token(&mut self) -> Token {
        self.last_token += 1;
        Token(self.last_token)
    }

    pub(super) fn answer(&mut self, token: Token, fate: Fate) {
        self.wanted.remove(&token);
        self.answers.push((token, fate));
    }

    pub(super) fn take_answers(&mut self) -> Vec<(Token, Fate)> {
        std::mem::take(&mut self.answers)
    }
}
