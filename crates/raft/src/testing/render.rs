//! Formats events and node state for golden script output.
//!
//! `n1@2` is node 1 in term 2, and `3@2` is the entry with index 3 and term 2. `a → b` is a
//! delivered message, and `a ⇥ b` is a dropped one.

use super::{Event, Machine};
use crate::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, Message, MessageBody,
    ProgressKind, Ready, RejectHint, RoleKind, RoleState, Transition,
};

/// Formats an event as one line.
pub fn event(event: &Event) -> String {
    match event {
        Event::Delivered(message) => render_message(message, '→'),
        Event::Dropped(message) => render_message(message, '⇥'),
        Event::Rejected(id, error) => format!("n{id} error: {error}"),
        Event::Applied(id, entry) => format!("n{id} applies {}", render_entry(entry)),
        Event::Restored(id, meta) => {
            format!("n{id} restores {}@{} {}", meta.index, meta.term, render_conf(&meta.conf))
        }
        Event::Read(id, read) => format!("n{id} serves read {} at {}", read.context, read.index),
        Event::ReadRejected(id, context) => format!("n{id} rejects read {context}"),
        Event::Role(id, term, state) => render_role(*id, *term, *state),
    }
}

/// Formats a machine's role, such as `n1@2 is leader`, `n2@2 is follower of n1` or `n3 is down`.
pub fn role(machine: &Machine) -> String {
    match &machine.node {
        Some(node) => render_role(node.id(), node.term(), node.role()),
        None => format!("n{} is down", machine.config.id),
    }
}

fn render_role(id: u64, term: u64, state: RoleState) -> String {
    let role = match (state.role, state.leader) {
        (RoleKind::Leader, _) => "is leader".to_owned(),
        (RoleKind::PreCandidate, _) => "is pre-candidate".to_owned(),
        (RoleKind::Candidate, _) => "is candidate".to_owned(),
        (RoleKind::Follower, 0) => "is follower (no leader)".to_owned(),
        (RoleKind::Follower, leader) => format!("is follower of n{leader}"),
    };
    format!("n{id}@{term} {role}")
}

/// Formats a node's status as one line.
pub fn status(machine: &Machine) -> String {
    let Some(node) = &machine.node else { return role(machine) };
    let status = node.status();
    let last_term = node.log_term(status.last_index).unwrap_or(0);
    let mut line = format!(
        "{}  vote={} last={}@{last_term} commit={} applied={}",
        role(machine),
        status.vote,
        status.last_index,
        status.committed,
        status.applied
    );

    if status.persisted != status.last_index {
        line += &format!(" durable={}", status.persisted);
    }
    if status.first_index > 1 {
        line += &format!(" first={}", status.first_index);
    }
    if status.transferee != 0 {
        line += &format!(" transfer→n{}", status.transferee);
    }
    if status.has_lease {
        line += " lease";
    }
    line
}

/// Formats a leader's replication progress, one line per follower.
pub fn progress(machine: &Machine) -> Vec<String> {
    let Some(node) = &machine.node else { return Vec::new() };
    let status = node.status();
    let others = status.peers.iter().filter(|peer| peer.id != status.id);
    others
        .map(|peer| {
            let kind = match peer.kind {
                ProgressKind::Probe => "probe",
                ProgressKind::Replicate => "replicate",
                ProgressKind::Snapshot => "snapshot",
            };
            let inactive_suffix = if peer.is_active { "" } else { " inactive" };
            format!(
                "n{} {kind} matched={} next={}{inactive_suffix}",
                peer.id, peer.matched, peer.next
            )
        })
        .collect()
}

/// Formats a Ready, one line per item.
pub fn ready(ready: &Ready) -> Vec<String> {
    let mut lines =
        vec![format!("ready {}{}", ready.number, if ready.must_sync { " sync" } else { "" })];

    if let Some(snapshot) = &ready.snapshot {
        let meta = &snapshot.meta;
        lines.push(format!("  persist snapshot {}@{}", meta.index, meta.term));
    }
    if let Some(HardState { term, vote, commit }) = ready.hard_state {
        lines.push(format!("  persist term={term} vote={vote} commit={commit}"));
    }
    if !ready.entries.is_empty() {
        lines.push(format!("  persist {}", entries(&ready.entries)));
    }

    lines.extend(ready.messages.iter().map(|m| format!("  send {}", render_message(m, '→'))));
    let after_persist = &ready.messages_after_persist;
    lines.extend(
        after_persist.iter().map(|m| format!("  send when durable {}", render_message(m, '→'))),
    );

    if !ready.committed.is_empty() {
        lines.push(format!("  apply {}", entries(&ready.committed)));
    }
    for read in &ready.reads {
        lines.push(format!("  serve read {} at {}", read.context, read.index));
    }
    for context in &ready.reads_rejected {
        lines.push(format!("  reject read {context}"));
    }
    lines
}

/// Formats entries, separated by spaces.
pub fn entries(entries: &[Entry]) -> String {
    entries.iter().map(render_entry).collect::<Vec<_>>().join(" ")
}

/// Formats an entry as `3@2 "data"`, as `3@2` if it is empty, or as `3@2 {+4}` if it is a conf
/// change.
pub fn render_entry(entry: &Entry) -> String {
    let Entry { term, index, kind, data } = entry;
    match kind {
        EntryKind::Normal if data.is_empty() => format!("{index}@{term}"),
        EntryKind::Normal => {
            let text = String::from_utf8_lossy(data);
            match text.len() {
                0..=20 => format!("{index}@{term} \"{text}\""),
                n => format!("{index}@{term} {n} bytes"),
            }
        }
        EntryKind::ConfChange => match ConfChange::decode(data) {
            Ok(change) => format!("{index}@{term} {{{}}}", render_change(&change)),
            Err(_) => format!("{index}@{term} {{corrupt}}"),
        },
    }
}

/// Formats a conf change, for example `+4 ~5 -1` (add voter, add learner, remove) or `leave`.
pub fn render_change(change: &ConfChange) -> String {
    let mut parts: Vec<String> = change
        .changes
        .iter()
        .map(|single| match single.kind {
            ConfChangeKind::AddVoter => format!("+{}", single.id),
            ConfChangeKind::AddLearner => format!("~{}", single.id),
            ConfChangeKind::Remove => format!("-{}", single.id),
        })
        .collect();

    match change.transition {
        _ if parts.is_empty() => parts.push("leave".to_owned()),
        Transition::Auto => {}
        Transition::JointImplicit => parts.push("joint".to_owned()),
        Transition::JointExplicit => parts.push("explicit".to_owned()),
    }
    parts.join(" ")
}

/// Formats a configuration, for example `{1 2 3}`, or `{1 2 4 | 1 2 3, learners 5}` if it is joint.
pub fn render_conf(conf: &ConfState) -> String {
    let list = |ids: &[u64]| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
    let mut text = list(&conf.voters);
    if conf.is_joint() {
        text += &format!(" | {}", list(&conf.voters_outgoing));
    }
    if !conf.learners.is_empty() {
        text += &format!(", learners {}", list(&conf.learners));
    }
    if !conf.learners_next.is_empty() {
        text += &format!(", learners_next {}", list(&conf.learners_next));
    }
    format!("{{{text}}}")
}

/// Formats a message, for example `n1@2 → n2 Append 3@2 [4@2 "x"] commit=3`.
pub fn render_message(message: &Message, arrow: char) -> String {
    let Message { from, to, term, body } = message;
    let details = match body {
        MessageBody::Append { index, log_term, entries: list, commit } => {
            format!("{index}@{log_term} [{}] commit={commit}", entries(list))
        }
        MessageBody::AppendResponse { index, reject: None, .. } => format!("match={index}"),
        MessageBody::AppendResponse { reject: Some(RejectHint::NEEDS_SNAPSHOT), .. } => {
            "needs a snapshot".to_owned()
        }
        MessageBody::AppendResponse { index, reject: Some(hint), .. } => {
            format!("reject={index} hint={}@{}", hint.index, hint.term)
        }
        MessageBody::Vote { last_index, last_term, transfer, .. } => {
            format!("last={last_index}@{last_term}{}", if *transfer { " transfer" } else { "" })
        }
        MessageBody::PreVote { last_index, last_term, .. } => {
            format!("last={last_index}@{last_term}")
        }
        MessageBody::VoteResponse { granted } | MessageBody::PreVoteResponse { granted } => {
            if *granted { "granted" } else { "rejected" }.to_owned()
        }
        MessageBody::Committed { index, term } => format!("{index}@{term}"),
        MessageBody::Heartbeat { commit, round } => format!("round={round} commit={commit}"),
        MessageBody::HeartbeatResponse { round } => format!("round={round}"),
        MessageBody::Snapshot(snapshot) => {
            let meta = &snapshot.meta;
            format!("{}@{} {}", meta.index, meta.term, render_conf(&meta.conf))
        }
        MessageBody::TimeoutNow => String::new(),
        MessageBody::TransferLeader { target } => format!("target=n{target}"),
        MessageBody::ReadIndex { id } | MessageBody::Barrier { id } => {
            format!("id={}", id & 0xffff_ffff)
        }
        MessageBody::ReadIndexResponse { id, index } => match index {
            Some(index) => format!("id={} index={index}", id & 0xffff_ffff),
            None => format!("id={} rejected", id & 0xffff_ffff),
        },
    };

    format!("n{from}@{term} {arrow} n{to} {} {details}", body.name()).trim_end().to_owned()
}
