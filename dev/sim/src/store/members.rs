//! Members of the schedulers' group that are replaced, one after the other, while everything goes on.
//!
//! An operator sends a member away, or its machine loses its disk. The machine comes back with an empty one, and asks whoever
//! leads to take it in, as `scheduler-server/members/join.rs` does it. What lives there then is a new member.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use runtime::Rng;
use scheduler::{Answer, LogPosition, Member};
use types::{ApiMode, ClusterId};

use super::{
    machine::{Hands, Process},
    world::World,
};
use crate::{
    counts::count,
    rng::index,
    scheduler::{Change, Input, first_member, join},
    swarm::SECOND,
    world::{Disk, MachineId, Time},
};

/// The cluster of this world.
pub(super) const CLUSTER: (ClusterId, ApiMode) = (ClusterId(1), ApiMode::V1);

/// How long a machine waits to be taken in before it asks again.
const PATIENCE: Time = 3 * SECOND;

/// How far the replacement of a member is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// It is to be sent away.
    Leaves,
    /// Its machine has an empty disk, and wants to be taken in. It has asked then, and waits for the answer.
    Asks(Option<Time>),
    /// The new member has no vote yet.
    Learns,
}

/// Who lives on the machines of schedulers.
#[derive(Debug)]
pub(super) struct Members {
    machines: Range<MachineId>,
    /// Where each member lives, or has lived.
    homes: BTreeMap<u64, MachineId>,
    /// Whose data each machine has.
    on: BTreeMap<MachineId, u64>,
    /// Members that were sent away.
    gone: BTreeSet<u64>,
    /// The machine whose member is being replaced.
    replaced: Option<(MachineId, Step)>,
    /// What was said to who asked then: his number, or nothing.
    answered: Option<(Time, Option<u64>)>,
}

impl Members {
    /// The first members, on these machines.
    pub(super) fn first(machines: Range<MachineId>) -> Members {
        let on: BTreeMap<MachineId, u64> = machines.clone().zip(1..).collect();
        Members {
            machines,
            homes: on.iter().map(|(machine, member)| (*member, *machine)).collect(),
            on,
            gone: BTreeSet::new(),
            replaced: None,
            answered: None,
        }
    }

    /// Where a member lives or has lived. One that nobody has heard of yet is about to live where there is none.
    pub(super) fn home_of(&self, member: u64) -> MachineId {
        let newcomer = self.replaced.map(|(machine, _)| machine);
        let home = self.homes.get(&member).copied().or(newcomer);
        home.unwrap_or(self.machines.start)
    }

    /// The member whose data a machine has.
    pub(super) fn on(&self, machine: MachineId) -> Option<Member> {
        let id = *self.on.get(&machine)?;
        Some(Member { id, ..self.first_on(machine) })
    }

    /// The machine whose member is being replaced.
    pub(super) fn replaced(&self) -> Option<MachineId> {
        self.replaced.map(|(machine, _)| machine)
    }

    /// A member hears that it is none any more. Whether that can be.
    pub(super) fn hears_that_it_left(&mut self, machine: MachineId) -> bool {
        self.gone.extend(self.on.get(&machine));
        self.replaced == Some((machine, Step::Leaves))
    }

    /// The first member that lived on a machine. Later ones have its address.
    fn first_on(&self, machine: MachineId) -> Member {
        first_member((machine - self.machines.start) as u64 + 1)
    }
}

impl World {
    /// Goes on with replacing a member of the schedulers' group; or begins to replace one if that may be, and all of them vote.
    pub(super) fn replace_scheduler(&mut self, may_begin: bool, rng: &mut Rng) {
        let Some(leading) = self.leading_scheduler() else { return };
        let voters = leading.voters().to_vec();
        let (now, members) = (self.now(), &mut self.outside.members);
        let Some((machine, step)) = members.replaced else {
            let is_whole = members.on.values().all(|member| voters.contains(member));
            if may_begin && is_whole && voters.len() == members.machines.len() {
                let machine = members.machines.start + index(rng, voters.len());
                members.replaced = Some((machine, Step::Leaves));
                if rng.chance(0.5) {
                    count("disks_of_schedulers_lost");
                    self.empty_scheduler(machine);
                }
            }
            return;
        };
        match (step, members.on.get(&machine).copied()) {
            (Step::Leaves, Some(member)) if members.gone.contains(&member) => {
                count("schedulers_sent_away");
                self.empty_scheduler(machine);
            }
            (Step::Leaves, Some(member)) => {
                self.change_schedulers(Box::new(move |group, now| {
                    let after = match group.remove_member(now, member) {
                        Ok(Answer { after, .. }) => after,
                        // Nobody has heard the answer.
                        Err(_) if group.has_left(member) => LogPosition::default(),
                        Err(_) => return None,
                    };
                    let then = move |hands: &mut Hands<'_>| {
                        hands.outside.members.gone.insert(member);
                    };
                    Some((after, Box::new(then)))
                }));
            }
            (Step::Asks(Some(since)), _) if now < since + PATIENCE => {
                let Some((_, taken_in)) = members.answered.take_if(|(asked, _)| *asked == since)
                else {
                    return;
                };
                members.replaced = Some((machine, Step::Asks(None)));
                if let Some(member) = taken_in {
                    members.replaced = Some((machine, Step::Learns));
                    members.homes.insert(member, machine);
                    members.on.insert(machine, member);
                    join(self.disk(machine).files(), CLUSTER.0, CLUSTER.1);
                    self.boot(machine);
                }
            }
            (Step::Asks(_), _) => {
                members.replaced = Some((machine, Step::Asks(Some(now))));
                let address = members.first_on(machine).address;
                self.change_schedulers(Box::new(move |group, time| {
                    let taken_in = group.add_member(time, "", &address);
                    let (member, after) = match taken_in {
                        Ok(Answer { value, after }) => (Some(value.id), after),
                        Err(_) => (None, LogPosition::default()),
                    };
                    let then = move |hands: &mut Hands<'_>| {
                        hands.outside.judge.hears_ids(member.into_iter().collect());
                        hands.outside.members.answered = Some((now, member));
                    };
                    Some((after, Box::new(then)))
                }));
            }
            (Step::Learns, member) => {
                if member.is_some_and(|member| voters.contains(&member)) {
                    members.replaced = None;
                    count("schedulers_replaced");
                }
            }
            (Step::Leaves, None) => unreachable!("its data are there until it has left"),
        }
    }

    /// Somebody asks the scheduler that leads to change who takes part.
    fn change_schedulers(&mut self, change: Change<Process>) {
        self.reach(0, self.outside.scheduler(), Input::Change(change).into());
    }

    /// A machine gets an empty disk, and wants to be taken in.
    fn empty_scheduler(&mut self, machine: MachineId) {
        self.crash(machine);
        self.wipe(machine);
        let members = &mut self.outside.members;
        members.on.remove(&machine);
        members.replaced = Some((machine, Step::Asks(None)));
    }
}
