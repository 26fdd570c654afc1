//! Interoperability tests in which nodes of the `raft` crate ("ours") and of raft-rs 0.7 ("theirs")
//! form one group and must agree.
//!
//! Each implementation leads, follows and votes for the other. This exposes behaviour that only one
//! implementation has, and messages that the two interpret differently. Time is virtual, and each
//! run is determined by its seed. Set `RAFT_MIXED_SEED` to replay one seed and print its trace. Set
//! `RAFT_MIXED_SEEDS` to change the number of seeds; the default takes a few seconds.
//!
//! The world, the clients and the admin are in `mixed/`. A raft-rs driver has three duties that a
//! driver of our core does not have. It must report the status of every snapshot, apply a snapshot
//! before doing anything else, and make a leader step down when that leader is no longer a voter.
//! Each duty is explained in a comment where the driver performs it.
//!
//! # Message translation
//!
//! `from`, `to` and `term` are copied unless noted otherwise. Read index requests in raft-rs have
//! no term, so they get the sender's term. Both implementations require a group to start from a
//! snapshot at an index above 0.
//!
//! | ours | raft-rs | notes |
//! |---|---|---|
//! | `Append` | `MsgAppend` | Equivalent. |
//! | `AppendResponse`, accepted | `MsgAppendResponse` | Equivalent. For a leader with a stale term, raft-rs accepts index 0 while ours rejects it; both only convey the newer term. Without pre-vote and check-quorum raft-rs sends nothing, so the test synthesises the response. |
//! | `AppendResponse`, rejected: `index`, hint's `index` and `term` | `reject`: `index`, `reject_hint`, `log_term` | Equivalent. Both find the last index whose term is not above the requested one. |
//! | the hint `NEEDS_SNAPSHOT` | a hint at index 0 | Index 0 is always compacted, so the raft-rs leader sends a snapshot. |
//! | - | `request_snapshot` | A raft-rs driver can request a snapshot explicitly. These tests never do. |
//! | `Vote`, `transfer` | `MsgRequestVote`, `context` | Equivalent. raft-rs takes the commit index only from requests that it rejects, and ours from all requests. `priority` is 0. |
//! | `PreVote` | `MsgRequestPreVote` | Equivalent. Both use the sender's term plus one. |
//! | `VoteResponse`, `PreVoteResponse` | `MsgRequestVoteResponse`, `MsgRequestPreVoteResponse` | Equivalent. A grant carries the requested term, and a rejection the voter's own. Ours tells a stale candidate about the newer term. raft-rs does not, so the test synthesises the response. |
//! | `Committed`, after a rejection | `commit` and `commit_term` of the rejection | One raft-rs message maps to two of ours. Ours sends the last committed entry that the candidate may have, and raft-rs sends its last committed entry. |
//! | `Heartbeat`, `round` | `MsgHeartbeat`, `context` | Our round is encoded as bytes, and a raft-rs context is mapped to a number (0 if empty). Each is echoed back unchanged. |
//! | `HeartbeatResponse`, `round` | `MsgHeartbeatResponse`, `context` | As above. The `commit` field of raft-rs is dropped, because ours takes it from append responses. |
//! | `Snapshot` | `MsgSnapshot` | Equivalent. Members are sorted, because raft-rs stores them in hash sets. |
//! | `TimeoutNow` | `MsgTimeoutNow` | Equivalent. |
//! | `TransferLeader`, `target` | `MsgTransferLeader`, `from` | raft-rs puts the transferee in the sender field. |
//! | `ReadIndex`, `id` | `MsgReadIndex`, the entry's data | Our requester's node ID and read ID are encoded as bytes, and a raft-rs context is mapped to a number. raft-rs followers forward these requests. |
//! | `ReadIndexResponse` | `MsgReadIndexResp` | As above. raft-rs cannot reject a read, so a rejection is dropped. |
//! | an entry of kind `ConfChange` | `EntryConfChangeV2`, `EntryConfChange` | The same change in two encodings. An empty change leaves a joint configuration, but in raft-rs only with the `Auto` transition. |
//! | `Node::report_unreachable`, `Node::report_snapshot` | `MsgUnreachable`, `MsgSnapStatus` | Local messages from a driver to its own node, which are never sent. |
//! | - | `MsgPropose` | Never sent, because proposals are made on the leader. |
//!
//! Leases are not tested, because a lease is only safe if all members give the same guarantee.

mod checker;
mod disk;
mod machine;
mod network;
mod node;
mod plan;
mod translate;
mod values;
mod workload;
mod world;

use checker::Coverage;
use plan::{Act, ROUND, Scenario, TICK};
use world::{Trace, World};

/// The duration of the fault injection phase, in ticks.
const FAULT_TICKS: u64 = 300;

/// Events that every scenario must cover.
const COMMON_EVENTS: &[&str] = &[
    "Ours leads",
    "Theirs leads",
    "Ours commits",
    "Theirs commits",
    "Ours votes for Theirs",
    "Theirs votes for Ours",
];

/// A guard that prints the replay command if a seed panics.
struct ReplayHint {
    name: &'static str,
    seed: u64,
}

impl Drop for ReplayHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let ReplayHint { name, seed } = self;
            eprintln!(
                "failed: RAFT_MIXED_SEED={seed} cargo test \
                 --manifest-path dev/raft-interop/Cargo.toml mixed::{name}"
            );
        }
    }
}

/// Parses a numeric environment variable, if it is set.
fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable)
        .ok()
        .map(|text| text.parse().expect("environment variable should be a number"))
}

/// Runs a scenario with many seeds and asserts that all of its required events occurred.
fn run(scenario: Scenario) {
    let name = scenario.name;
    if let Some(seed) = env_number("RAFT_MIXED_SEED") {
        let _hint = ReplayHint { name, seed };
        let outcome = World::new(scenario, seed, Trace::Print).run(FAULT_TICKS);
        println!("{outcome:#?}");
        return;
    }

    let seeds = env_number("RAFT_MIXED_SEEDS").unwrap_or(scenario.rounds * ROUND);
    let mut coverage = Coverage::default();
    let mut recovery_ticks = 0;
    for seed in 0..seeds {
        let _hint = ReplayHint { name, seed };
        let outcome = World::new(scenario, seed, Trace::Off).run(FAULT_TICKS);
        coverage.add(&outcome.coverage);
        recovery_ticks = recovery_ticks.max(outcome.recovery_ticks);
    }

    println!("{name}: {seeds} seeds, converged within {recovery_ticks} ticks, {:#?}", coverage.0);
    for event in COMMON_EVENTS.iter().chain(scenario.required_events) {
        assert!(
            coverage.count(event) > 0,
            "required event never occurred in {seeds} seeds: {event}"
        );
    }
}

#[test]
fn elections_interoperate() {
    run(Scenario {
        name: "elections_interoperate",
        stream: "they_elect_each_other",
        acts: &[(Act::Propose, 20), (Act::Crash, 2), (Act::Partition, 2), (Act::Heal, 3)],
        loss_max: 0.3,
        has_short_logs: false,
        required_events: &["Ours replaces entries of Theirs", "Theirs replaces entries of Ours"],
        ..EVERYTHING
    });
}

#[test]
fn replication_survives_an_unreliable_network() {
    run(Scenario {
        name: "replication_survives_an_unreliable_network",
        stream: "they_replicate_over_a_network_that_loses_doubles_and_reorders",
        rounds: 1,
        acts: &[(Act::Propose, 20), (Act::Transfer, 1)],
        pause_max: 5 * TICK,
        loss_max: 0.3,
        has_short_logs: false,
        required_events: &[],
    });
}

#[test]
fn snapshots_interoperate() {
    run(Scenario {
        name: "snapshots_interoperate",
        stream: "they_give_each_other_snapshots",
        acts: &[
            (Act::Propose, 30),
            (Act::Crash, 2),
            (Act::Partition, 2),
            (Act::Heal, 2),
            (Act::Transfer, 1),
            (Act::LateSnapshot, 1),
        ],
        loss_max: 0.1,
        required_events: &[
            "Ours sends a snapshot to Ours",
            "Ours sends a snapshot to Theirs",
            "Theirs sends a snapshot to Ours",
            "Theirs sends a snapshot to Theirs",
        ],
        ..EVERYTHING
    });
}

#[test]
fn leader_transfers_interoperate() {
    run(Scenario {
        name: "leader_transfers_interoperate",
        stream: "they_hand_the_leadership_to_each_other",
        acts: &[(Act::Propose, 10), (Act::Transfer, 4), (Act::Crash, 1)],
        has_short_logs: false,
        required_events: &[
            "Ours transfers leadership to Theirs",
            "Theirs transfers leadership to Ours",
        ],
        ..EVERYTHING
    });
}

#[test]
fn simple_conf_changes_interoperate() {
    run(Scenario {
        name: "simple_conf_changes_interoperate",
        stream: "they_change_the_members_one_at_a_time",
        acts: &[
            (Act::Propose, 10),
            (Act::SimpleConfChange, 10),
            (Act::Transfer, 1),
            (Act::Crash, 1),
            (Act::Partition, 1),
            (Act::Heal, 1),
        ],
        loss_max: 0.1,
        required_events: &[
            "Ours commits a conf change",
            "Theirs commits a conf change",
            "Ours proposes a simple change, AddLearner",
            "Ours proposes a simple change, AddVoter",
            "Ours proposes a simple change, Remove",
            "Theirs proposes a simple change, AddLearner",
            "Theirs proposes a simple change, AddVoter",
            "Theirs proposes a simple change, Remove",
            "Ours loses its vote while it leads",
            "Theirs loses its vote while it leads",
        ],
        ..EVERYTHING
    });
}

#[test]
fn joint_conf_changes_interoperate() {
    run(Scenario {
        name: "joint_conf_changes_interoperate",
        stream: "they_change_the_members_through_joint_states",
        acts: &[
            (Act::Propose, 10),
            (Act::JointConfChange, 10),
            (Act::Transfer, 1),
            (Act::Crash, 1),
            (Act::Partition, 1),
            (Act::Heal, 1),
        ],
        loss_max: 0.1,
        required_events: &[
            "Ours commits a conf change",
            "Theirs commits a conf change",
            "Ours is in a joint state",
            "Theirs is in a joint state",
            "Ours proposes a joint change, JointImplicit",
            "Ours proposes a joint change, JointExplicit",
            "Theirs proposes a joint change, JointImplicit",
            "Theirs proposes a joint change, JointExplicit",
            "Ours proposes to leave",
            "Theirs proposes to leave",
            "Ours leaves a joint state by itself",
            "Theirs leaves a joint state by itself",
        ],
        ..EVERYTHING
    });
}

#[test]
fn read_index_interoperates() {
    run(Scenario {
        name: "read_index_interoperates",
        stream: "they_answer_each_others_reads",
        acts: &[
            (Act::Propose, 10),
            (Act::Read, 12),
            (Act::Transfer, 1),
            (Act::Crash, 1),
            (Act::Partition, 1),
            (Act::Heal, 1),
        ],
        loss_max: 0.1,
        has_short_logs: false,
        required_events: &[
            "Ours serves a read for Ours, itself",
            "Theirs serves a read for Theirs, itself",
            "Ours serves a read for Theirs, a follower",
            "Theirs serves a read for Ours, a follower",
        ],
        ..EVERYTHING
    });
}

const EVERYTHING: Scenario = Scenario {
    name: "replicas_agree_under_all_faults",
    stream: "they_agree_when_everything_happens",
    rounds: 2,
    acts: &[
        (Act::Propose, 24),
        (Act::Read, 8),
        (Act::Transfer, 2),
        (Act::SimpleConfChange, 4),
        (Act::JointConfChange, 4),
        (Act::Crash, 2),
        (Act::Partition, 1),
        (Act::Heal, 1),
        (Act::LateSnapshot, 1),
    ],
    pause_max: TICK,
    loss_max: 0.2,
    has_short_logs: true,
    required_events: &[
        "Ours sends a snapshot to Theirs",
        "Theirs sends a snapshot to Ours",
        "Ours commits a conf change",
        "Theirs commits a conf change",
    ],
};

#[test]
fn replicas_agree_under_all_faults() {
    run(EVERYTHING);
}

#[test]
fn same_seed_gives_same_outcome() {
    for seed in 0..4 {
        let run = || World::new(EVERYTHING, seed, Trace::Hash).run(FAULT_TICKS);
        assert_eq!(run(), run(), "seed {seed}");
    }
}
