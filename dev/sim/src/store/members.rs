//! Replaces scheduler members one at a time while the cluster keeps running.
//!
//! A replacement starts when an admin removes a member, or when the member's machine loses its
//! disk. The machine then restarts with an empty disk and asks the leader to add it as a new
//! member. The real implementation of the join is in `scheduler-server/members/join.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use runtime::Rng;
use scheduler::{LogPosition, Member, Response};
use types::{ApiMode, ClusterId};

use super::{
    machine::{Process, ProcessContext},
    world::World,
};
use crate::{
    counts::count,
    rng::index,
    scheduler::{Input, MembershipChange, initial_member, join},
    swarm::SECOND,
    world::{Disk, MachineId, Time},
};

/// The ID and API mode of the simulated cluster.
pub(super) const CLUSTER: (ClusterId, ApiMode) = (ClusterId(1), ApiMode::V1);

/// How long a machine waits for the response to a join request before it retries.
const JOIN_TIMEOUT: Time = 3 * SECOND;

/// The progress of a member replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The old member is being removed.
    Removing,
    /// The machine has an empty disk and is joining. Holds the send time of the pending join
    /// request, if any.
    Joining(Option<Time>),
    /// The leader still reports the new member as a learner.
    CatchingUp,
}

/// Tracks which scheduler member runs on which machine.
#[derive(Debug)]
pub(super) struct Members {
    machines: Range<MachineId>,
    /// The machine of each current or former member.
    locations: BTreeMap<u64, MachineId>,
    /// The member whose data is on each machine.
    by_machine: BTreeMap<MachineId, u64>,
    /// Members that were removed.
    removed: BTreeSet<u64>,
    /// The machine whose member is being replaced, and the current step of the replacement.
    replacement: Option<(MachineId, Step)>,
    /// The latest join response, as (send time of the request, new member ID). The ID is `None` if
    /// the request was rejected.
    join_response: Option<(Time, Option<u64>)>,
}

impl Members {
    /// Places the initial members on `machines`.
    pub(super) fn initial(machines: Range<MachineId>) -> Members {
        let on: BTreeMap<MachineId, u64> = machines.clone().zip(1..).collect();
        Members {
            machines,
            locations: on.iter().map(|(machine, member)| (*member, *machine)).collect(),
            by_machine: on,
            removed: BTreeSet::new(),
            replacement: None,
            join_response: None,
        }
    }

    /// Returns the machine of a current or former member. An unknown member ID is assumed to belong
    /// to the member that is currently joining.
    pub(super) fn machine_of(&self, member: u64) -> MachineId {
        let joining_machine = self.replacement.map(|(machine, _)| machine);
        let location = self.locations.get(&member).copied().or(joining_machine);
        location.unwrap_or(self.machines.start)
    }

    /// Returns the member whose data is on `machine`.
    pub(super) fn member_on(&self, machine: MachineId) -> Option<Member> {
        let id = *self.by_machine.get(&machine)?;
        Some(Member { id, ..self.initial_member_on(machine) })
    }

    /// Returns the machine whose member is being replaced.
    pub(super) fn machine_being_replaced(&self) -> Option<MachineId> {
        self.replacement.map(|(machine, _)| machine)
    }

    /// Records that the member on `machine` learned of its removal. Returns true if that removal
    /// was expected.
    pub(super) fn on_removed(&mut self, machine: MachineId) -> bool {
        self.removed.extend(self.by_machine.get(&machine));
        self.replacement == Some((machine, Step::Removing))
    }

    /// Returns the initial member of `machine`. Later members on this machine reuse the initial
    /// member's address.
    fn initial_member_on(&self, machine: MachineId) -> Member {
        initial_member((machine - self.machines.start) as u64 + 1)
    }
}

impl World {
    /// Advances the member replacement in progress. If no replacement is in progress, starts a new
    /// one when `can_start` is set and all members are voters.
    pub(super) fn replace_scheduler(&mut self, can_start: bool, rng: &mut Rng) {
        let Some(leader) = self.scheduler_leader() else { return };
        let voters = leader.confirmed_voters();
        let now = self.now();
        let members = &mut self.harness.members;
        let Some((machine, step)) = members.replacement else {
            let all_voters = members.by_machine.values().all(|member| voters.contains(member));
            if can_start && all_voters && voters.len() == members.machines.len() {
                let machine = members.machines.start + index(rng, voters.len());
                members.replacement = Some((machine, Step::Removing));
                if rng.chance(0.5) {
                    count("scheduler_disks_lost");
                    self.wipe_scheduler(machine);
                }
            }
            return;
        };

        match (step, members.by_machine.get(&machine).copied()) {
            (Step::Removing, Some(member)) if members.removed.contains(&member) => {
                count("schedulers_removed");
                self.wipe_scheduler(machine);
            }
            (Step::Removing, Some(member)) => self.request_member_removal(member),
            (Step::Joining(Some(since)), _) if now < since + JOIN_TIMEOUT => {
                let Some((_, added)) =
                    members.join_response.take_if(|(sent_at, _)| *sent_at == since)
                else {
                    return;
                };
                members.replacement = Some((machine, Step::Joining(None)));
                if let Some(member) = added {
                    members.replacement = Some((machine, Step::CatchingUp));
                    members.locations.insert(member, machine);
                    members.by_machine.insert(machine, member);
                    join(self.disk(machine).files(), CLUSTER.0, CLUSTER.1);
                    self.boot(machine);
                }
            }
            (Step::Joining(_), _) => {
                members.replacement = Some((machine, Step::Joining(Some(now))));
                let address = members.initial_member_on(machine).address;
                self.request_member_add(address, now);
            }
            (Step::CatchingUp, member) => {
                if member.is_some_and(|member| voters.contains(&member)) {
                    members.replacement = None;
                    count("schedulers_replaced");
                }
            }
            (Step::Removing, None) => unreachable!("a member keeps its data until it is removed"),
        }
    }

    fn request_member_removal(&mut self, member: u64) {
        self.send_membership_change(Box::new(move |group, now| {
            let after = match group.remove_member(now, member) {
                Ok(Response { after, .. }) => after,
                // An earlier attempt succeeded, but its response was lost.
                Err(_) if group.is_removed(member) => LogPosition::default(),
                Err(_) => return None,
            };

            let respond = move |context: &mut ProcessContext<'_>| {
                context.harness.members.removed.insert(member);
            };
            Some((after, Box::new(respond)))
        }));
    }

    /// Asks the scheduler leader to add a member. `sent_at` identifies the response.
    fn request_member_add(&mut self, address: String, sent_at: u64) {
        self.send_membership_change(Box::new(move |group, time| {
            let added = group.add_member(time, "", &address);
            let (member, after) = match added {
                Ok(Response { value, after }) => (Some(value.id), after),
                Err(_) => (None, LogPosition::default()),
            };

            let respond = move |context: &mut ProcessContext<'_>| {
                context.harness.checker.on_ids(member.into_iter().collect());
                context.harness.members.join_response = Some((sent_at, member));
            };
            Some((after, Box::new(respond)))
        }));
    }

    /// Sends a membership change to the scheduler leader.
    fn send_membership_change(&mut self, change: MembershipChange<Process>) {
        self.schedule_input(0, self.harness.scheduler(), Input::MembershipChange(change).into());
    }

    /// Wipes a scheduler machine's disk and prepares it to join as a new member.
    fn wipe_scheduler(&mut self, machine: MachineId) {
        self.crash(machine);
        self.wipe(machine);
        let members = &mut self.harness.members;
        members.by_machine.remove(&machine);
        members.replacement = Some((machine, Step::Joining(None)));
    }
}
