//! Golden script tests for replicated schedulers, covering leadership, membership changes and when
//! responses are released.
//!
//! Each file under `tests/golden/group` tests one property, which is stated on the file's first
//! line. To regenerate the expected output, run
//! `UPDATE_GOLDENFILES=1 cargo test -p scheduler-group --test it group::`. Commit only differences
//! that you can explain.
//!
//! Members are numbered from 1. After each command, the runner delivers messages and performs disk
//! writes until the group is idle. A script can block messages with `partition` and disk writes
//! with `stall_disk`. A delayed response is printed under the command that releases it.

mod machine;

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fmt::Write as _,
    fs,
    time::Duration,
};

use goldenscript::{Context, Runner};
use runtime::Rng;
use scheduler::{LogPosition, Member, Now, Response, Scheduler};
use scheduler_group::Replicated;
use types::{TimeStamp, limits};

use machine::{Machine, START_MS};

/// The commands available in the scripts.
#[derive(goldenscript::Command)]
enum Command {
    /// Resets to a new group with the given number of members. Example: group 3
    Group(usize),
    /// Advances time by the given milliseconds, ticking every member other than `except`. Example:
    /// advance 1000 except=1
    Advance {
        ms: u64,
        #[arg(key)]
        except: Option<usize>,
    },
    /// Shifts a member's wall clock forwards or backwards by the given milliseconds. Example: clock
    /// 2 3600000
    Clock { member: usize, ms: i64 },
    /// Partitions a member from all others. Example: partition 1
    Partition(usize),
    /// Heals all network partitions.
    Heal,
    /// Reports a broken connection from `member` to `other`. Example: disconnect 1 2
    Disconnect { member: usize, other: usize },
    /// Delays all further messages by the given milliseconds. Example: delay 400
    Delay(u64),
    /// Stalls a member's disk. Example: stall_disk 2
    StallDisk(usize),
    /// Resumes a member's stalled disk.
    ResumeDisk(usize),
    /// Crashes a member. Example: kill 1
    Kill(usize),
    /// Restarts a crashed member.
    Start(usize),
    /// Requests a timestamp from a member. Example: tso 1
    Tso(usize),
    /// Requests an ID from a member. Example: id 1
    Id(usize),
    /// Asks a member to write a word to the replicated settings. Example: write 1 hello
    Write { member: usize, word: String },
    /// Asks a member to read the word that `write` wrote. Example: read 1
    Read(usize),
    /// Prints the word in a member's own state, as diagnostics would see it. Example: inspect 1
    Inspect(usize),
    /// Asks a member to add a new machine to the group. Example: add 1
    Add(usize),
    /// Wipes the disk of `machine`, and asks `member` to add that machine to the group again.
    /// Example: rejoin 1 3
    Rejoin { member: usize, machine: usize },
    /// Asks `member` to remove `other` from the group. Example: remove 1 2
    Remove { member: usize, other: usize },
    /// Asks `member` to transfer leadership to `to`. Example: transfer 1 2
    Transfer { member: usize, to: usize },
    /// Asks `member` to set the leader priority of `other`. Example: priority 1 2 5
    Priority { member: usize, other: usize, priority: i32 },
    /// Advances time by the given seconds, while the members probe each other. One member may report
    /// a `sick` disk, or be `far` from the others. Example: probe 30 sick=2
    Probe {
        seconds: u64,
        #[arg(key)]
        sick: Option<usize>,
        #[arg(key)]
        far: Option<usize>,
    },
    /// Prints the members and voters as seen by one member. Example: members 1
    Members(usize),
}

struct World {
    rng: Rng,
    time: Duration,
    machines: Vec<Machine>,
    /// The ID of the current or most recent member on each machine.
    ids: Vec<u64>,
    partitioned: BTreeSet<usize>,
    stalled_disks: BTreeSet<usize>,
    delay: Duration,
    /// The messages in flight, each with its arrival time.
    network: Vec<(Duration, raft::Message)>,
    /// Responses that are waiting for a commit, each with its machine index and log position.
    waiting: Vec<(usize, LogPosition, String)>,
    printed_roles: BTreeMap<usize, String>,
    out: String,
}

impl World {
    fn new(members: usize) -> World {
        let mut world = World {
            rng: Rng::new(1),
            time: Duration::from_secs(1),
            machines: Vec::new(),
            ids: Vec::new(),
            partitioned: BTreeSet::new(),
            stalled_disks: BTreeSet::new(),
            delay: Duration::ZERO,
            network: Vec::new(),
            waiting: Vec::new(),
            printed_roles: BTreeMap::new(),
            out: String::new(),
        };

        let mut first = Machine::new(0);
        first.create_cluster(Member { id: 1, name: "first".into(), address: "host-1:2379".into() });
        first.start(world.time, &mut world.rng);
        world.machines.push(first);
        world.ids.push(1);
        world.run_until_idle();

        while world.machines.len() < members {
            world.add(0);
        }
        world.advance_time(500, None);

        world.out.clear();
        world.printed_roles.clear();
        world.print_roles();
        world
    }

    fn core(&mut self, machine: usize) -> Option<&mut Replicated> {
        self.machines[machine].process.as_mut().map(|process| &mut process.core)
    }

    /// Adds a new machine to the group by sending the request to machine `via`.
    fn add(&mut self, via: usize) {
        self.add_machine(via, self.machines.len() + 1);
    }

    /// Joins machine `number` to the group with an empty disk, retrying while the request returns
    /// `Busy`.
    fn add_machine(&mut self, via: usize, number: usize) {
        let address = format!("host-{number}:2379");
        for _ in 0..10 {
            let now = self.machines[via].now(self.time);
            let Some(core) = self.core(via) else { return };
            match core.add_member(now, "", &address) {
                Ok(Response { value: member, .. }) => {
                    let id = member.id;
                    let mut machine = Machine::new(number as u64);
                    machine.join(member);
                    machine.start(self.time, &mut self.rng);

                    if self.machines.len() < number {
                        self.ids.push(id);
                        self.machines.push(machine);
                    } else {
                        self.ids[number - 1] = id;
                        self.machines[number - 1] = machine;
                    }
                    writeln!(self.out, "added as member {number}").unwrap();
                    return self.run_until_idle();
                }
                Err(scheduler::Error::Busy { .. }) => self.advance_time(100, None),
                Err(error) => return writeln!(self.out, "rejected: {error}").unwrap(),
            }
        }
    }

    fn advance_time(&mut self, ms: u64, except: Option<usize>) {
        let step = limits::TSO_UPDATE_INTERVAL;
        for _ in 0..ms / step.as_millis() as u64 {
            self.time += step;
            for machine in (0..self.machines.len()).filter(|&machine| Some(machine + 1) != except) {
                let now = self.machines[machine].now(self.time);
                if let Some(core) = self.core(machine) {
                    core.tick(now).unwrap();
                }
            }
            self.run_until_idle();
        }
    }

    /// Makes three members probe each other once a second. `link_ms` gives each round trip.
    fn probe(&mut self, seconds: u64, sick: Option<usize>, link_ms: impl Fn([usize; 2]) -> u64) {
        for _ in 0..seconds {
            for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
                let round_trip = Duration::from_millis(link_ms([from + 1, to + 1]));
                let now = self.machines[to].now(self.time);
                let latency = self.core(to).unwrap().network_latency(now);
                let now = self.machines[from].now(self.time);
                let id = self.ids[to];
                let core = self.core(from).unwrap();
                core.report_round_trip(now, id, round_trip, latency);
                core.report_disk_health(now, id, sick != Some(to + 1));
            }
            self.advance_time(1000, None);
        }
    }

    /// Delivers messages and performs disk writes until the group is idle.
    fn run_until_idle(&mut self) {
        loop {
            let mut messages = Vec::new();
            let mut has_written = false;
            for machine in 0..self.machines.len() {
                has_written |= self.write(machine);
                if let Some(core) = self.core(machine) {
                    messages.extend(core.take_messages());
                }
            }
            let arrival = self.time + self.delay;
            self.network.extend(messages.into_iter().map(|message| (arrival, message)));
            let due: Vec<_> = self.network.extract_if(.., |(at, _)| *at <= self.time).collect();
            if due.is_empty() && !has_written {
                break;
            }

            for (_, message) in due {
                let index_of = |id| self.ids.iter().position(|&member| member == id);
                let from = index_of(message.from);
                let to = index_of(message.to);
                let (Some(from), Some(to)) = (from, to) else { continue };
                let now = self.machines[to].now(self.time);
                let is_partitioned =
                    self.partitioned.contains(&from) || self.partitioned.contains(&to);
                if !is_partitioned {
                    self.step_core(to, |core| core.step(message, now));
                }
            }
        }

        self.release_responses();
        self.print_roles();
    }

    fn step_core(
        &mut self,
        machine: usize,
        step: impl FnOnce(&mut Replicated) -> scheduler::Result<()>,
    ) {
        let Some(core) = self.core(machine) else { return };
        if let Err(error) = step(core) {
            writeln!(self.out, "{} stops: {error}", machine + 1).unwrap();
            self.machines[machine].process = None;
        }
    }

    /// Performs a machine's next disk write or reload. Returns whether there was anything to do.
    fn write(&mut self, machine: usize) -> bool {
        let now = self.machines[machine].now(self.time);
        let is_disk_stalled = self.stalled_disks.contains(&machine);
        let Some(process) = &mut self.machines[machine].process else { return false };

        if process.task.is_none() && process.core.needs_reload() {
            self.waiting.retain(|(via, ..)| *via != machine);
            writeln!(self.out, "{} was deposed, and reloads from disk", machine + 1).unwrap();
            let process = self.machines[machine].process.take().unwrap();
            self.machines[machine].process = Some(process.reload(now));
            return true;
        }

        if process.task.is_none() {
            process.task = process.core.next_task(now).unwrap();
        }
        let Some(task) = process.task.take_if(|_| !is_disk_stalled) else { return false };
        let result = task.perform(&mut process.storage).unwrap();
        if process.storage.needs_snapshot() {
            process.core.request_compaction();
        }

        if !process.core.needs_reload() {
            self.step_core(machine, |core| core.task_done(result, now));
        }
        true
    }

    /// Prints the waiting responses whose records have committed.
    fn release_responses(&mut self) {
        let committed: Vec<Option<LogPosition>> = (0..self.machines.len())
            .map(|machine| self.core(machine).map(|core| core.committed()))
            .collect();
        let waiting = std::mem::take(&mut self.waiting);
        let is_ready = |(via, after, _): &(usize, LogPosition, String)| {
            committed[*via].is_some_and(|committed| *after <= committed)
        };
        let (ready, still_waiting) = waiting.into_iter().partition(is_ready);
        self.waiting = still_waiting;
        for (via, _, response) in ready {
            writeln!(self.out, "{}: {response}", via + 1).unwrap();
        }
    }

    fn print_roles(&mut self) {
        for machine in 0..self.machines.len() {
            let leader = self.core(machine).map(|core| (core.is_serving(), core.leader()));
            let index_of = |id| self.ids.iter().position(|&member| member == id);
            let role = match leader {
                None => "is down".to_owned(),
                Some((true, _)) => "is leader".to_owned(),
                Some((false, leader)) => match leader.and_then(index_of) {
                    Some(leader) => format!("follows {}", leader + 1),
                    None => "has no leader".to_owned(),
                },
            };
            if self.printed_roles.get(&machine) != Some(&role) {
                writeln!(self.out, "{} {role}", machine + 1).unwrap();
                self.printed_roles.insert(machine, role);
            }
        }
    }

    fn request<T>(
        &mut self,
        number: usize,
        call: impl FnOnce(&mut Scheduler, Now) -> scheduler::Result<Response<T>>,
        render: impl FnOnce(T) -> String,
    ) {
        let machine = number - 1;
        let now = self.machines[machine].now(self.time);
        let Some(core) = self.core(machine) else { return };

        let rejection = match core.handle_request(now, call) {
            Ok((response, after)) if core.may_respond(after, now.monotonic) => {
                let response = match response {
                    Ok(response) => render(response),
                    Err(error) => format!("rejected: {error}"),
                };
                self.waiting.push((machine, after, response));
                return self.run_until_idle();
            }
            Ok(_) => core.not_leader(),
            Err(error) => error,
        };

        writeln!(self.out, "{number}: rejected: {rejection}").unwrap();
        self.run_until_idle();
    }
}

impl Runner for World {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        match command {
            Command::Group(members) => *self = World::new(*members),
            Command::Advance { ms, except } => self.advance_time(*ms, *except),
            Command::Clock { member, ms } => self.machines[member - 1].wall_offset_ms += ms,
            Command::Partition(member) => drop(self.partitioned.insert(member - 1)),
            Command::Heal => self.partitioned.clear(),
            Command::Disconnect { member, other } => {
                let now = self.machines[member - 1].now(self.time);
                let id = self.ids[other - 1];
                self.core(member - 1).ok_or("the member is down")?.unreachable(id, now)?;
                self.run_until_idle();
            }
            Command::Delay(ms) => self.delay = Duration::from_millis(*ms),
            Command::StallDisk(member) => drop(self.stalled_disks.insert(member - 1)),
            Command::ResumeDisk(member) => {
                self.stalled_disks.remove(&(member - 1));
                self.run_until_idle();
            }
            Command::Kill(member) => {
                self.machines[member - 1].kill();
                self.waiting.retain(|(via, ..)| *via != member - 1);
                self.run_until_idle();
            }
            Command::Start(member) => {
                self.machines[member - 1].start(self.time, &mut self.rng);
                self.run_until_idle();
            }

            Command::Tso(member) => self.request(*member, |s, now| s.tso(now, 1), format_timestamp),
            Command::Id(member) => {
                self.request(*member, |s, _| s.alloc_id(1), |ids| ids.first.to_string());
            }
            Command::Write { member, word } => {
                let settings = BTreeMap::from([("word".to_owned(), word.clone())]);
                let render = |()| format!("\"{word}\" written");
                self.request(*member, |s, _| Ok(s.put_settings(settings)), render);
            }
            Command::Read(member) => {
                let read = |s: &mut Scheduler, _| {
                    let value = s.settings().get("word").cloned();
                    Ok(Response { value, after: s.position() })
                };
                self.request(*member, read, |word| format!("read {word:?}"));
            }
            Command::Inspect(member) => {
                let core = self.core(member - 1).ok_or("the member is down")?;
                let word = core.state().settings().get("word").cloned();
                writeln!(self.out, "{member}: has {word:?}")?;
            }

            Command::Add(member) => self.add(member - 1),
            Command::Rejoin { member, machine } => self.add_machine(member - 1, *machine),
            Command::Remove { member, other } => {
                let now = self.machines[member - 1].now(self.time);
                let id = self.ids[other - 1];
                let removed = self.core(member - 1).map(|core| core.remove_member(now, id));
                if let Some(Err(error)) = removed {
                    writeln!(self.out, "{member}: rejected: {error}")?;
                }
                self.run_until_idle();
            }
            Command::Transfer { member, to } => {
                let now = self.machines[member - 1].now(self.time);
                let id = self.ids[to - 1];
                let result = self.core(member - 1).map(|core| core.transfer_leader(now, Some(id)));
                if let Some(Err(error)) = result {
                    writeln!(self.out, "{member}: rejected: {error}")?;
                }
                self.run_until_idle();
            }
            Command::Priority { member, other, priority } => {
                let id = self.ids[other - 1];
                self.request(
                    *member,
                    |s, _| Ok(s.set_leader_priority(id, *priority)),
                    |()| "set".into(),
                );
            }
            Command::Probe { seconds, sick, far } => {
                let is_far = |link: [usize; 2]| far.is_some_and(|far| link.contains(&far));
                self.probe(*seconds, *sick, |link| if is_far(link) { 400 } else { 1 });
            }
            Command::Members(member) => {
                let index_of =
                    |id: &u64| self.ids.iter().position(|member| member == id).unwrap() + 1;
                let process = self.machines[member - 1].process.as_ref().unwrap();
                let voters: Vec<usize> =
                    process.core.confirmed_voters().iter().map(index_of).collect();
                let all: Vec<usize> = process.core.state().members().keys().map(index_of).collect();
                writeln!(self.out, "members {all:?}, voters {voters:?}")?;
            }
        }
        Ok(std::mem::take(&mut self.out))
    }
}

/// Formats a timestamp as its physical part, in seconds since the start of the script, followed by
/// its logical counter.
fn format_timestamp(ts: TimeStamp) -> String {
    let ms = ts.physical_ms() - START_MS;
    format!("timestamp {}.{:03} s, {}", ms / 1000, ms % 1000, ts.logical())
}

#[test]
fn golden_scripts() {
    let mut scripts = 0;
    for script in fs::read_dir("tests/golden/group").unwrap() {
        let path = script.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        assert!(
            text.starts_with("# "),
            "{} must start with a comment that states the tested property",
            path.display()
        );
        println!("{}", path.display());
        goldenscript::run(&mut World::new(1), &path).unwrap();
        scripts += 1;
    }
    assert!(scripts >= 10, "only {scripts} scripts were found");
}

#[test]
fn leadership_leaves_only_a_member_that_is_far_from_the_others() {
    // Each phase has the round trips of the first member, and those between the other two.
    let outcome = |phases: [(u64, u64); 2]| {
        let mut world = World::new(3);
        for (first_ms, others_ms) in phases {
            world.probe(30, None, |link| if link.contains(&1) { first_ms } else { others_ms });
        }
        let second = world.core(1).unwrap();
        (second.leader().unwrap() != 1, second.slow_members().contains_key(&1))
    };

    assert_eq!(outcome([(1, 1), (400, 1)]), (true, true));
    assert_eq!(outcome([(400, 1), (400, 1)]), (true, false));
    assert_eq!(outcome([(1, 1), (400, 300)]), (false, false));
}
