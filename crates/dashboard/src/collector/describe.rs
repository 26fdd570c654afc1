//! Turns the scheduler's events into the sentences of the timeline.

use std::time::Duration;

use health::{
    KeyFormat,
    format::{age, count, escape},
    redact::SPLIT_AT,
};
use proto::internal::{
    ConsoleEvent,
    console_event::{Severity, Topic},
};
use scheduler::{Event, OperatorInfo, PlacementRule, Status, Step, StoreState};
use scheduler_server::web::StoreEvent;
use types::{RegionId, StoreId};

/// Creates an event without a time and an ID.
pub(crate) fn new(topic: Topic, severity: Severity, message: String) -> ConsoleEvent {
    ConsoleEvent { topic: topic.into(), severity: severity.into(), message, ..Default::default() }
}

/// Describes an event of the scheduler core.
pub(crate) fn event(event: &Event, keys: &KeyFormat) -> ConsoleEvent {
    use Severity::{Good, Neutral};
    let region = |id: &RegionId, message| ConsoleEvent {
        region_id: id.0,
        ..new(Topic::Region, Neutral, message)
    };
    let store = |severity, message| new(Topic::Store, severity, message);
    let scheduler = |message| new(Topic::Scheduler, Neutral, message);

    match event {
        Event::Split { region: id, key } => {
            region(id, format!("region {id}{SPLIT_AT}{}", keys.boundary(key)))
        }
        Event::Merged { left, right } => {
            region(left, format!("region {right} merged into region {left}"))
        }
        Event::LeaderChanged { region: id, from: None, to } => {
            region(id, format!("region {id} elected a leader on store {to}"))
        }
        Event::LeaderChanged { region: id, from: Some(from), to } => region(
            id,
            format!("region {id} elected a leader on store {to}, replacing store {from}"),
        ),
        Event::Operator(info) => operator(info),
        Event::StoreJoined(id, address) => store(Good, format!("store {id} joined at {address}")),
        Event::StoreRestarted(id, address) => {
            store(Neutral, format!("store {id} restarted at {address}"))
        }
        Event::StoreState(id, state) => {
            let change = match state {
                StoreState::Up => "returned to service",
                StoreState::Offline => "started decommissioning",
                StoreState::Tombstone => "was removed from the cluster",
            };
            store(Neutral, format!("store {id} {change}"))
        }
        Event::MemberAdded(member) => {
            scheduler(format!("scheduler {} joined the group at {}", member.id, member.address))
        }
        Event::MemberRemoved(id) => scheduler(format!("scheduler {id} was removed from the group")),
        Event::Setting { name, value } if value.is_empty() => {
            scheduler(format!("setting {name} was cleared"))
        }
        Event::Setting { name, value } => {
            scheduler(format!("setting {name} changed to {}", escape(value.as_bytes())))
        }
        Event::LevelRaised(level) => scheduler(format!("the feature level was raised to {level}")),
    }
}

/// Describes a change of a store's liveness or faults. Returns `None` for the other changes, because
/// the scheduler core reports them.
pub(crate) fn store_change(id: StoreId, event: StoreEvent) -> Option<ConsoleEvent> {
    let (severity, change) = match event {
        StoreEvent::Disconnected => (Severity::Warning, "disconnected".to_owned()),
        StoreEvent::Down => (
            Severity::Critical,
            "is down, so the scheduler recreates its replicas elsewhere".to_owned(),
        ),
        StoreEvent::Reconnected => (Severity::Good, "reconnected".to_owned()),
        StoreEvent::FaultStarted(fault) => {
            (Severity::Warning, format!("has {}", fault.description()))
        }
        StoreEvent::FaultEnded(fault) => {
            (Severity::Good, format!("no longer has {}", fault.description()))
        }
        StoreEvent::Joined
        | StoreEvent::Decommissioning
        | StoreEvent::DecommissionCancelled
        | StoreEvent::Removed => return None,
    };
    Some(new(Topic::Store, severity, format!("store {id} {change}")))
}

/// Describes that a scheduler member has just resumed.
pub(crate) fn pause(member: u64, length: Duration) -> ConsoleEvent {
    let length = age(length.as_secs());
    let message = format!("scheduler {member} was paused or starved of CPU time for {length}");
    new(Topic::Scheduler, Severity::Warning, message)
}

/// Describes that all replicas of a region are corrupt.
pub(crate) fn corrupt_region(id: RegionId) -> ConsoleEvent {
    let message = format!("region {id} has no intact replica");
    ConsoleEvent { region_id: id.0, ..new(Topic::Region, Severity::Critical, message) }
}

fn operator(info: &OperatorInfo) -> ConsoleEvent {
    let OperatorInfo { region, desc, steps, finished_steps, status, .. } = info;
    let (severity, outcome) = match status {
        Status::Running => {
            let steps: Vec<String> = steps.iter().map(step).collect();
            (Severity::Neutral, format!("started: {}", steps.join("; ")))
        }
        Status::Success => (Severity::Good, "finished".to_owned()),
        Status::Timeout => {
            let step =
                steps.get(*finished_steps).map(|last| format!(" at the step: {}", step(last)));
            (Severity::Warning, format!("timed out{}", step.unwrap_or_default()))
        }
        Status::Canceled(reason) => (Severity::Warning, format!("was cancelled: {reason}")),
        Status::Replaced => {
            (Severity::Neutral, "was replaced by a more urgent operator".to_owned())
        }
    };

    let message = format!("region {region}: {} {outcome}", purpose(desc));
    ConsoleEvent { region_id: region.0, ..new(Topic::Operator, severity, message) }
}

/// Describes an operator, given its name in PD's API.
pub(crate) fn purpose(name: &str) -> String {
    let purpose = match name {
        "balance-leader" => "balancing the leaders",
        "balance-region" => "balancing the data",
        "transfer-hot-read-leader" | "transfer-hot-write-leader" | "move-hot-write-peer" => {
            "spreading the load"
        }
        "evict-leader" => "moving the leader off its store",
        "leave-full-store" | "move-off-low-space-store" => "freeing disk space",
        "move-off-slow-store" => "moving a replica off a slow disk",
        "make-up-replica" | "add-rule-learner" => "adding a missing replica",
        "remove-extra-replica" | "remove-learner" => "removing a surplus replica",
        "replace-down-replica" => "replacing a replica that is down",
        "replace-offline-replica" => "emptying a decommissioned store",
        "move-to-better-location" => "spreading the replicas",
        "promote-learner" | "leave-joint-state" => "completing an earlier change",
        "merge-region" => "merging small regions",
        "scatter-region" => "scattering",
        "fix-demote-voter"
        | "fix-leader-role"
        | "fix-peer-role"
        | "rearrange-replicas"
        | "replace-misplaced-replica"
        | "rule-split-region" => "applying the placement rules",
        _ if name.starts_with("admin-") => "a requested change",
        _ => return name.replace('-', " "),
    };
    purpose.to_owned()
}

/// Describes a step by its stores, because peer IDs mean nothing to most readers.
pub(crate) fn step(step: &Step) -> String {
    match step {
        Step::AddLearner { peer } => format!("copy the data to store {}", peer.store_id),
        Step::AddPeer { peer } => format!("add a replica on store {}", peer.store_id),
        Step::PromoteLearner { peer } => format!("let store {} vote", peer.store_id),
        Step::DemoteVoter { peer } => format!("stop store {} from voting", peer.store_id),
        Step::RemovePeer { peer } => format!("remove the replica from store {}", peer.store_id),
        Step::EnterJoint { promote, demote } => {
            format!("let store {} vote instead of store {}", promote.store_id, demote.store_id)
        }
        Step::LeaveJoint { .. } => "confirm the new voters".to_owned(),
        Step::TransferLeader { .. } | Step::Split { .. } | Step::Merge { .. } => step.to_string(),
    }
}

/// Describes the replicas that a placement rule asks for.
pub(crate) fn rule(rule: &PlacementRule) -> String {
    let selector = &rule.selector;
    let mut text = count(rule.count as usize, selector.role.name());
    if !selector.constraints.is_empty() {
        text += &format!(" on stores with {selector}");
    }

    if let Some(label) = &selector.isolation_level {
        text += &format!(", at most one per {label}");
    } else if rule.count > 1 && !selector.location_labels.is_empty() {
        text += &format!(", spread by {}", selector.location_labels.join(" and "));
    }
    text
}
