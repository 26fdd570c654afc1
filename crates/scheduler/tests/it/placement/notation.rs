//! Parses and formats the scripts' notation for peers, changes and operator steps.

use std::error::Error;

use scheduler::{
    Change, DispatchedStep, Instruction, OperatorInfo, PeerChange, PeerChangeKind, RegionInfo,
    Status,
};
use types::{Bytes, Peer, PeerId, PeerRole, StoreId, key};

type Fallible<T> = Result<T, Box<dyn Error>>;

/// Parses a peer list such as `1* 2 3l` into the peers and the leader. A peer's ID is ten times the
/// region ID plus the store ID.
pub(crate) fn parse_peers(region: u64, text: &str) -> Fallible<(Vec<Peer>, Option<Peer>)> {
    let mut peers = Vec::new();
    let mut leader = None;
    for word in text.split_whitespace() {
        let store = word.trim_end_matches(|c: char| !c.is_ascii_digit());
        let store_id = StoreId(store.parse()?);
        let mut peer =
            Peer { id: PeerId(10 * region + store_id.0), store_id, role: PeerRole::Voter };
        for mark in word[store.len()..].chars() {
            match mark {
                '*' => leader = Some(store_id),
                'l' => peer.role = PeerRole::Learner,
                'i' => peer.role = PeerRole::IncomingVoter,
                'd' => peer.role = PeerRole::DemotingVoter,
                other => return Err(format!("unknown peer suffix: {other}").into()),
            }
        }
        peers.push(peer);
    }

    let leader = peers.iter().find(|peer| Some(peer.store_id) == leader).copied();
    Ok((peers, leader))
}

/// Parses the arguments of the `admin` command into a change.
pub(crate) fn parse_change(
    [add, remove, promote, to, transfer, split]: [&Option<String>; 6],
) -> Fallible<Change> {
    let store = |text: &str| -> Fallible<StoreId> { Ok(StoreId(text.parse()?)) };
    Ok(if let Some(text) = add {
        Change::Add { store: store(text)? }
    } else if let Some(text) = remove {
        Change::Remove { store: store(text)? }
    } else if let Some(text) = promote {
        Change::Promote { store: store(text)? }
    } else if let Some(text) = to {
        let (from, to) = text.split_once('-').ok_or("invalid move: expected FROM-TO")?;
        Change::Replace { from: store(from)?, to: store(to)? }
    } else if let Some(text) = transfer {
        Change::TransferLeader { to: store(text)? }
    } else if let Some(text) = split {
        let keys = text.split_whitespace().map(|key| Bytes::from(key.to_owned()));
        Change::Split { keys: keys.collect() }
    } else {
        return Err("no change given to the admin command".into());
    })
}

pub(crate) fn format_change(change: &Change) -> String {
    match change {
        Change::Add { store } => format!("add a peer on store {store}"),
        Change::Promote { store } => format!("promote the learner on store {store}"),
        Change::Remove { store } => format!("remove the peer on store {store}"),
        Change::Replace { from, to } => format!("move the peer on store {from} to store {to}"),
        Change::TransferLeader { to } => format!("transfer leader to store {to}"),
        Change::AddLearner { .. } | Change::Demote { .. } => format!("{change:?}"),
        Change::LeaveJoint => "leave the joint state".to_owned(),
        Change::Split { keys } => format!("split at {} keys", keys.len()),
        Change::Relocate { stores, .. } => format!("move to stores {stores:?}"),
        Change::Merge { target } => format!("merge with region {target}"),
    }
}

/// Formats an operator, for example
/// `make-up-replica [region,replica]: add learner new@4; promote learner new@4`.
pub(crate) fn format_operator(operator: Option<&OperatorInfo>) -> String {
    let Some(operator) = operator else { return "none".to_owned() };
    let steps: Vec<String> = operator.steps.iter().map(ToString::to_string).collect();
    let steps = steps.join("; ").replace(" 0@", " new@");
    format!("{} [{}]: {steps}", operator.desc, operator.kinds.join(","))
}

/// Formats an operator together with its status and progress.
pub(crate) fn format_operator_status(info: &OperatorInfo) -> String {
    let status = match info.status {
        Status::Running => {
            format!("running, {} of {} steps done", info.finished_steps, info.steps.len())
        }
        Status::Success => "success".to_owned(),
        Status::Timeout => "timeout".to_owned(),
        Status::Canceled(reason) => format!("canceled: {reason}"),
        Status::Replaced => "replaced".to_owned(),
    };
    let steps: Vec<String> = info.steps.iter().map(ToString::to_string).collect();
    format!("{} [{}] {status}: {}", info.desc, info.kinds.join(","), steps.join("; "))
}

pub(crate) fn format_step(step: &DispatchedStep) -> String {
    let DispatchedStep { region, epoch, leader, instruction } = step;
    let action = match instruction {
        Instruction::ChangePeer(change) => format_peer_change(change),
        Instruction::ChangePeers(changes) if changes.is_empty() => "leave joint state".to_owned(),
        Instruction::ChangePeers(changes) => {
            let changes: Vec<String> = changes.iter().map(format_peer_change).collect();
            format!("enter joint state: {}", changes.join(", "))
        }
        Instruction::TransferLeader { to } => {
            format!("transfer leader to {}@{}", to.id, to.store_id)
        }
        Instruction::Split { keys } => {
            let keys: Vec<String> = keys.iter().map(|bytes| key::display(bytes)).collect();
            format!("split at [{}]", keys.join(", "))
        }
        Instruction::Merge { source } => format!("merge region {} {}", source.id, source.epoch),
    };
    format!("→ {}@{} region {region} {epoch}: {action}", leader.id, leader.store_id)
}

fn format_peer_change(change: &PeerChange) -> String {
    let kind = match change.kind {
        PeerChangeKind::Voter => "voter",
        PeerChangeKind::Learner => "learner",
        PeerChangeKind::Remove => "remove",
    };
    format!("{kind} {}@{}", change.peer.id, change.peer.store_id)
}

/// Formats a region, for example `region 1 [a, m) 2/1: 11@1* 12@2 1000@4l(pending)`.
pub(crate) fn format_region(info: &RegionInfo) -> String {
    let bound = |bytes: &[u8], open: &str| {
        if bytes.is_empty() { open.to_owned() } else { key::display(bytes) }
    };
    let peer = |peer: &Peer| {
        let role = match peer.role {
            PeerRole::Voter => "",
            PeerRole::Learner => "l",
            PeerRole::IncomingVoter => "i",
            PeerRole::DemotingVoter => "d",
        };
        let is_leader = info.leader.is_some_and(|leader| leader.id == peer.id);
        let lags = info.pending_peers.iter().any(|pending| pending.id == peer.id);
        let star = if is_leader { "*" } else { "" };
        let lags = if lags { "(pending)" } else { "" };
        format!("{}@{}{role}{star}{lags}", peer.id, peer.store_id)
    };

    let region = &info.region;
    let peers: Vec<String> = region.peers.iter().map(peer).collect();
    let start = bound(&region.range.start, "-∞");
    let end = bound(&region.range.end, "+∞");
    format!("region {} [{start}, {end}) {}: {}", region.id, region.epoch, peers.join(" "))
}
