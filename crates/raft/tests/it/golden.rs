//! Runs the golden scripts in `tests/golden`. Each script starts with a comment that states the
//! property under test, followed by commands and their expected output.
//!
//! Regenerate the output with `UPDATE_GOLDENFILES=1 cargo test -p raft --test it golden::`, and
//! review every difference.
//!
//! Node 1 times out after `election` ticks (4 by default), node 2 one tick later, and so on. The
//! heartbeat interval is 2 ticks. Pre-vote and CheckQuorum are off by default. Nodes only act when
//! a command drives them. `stabilize` processes Readies and delivers messages until the group is
//! idle.
//!
//! | Command | Effect |
//! |---|---|
//! | `group nodes=3 leader=1 learners=4-5 prevote quorum lease=3 drift=0 election=4 …` | Creates a group. |
//! | `add ID` | Adds an empty node that waits for a snapshot. |
//! | `tick ID… n=1`, `campaign ID`, `propose ID DATA…`, `read ID CONTEXT` | Calls the corresponding `Node` method. |
//! | `transfer ID TARGET`, `transfer-any ID EXCEPT…` | Transfers leadership to one node, or to any node not listed. |
//! | `change ID add-4 learner-5 remove-1 joint\|explicit`, `leave ID` | Proposes a conf change. |
//! | `ready ID`, `persist ID`, `apply ID` | Runs one step of the driver loop. |
//! | `process ID…`, `deliver ID…`, `stabilize ID…` | Processes all Readies, delivers messages, or does both until idle. |
//! | `stall ID`, `unstall ID` | Stalls or resumes fsyncs. |
//! | `pause-apply ID`, `resume-apply ID` | Pauses or resumes applying entries. |
//! | `crash ID`, `start ID` | Crashes or starts a node. |
//! | `crash-torn ID` | Crashes a node with a torn write: pending entries reach the disk, but the hard state does not. |
//! | `compact ID` | Takes a snapshot and compacts the log. |
//! | `block A B`, `partition 1-2 3`, `drop-kind KIND…`, `heal` | Injects or clears network faults. |
//! | `drop`, `duplicate` | Drops or duplicates all in-flight messages. |
//! | `delay n=1`, `release` | Holds back the oldest in-flight messages, or sends them on. |
//! | `unreachable ID PEER`, `snapshot-sent ID PEER ok\|failed` | Reports a transport result to a node. |
//! | `status ID…`, `log ID…`, `progress ID`, `state ID…`, `conf ID…` | Prints node state. |

use std::{error::Error as StdError, fmt::Write as _, path::Path};

use goldenscript::{Argument, Command, Context, Runner};
use raft::{
    ConfChange, ConfChangeKind, ConfChangeSingle, ConfState, Config, ReadMode, SnapshotStatus,
    Storage, Transition,
    testing::{Group, render},
};

#[test]
fn scripts() {
    let mut scripts = Vec::new();
    for directory in
        ["election", "replication", "read", "membership", "transfer", "snapshot", "persistence"]
    {
        let directory = Path::new("tests/golden").join(directory);
        scripts.extend(std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()));
    }
    scripts.sort();
    assert!(scripts.len() >= 60, "expected at least 60 scripts, found {}", scripts.len());

    for script in scripts {
        let text = std::fs::read_to_string(&script).unwrap();
        assert!(
            text.starts_with("# "),
            "{} must start with a comment that states the property under test",
            script.display()
        );
        // Print the script name, so that it precedes any diff in the test output.
        println!("{}", script.display());
        goldenscript::run(&mut Script::default(), &script).unwrap();
    }
}

/// Runs the scripts of a course exercise. A failure prints the diff of the trace, and then the rule
/// that the script's first comment states.
pub(crate) fn check_rules(names: &[&str]) {
    for name in names {
        let path = format!("tests/golden/{name}.txt");
        let text = std::fs::read_to_string(&path).unwrap();
        let rule = Vec::from_iter(text.lines().map_while(|line| line.strip_prefix("# "))).join(" ");
        let run = || goldenscript::run(&mut Script::default(), &path).unwrap();
        assert!(std::panic::catch_unwind(run).is_ok(), "violated rule: {rule}\nscript: {path}");
    }
}

type Fallible<T> = Result<T, Box<dyn StdError>>;

#[derive(Default)]
struct Script {
    group: Group,
    delayed: Vec<raft::Message>,
    make_config: Option<Box<dyn Fn(u64) -> Config>>,
}

impl Drop for Script {
    /// Prints the trace of a command that has panicked, for example on a violated invariant.
    fn drop(&mut self) {
        for event in &self.group.events {
            println!("{}", render::event(event));
        }
    }
}

/// Accessors for the arguments of a script command.
struct Arguments<'a>(&'a Command);

impl<'a> Arguments<'a> {
    fn positional(&self) -> Vec<&'a str> {
        self.0
            .args
            .iter()
            .filter_map(|argument| match argument {
                Argument::Positional(word) => Some(word.as_str()),
                _ => None,
            })
            .collect()
    }

    fn value_of(&self, name: &str) -> Option<&'a str> {
        self.0.args.iter().find_map(|argument| match argument {
            Argument::KeyValue(key, value) if key == name => Some(value.as_str()),
            _ => None,
        })
    }

    fn number(&self, name: &str, default: u64) -> Fallible<u64> {
        self.value_of(name).map_or(Ok(default), |value| Ok(value.parse()?))
    }

    fn ids(&self) -> Fallible<Vec<u64>> {
        self.positional().into_iter().map(|word| Ok(word.parse()?)).collect()
    }

    /// Returns the first positional argument as a node ID, along with the remaining positional
    /// arguments.
    fn id_and_rest(&self) -> Fallible<(u64, Vec<&'a str>)> {
        let positional = self.positional();
        let (first, rest) = positional.split_first().ok_or("missing node id")?;
        Ok((first.parse()?, rest.to_vec()))
    }
}

impl Script {
    fn new_group(&mut self, arguments: &Arguments<'_>) -> Fallible<()> {
        let nodes = arguments.number("nodes", 3)?;
        let positional = arguments.positional();
        for word in &positional {
            if !["prevote", "quorum", "lazy"].contains(word) {
                return Err(format!("unknown group option {word}").into());
            }
        }

        let pre_vote = positional.contains(&"prevote");
        let check_quorum = positional.contains(&"quorum");
        let lazy_commit = positional.contains(&"lazy");
        let read_mode = match arguments.value_of("lease") {
            Some(ticks) => ReadMode::Lease {
                ticks: ticks.parse()?,
                drift_percent: arguments.number("drift", 0)? as u32,
            },
            None => ReadMode::Index,
        };
        let election_ticks = arguments.number("election", 4)? as u32;
        let max_message_bytes = arguments.number("message", 1 << 20)? as usize;
        let max_inflight_messages = arguments.number("window", 256)? as usize;
        let max_inflight_bytes = arguments.number("window_bytes", 1 << 20)? as usize;
        let max_uncommitted_bytes = arguments.number("uncommitted", 1 << 20)? as usize;
        let max_entry_bytes = arguments.number("entry", 1 << 20)? as usize;
        let max_apply_bytes = arguments.number("apply", 1 << 20)? as usize;
        let snapshot_ticks = arguments.number("snapshot_ticks", 0)? as u32;
        let low_priority_id = arguments.number("low_priority", 0)?;

        let make_config = move |id| Config {
            election_ticks,
            heartbeat_ticks: 2,
            pre_vote,
            check_quorum,
            lazy_commit,
            read_mode,
            max_message_bytes,
            max_inflight_messages,
            max_inflight_bytes,
            max_uncommitted_bytes,
            max_entry_bytes,
            max_apply_bytes,
            snapshot_ticks,
            priority: if id == low_priority_id { 2 } else { Config::PRIORITY_MAX },
            ..Config::new(id)
        };

        let mut conf = ConfState::of_voters(1..=nodes);
        if let Some(learners) = arguments.value_of("learners") {
            for id in learners.split('-') {
                conf.learners.push(id.parse()?);
            }
            conf.voters.retain(|id| !conf.learners.contains(id));
        }
        self.group = Group::new(&conf, make_config);
        self.make_config = Some(Box::new(make_config));

        if let Some(leader) = arguments.value_of("leader") {
            let leader = leader.parse()?;
            self.group.node(leader).campaign();
            self.group.stabilize(&[]);
            self.group.events.clear();
        }
        Ok(())
    }

    fn change(positional: &[&str]) -> Fallible<ConfChange> {
        let mut change = ConfChange::default();
        for word in positional {
            let (kind, id) = match word.split_once('-') {
                Some(("add", id)) => (ConfChangeKind::AddVoter, id),
                Some(("learner", id)) => (ConfChangeKind::AddLearner, id),
                Some(("remove", id)) => (ConfChangeKind::Remove, id),
                _ => {
                    change.transition = match *word {
                        "joint" => Transition::JointImplicit,
                        "explicit" => Transition::JointExplicit,
                        other => return Err(format!("unknown conf change argument {other}").into()),
                    };
                    continue;
                }
            };
            change.changes.push(ConfChangeSingle { kind, id: id.parse()? });
        }
        Ok(change)
    }

    /// Runs a command, then prints the events that it caused.
    fn execute(&mut self, command: &Command, out: &mut String) -> Fallible<()> {
        let arguments = Arguments(command);
        let name = command.name.as_str();
        match name {
            "group" => self.new_group(&arguments)?,
            "add" => {
                let make_config =
                    self.make_config.as_ref().ok_or("no group exists; run `group` first")?;
                for id in arguments.positional() {
                    self.group.add(make_config(id.parse()?), ConfState::default());
                }
                self.group.events.clear();
            }
            "tick" | "campaign" | "propose" | "change" | "leave" | "read" | "transfer"
            | "transfer-any" => self.call_node(name, &arguments, out)?,
            "ready" | "persist" | "apply" | "process" | "stall" | "unstall" | "pause-apply"
            | "resume-apply" | "crash" | "crash-torn" | "start" | "compact" => {
                for id in arguments.ids()? {
                    self.drive_machine(name, id, out)?;
                }
            }
            "deliver" | "stabilize" | "block" | "partition" | "heal" | "drop-kind" | "drop"
            | "duplicate" | "delay" | "release" | "unreachable" | "snapshot-sent" => {
                self.drive_network(name, &arguments)?
            }
            "status" | "log" | "progress" | "state" | "conf" => {
                for id in self.ids_or_all(&arguments)? {
                    self.print_node(name, id, out)?;
                }
            }
            other => return Err(format!("unknown command {other}").into()),
        }

        for event in self.group.events.drain(..) {
            writeln!(out, "{}", render::event(&event))?;
        }
        Ok(())
    }

    /// Runs a command that passes an input to a node.
    fn call_node(
        &mut self,
        name: &str,
        arguments: &Arguments<'_>,
        out: &mut String,
    ) -> Fallible<()> {
        let group = &mut self.group;
        match name {
            "tick" => {
                for _ in 0..arguments.number("n", 1)? {
                    for id in arguments.ids()? {
                        group.node(id).tick();
                    }
                }
            }
            "campaign" => {
                for id in arguments.ids()? {
                    group.node(id).campaign();
                }
            }
            "propose" => {
                let (id, data) = arguments.id_and_rest()?;
                let result = match arguments.value_of("bytes") {
                    Some(bytes) => {
                        group.node(id).propose(vec![b'x'; bytes.parse()?].into()).map(|_| ())
                    }
                    None => {
                        let data = data.into_iter().map(|data| data.to_owned().into());
                        group.node(id).propose_batch(data).map(|_| ())
                    }
                };
                if let Err(error) = result {
                    writeln!(out, "n{id} error: {error}")?;
                }
            }
            "change" | "leave" => {
                let (id, positional) = arguments.id_and_rest()?;
                let change = Script::change(&positional)?;
                if let Err(error) = group.node(id).propose_conf_change(change) {
                    writeln!(out, "n{id} error: {error}")?;
                }
            }
            "read" => {
                let (id, contexts) = arguments.id_and_rest()?;
                for context in contexts {
                    if let Err(error) = group.node(id).read_index(context.parse()?) {
                        writeln!(out, "n{id} error: {error}")?;
                    }
                }
            }
            "transfer" => {
                let ids = arguments.ids()?;
                if let Err(error) = group.node(ids[0]).transfer_leader(ids[1]) {
                    writeln!(out, "n{} error: {error}", ids[0])?;
                }
            }
            "transfer-any" => {
                let ids = arguments.ids()?;
                group.node(ids[0]).transfer_leader_to_any(ids[1..].to_vec());
            }
            _ => unreachable!("{name} is not a node command"),
        }
        Ok(())
    }

    /// Runs a step of the driver loop on machine `id`, or injects a fault into that machine.
    fn drive_machine(&mut self, name: &str, id: u64, out: &mut String) -> Fallible<()> {
        let group = &mut self.group;
        match name {
            "ready" => {
                match group.take_ready(id) {
                    Some(ready) => writeln!(out, "n{id} {}", render::ready(&ready).join("\n"))?,
                    None => writeln!(out, "n{id} has no Ready")?,
                }
                group.events.clear();
            }
            "persist" => {
                if !group.persist_one(id) {
                    writeln!(out, "n{id} has no pending write")?;
                }
            }
            "apply" => group.apply(id),
            "process" => {
                group.process(id);
            }
            "compact" => group.snapshot(id),

            "stall" => group.machine(id).is_stalled = true,
            "unstall" => {
                group.machine(id).is_stalled = false;
                while group.persist_one(id) {}
            }
            "pause-apply" => group.machine(id).is_apply_paused = true,
            "resume-apply" => {
                group.machine(id).is_apply_paused = false;
                group.apply(id);
            }
            "crash" => group.crash(id),
            "crash-torn" => group.crash_with_torn_writes(id),
            "start" => group.start(id),
            _ => unreachable!("{name} is not a machine command"),
        }
        Ok(())
    }

    /// Runs a command that delivers messages, injects a network fault or reports a send result.
    fn drive_network(&mut self, name: &str, arguments: &Arguments<'_>) -> Fallible<()> {
        let group = &mut self.group;
        match name {
            "deliver" => {
                group.deliver(&arguments.ids()?);
            }
            "stabilize" => group.stabilize(&arguments.ids()?),

            "block" => {
                let ids = arguments.ids()?;
                group.blocked_links.insert((ids[0], ids[1]));
            }
            "partition" => {
                let parse = |word: &str| word.split('-').map(str::parse).collect();
                let groups: Result<Vec<Vec<u64>>, _> =
                    arguments.positional().into_iter().map(parse).collect();
                group.partition(&groups?);
            }
            "heal" => {
                group.blocked_links.clear();
                group.dropped_kinds.clear();
            }
            "drop-kind" => {
                group.dropped_kinds.extend(arguments.positional().into_iter().map(str::to_owned));
            }
            "drop" => {
                let dropped = std::mem::take(&mut group.network);
                group.events.extend(dropped.into_iter().map(raft::testing::Event::Dropped));
            }
            "duplicate" => {
                let duplicates = group.network.clone();
                group.network.extend(duplicates);
            }
            "delay" => {
                let count: usize = arguments.value_of("n").unwrap_or("1").parse()?;
                self.delayed.extend(group.network.drain(..count));
            }
            "release" => group.network.extend(self.delayed.drain(..)),

            "unreachable" => {
                let ids = arguments.ids()?;
                group.node(ids[0]).report_unreachable(ids[1]);
            }
            "snapshot-sent" => {
                let (id, positional) = arguments.id_and_rest()?;
                let status = match positional[1] {
                    "ok" => SnapshotStatus::Finished,
                    "failed" => SnapshotStatus::Failed,
                    other => return Err(format!("unknown snapshot status {other}").into()),
                };
                group.node(id).report_snapshot(positional[0].parse()?, status);
            }
            _ => unreachable!("{name} is not a network command"),
        }
        Ok(())
    }

    /// Runs a command that prints the state of node `id`.
    fn print_node(&mut self, name: &str, id: u64, out: &mut String) -> Fallible<()> {
        let machine = self.group.machine(id);
        match name {
            "status" => writeln!(out, "{}", render::status(machine))?,
            "log" => {
                // Show only the entries in storage. Entries that have not been returned in a Ready
                // yet are omitted.
                let node = machine.node();
                let first = node.first_index();
                let last = node.last_index().min(node.storage().last_index());
                let entries = if first <= last {
                    node.storage().entries(first, last + 1, usize::MAX)?
                } else {
                    Vec::new()
                };
                writeln!(out, "n{id} {}", render::entries(&entries))?;
            }
            "progress" => {
                for line in render::progress(machine) {
                    writeln!(out, "{line}")?;
                }
            }
            "state" => writeln!(out, "n{id} {}", machine.state.join(" "))?,
            "conf" => writeln!(out, "n{id} {}", render::render_conf(machine.node().conf()))?,
            _ => unreachable!("{name} is not a print command"),
        }
        Ok(())
    }

    /// Returns the node IDs given as arguments, or the IDs of all running nodes if there are no
    /// arguments.
    fn ids_or_all(&self, arguments: &Arguments<'_>) -> Fallible<Vec<u64>> {
        let ids = arguments.ids()?;
        if !ids.is_empty() {
            return Ok(ids);
        }
        let machines = self.group.machines.iter();
        Ok(machines.filter(|(_, machine)| machine.node.is_some()).map(|(&id, _)| id).collect())
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Fallible<String> {
        let mut out = String::new();
        self.execute(command, &mut out)?;
        Ok(out)
    }
}
