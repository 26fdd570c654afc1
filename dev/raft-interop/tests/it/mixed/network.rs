//! The simulated network. It translates messages between the implementations, and drops,
//! duplicates, delays and reorders them.

use raft::MessageBody;
use raft_rs::eraftpb::MessageType;

use super::{
    node::{AnyMessage, Kind},
    plan::TICK,
    translate::stale_term_response,
    world::{Event, World},
};

/// A message in flight.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    pub(crate) from: u64,
    pub(crate) to: u64,
    payload: AnyMessage,
}

/// The message delay once faults have ended. The delay is constant, so that messages arrive in
/// order.
const HEALTHY_DELAY: u64 = TICK / 20;

impl World {
    /// Sends a node's messages, translating those that are addressed to the other implementation.
    pub(crate) fn send(&mut self, id: u64, messages: Vec<AnyMessage>) {
        let term = self.view(id).map_or(0, |view| view.term);
        let mut for_theirs = Vec::new();
        let mut envelopes = Vec::new();
        for payload in messages {
            match payload {
                AnyMessage::Ours(message) if self.machines[&message.to].kind == Kind::Theirs => {
                    for_theirs.push(message);
                }
                AnyMessage::Theirs(message) if self.machines[&message.to].kind == Kind::Ours => {
                    let ours = self.translator.for_ours(id, term, &message);
                    envelopes.extend(ours.into_iter().map(AnyMessage::Ours));
                }
                payload => envelopes.push(payload),
            }
        }
        envelopes
            .extend(self.translator.for_theirs(for_theirs).into_iter().map(AnyMessage::Theirs));

        for payload in envelopes {
            let to = match &payload {
                AnyMessage::Ours(message) => message.to,
                AnyMessage::Theirs(message) => message.to,
            };
            self.post(Envelope { from: id, to, payload });
        }
    }

    fn post(&mut self, envelope: Envelope) {
        if self.faults_ended {
            return self.after(HEALTHY_DELAY, Event::Deliver(envelope));
        }
        if self.chance(self.plan.loss) {
            return self.lose(&envelope);
        }
        if self.chance(self.plan.duplicates) {
            let delay = 1 + self.up_to(2 * self.plan.delay_max);
            self.after(delay, Event::Deliver(envelope.clone()));
        }
        let delay = 1 + self.up_to(self.plan.delay_max);
        self.after(delay, Event::Deliver(envelope));
    }

    /// Drops a message and sometimes notifies the sender. A raft-rs sender must always be notified
    /// of a lost snapshot, or it would wait forever. Our core retries by itself.
    fn lose(&mut self, envelope: &Envelope) {
        let &Envelope { from, to, .. } = envelope;
        let kind = self.machines[&from].kind;
        if envelope.is_snapshot() {
            if kind == Kind::Theirs || self.chance(0.5) {
                self.after(TICK, Event::SnapshotSent(from, to, false));
            }
        } else if self.chance(0.2) {
            self.after(TICK / 2, Event::Unreachable(from, to));
        }
    }

    pub(crate) fn deliver(&mut self, envelope: Envelope) {
        let (from, to) = (envelope.from, envelope.to);
        if self.blocked_links.contains(&(from, to)) || self.machines[&to].node.is_none() {
            return self.lose(&envelope);
        }

        let from_kind = self.machines[&from].kind;
        if envelope.is_snapshot() {
            if from_kind == Kind::Theirs || self.chance(0.75) {
                self.after(TICK / 2, Event::SnapshotSent(from, to, true));
            }
            self.machine(to).snapshot_from = Some(from_kind);
        }

        let term = self.view(to).map_or(0, |view| view.term);
        let responds_to_leaders = self.plan.settings.pre_vote || self.plan.settings.check_quorum;
        if let AnyMessage::Theirs(message) = &envelope.payload
            && let Some(response) = stale_term_response(message, term, responds_to_leaders)
        {
            self.send(to, vec![AnyMessage::Theirs(response)]);
        }

        let transfer_term = envelope.timeout_now_term();
        let machine = self.machine(to);
        if let Some(term) = transfer_term {
            machine.transfer_from = Some((from_kind, term));
        }
        let node = machine.node.as_mut().expect("recipient should be running");
        node.step(envelope.payload);
    }
}

impl Envelope {
    fn is_snapshot(&self) -> bool {
        match &self.payload {
            AnyMessage::Ours(message) => matches!(message.body, MessageBody::Snapshot(_)),
            AnyMessage::Theirs(message) => message.msg_type == MessageType::MsgSnapshot,
        }
    }

    /// Returns the term of the message if it is a `TimeoutNow`.
    fn timeout_now_term(&self) -> Option<u64> {
        match &self.payload {
            AnyMessage::Ours(message) => {
                matches!(message.body, MessageBody::TimeoutNow).then_some(message.term)
            }
            AnyMessage::Theirs(message) => {
                (message.msg_type == MessageType::MsgTimeoutNow).then_some(message.term)
            }
        }
    }
}
