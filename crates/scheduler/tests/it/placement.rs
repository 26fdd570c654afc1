//! Golden script tests for scheduling. Each script describes a small cluster and shows the
//! scheduler's decisions.
//!
//! Each file under `tests/golden/placement` tests one property, which is stated on the file's first
//! line. To regenerate the expected output, run
//! `UPDATE_GOLDENFILES=1 cargo test -p scheduler --test it placement::`. Commit only differences
//! that you can explain.
//!
//! A peer is written as its store ID with an optional suffix: `1*` is the leader, `4l` a learner,
//! `4i` an incoming voter and `4d` a demoting voter. In the output, the peer ID comes first, as in
//! `11@1*`. The initial peers of region 1 are `11@1`, `12@2` and so on, and `new@4` is a peer that
//! has no ID yet.
//!
//! The scheduling loop runs only when a script requests it. `check` and `balance` print one
//! decision without changing anything, and `run` advances time with the scheduling loop running.

mod harness;
mod moves;
mod notation;
mod rules;
mod sick_stores;

use std::{error::Error, fmt::Write as _, fs, path::Path, time::Duration};

use goldenscript::{Context, Runner};
use scheduler::{
    Change, ChangeStyle, ClusterConfig, Direction, Instruction, Label, LabelRule, LabelTtl,
    PlacementRule, RegionInfo, RuleBundle, RuleGroup, SplitThresholds, Store, StoreCheck,
    StoreFilter, StoreRegions, testing::Decision,
};
use types::{KeyRange, Region, RegionEpoch, RegionId, StoreId};

use harness::Harness;
use notation::{
    format_change, format_operator, format_operator_status, format_region, parse_change,
    parse_peers,
};

/// The commands available in the scripts.
#[derive(goldenscript::Command)]
enum Command {
    /// Registers a range of healthy stores. Example: stores 1-4
    Stores(String),
    /// Sets a store's metadata and statistics. `weight` (in MiB) and `leaders` override the store's
    /// computed load. Example: store 4 weight=160 labels=zone=a
    Store {
        id: u64,
        #[arg(key)]
        weight: Option<u64>,
        #[arg(key)]
        leaders: Option<u64>,
        #[arg(key)]
        disconnected: Option<bool>,
        #[arg(key)]
        busy: Option<bool>,
        #[arg(key)]
        capacity: Option<u64>,
        #[arg(key)]
        available: Option<u64>,
        #[arg(key)]
        sending: Option<u32>,
        #[arg(key)]
        receiving: Option<u32>,
        #[arg(key)]
        regions: Option<u32>,
        #[arg(key)]
        address: Option<String>,
        #[arg(key)]
        version: Option<String>,
        #[arg(key)]
        labels: Option<String>,
    },
    /// Defines a region and sends its heartbeat, with the size in MiB. Example: region 1 "1* 2 3"
    /// keys=a-m size=10 pending="3" down="2:1900"
    Region {
        id: u64,
        peers: String,
        #[arg(key, optional)]
        keys: String,
        #[arg(key)]
        size: Option<u64>,
        #[arg(key, optional)]
        pending: String,
        #[arg(key, optional)]
        down: String,
        #[arg(key)]
        epoch: Option<String>,
        #[arg(key, optional)]
        term: u64,
    },
    /// Reports a region's size in bytes and its key count. Example: size 1 0 keys=0
    Size {
        id: u64,
        bytes: u64,
        #[arg(key, optional)]
        keys: u64,
    },
    /// Reports a region's requests per second over 10 seconds. Example: traffic 1 reads=500
    Traffic {
        id: u64,
        #[arg(key, optional)]
        reads: u64,
        #[arg(key, optional)]
        writes: u64,
    },
    /// Prints the hot regions with their requests per second.
    Hot,
    /// Sets a region label rule. Example: label pause schedule deny keys=a-b index=1 ttl=10
    Label {
        id: String,
        key: String,
        value: String,
        #[arg(key)]
        keys: Option<String>,
        #[arg(key, optional)]
        index: i64,
        #[arg(key)]
        ttl: Option<u64>,
    },
    /// Replaces a group with one overriding placement rule. Example: rule table 5 keys=a-b
    Rule {
        group: String,
        count: u32,
        #[arg(key, optional)]
        keys: String,
    },
    /// Replaces a group with rules, each written as `ROLE COUNT [KEY=VALUES|KEY!=VALUES|/LEVEL]...`.
    /// Example: policy "leader 1 zone=a" "voter 2 /zone" keys=a-b strict=true
    Policy {
        rules: Vec<String>,
        #[arg(key)]
        group: Option<String>,
        #[arg(key, optional)]
        keys: String,
        #[arg(key, optional)]
        strict: bool,
    },
    /// Runs the scheduling loop and executes its steps, until no region changes.
    Settle,
    /// Prints the misplaced regions, and the findings of the last patrol.
    Explain,
    /// Changes the merge settings, in MiB and seconds. Example: set_merge interval=0 split_size=2
    SetMerge {
        #[arg(key)]
        size: Option<u64>,
        #[arg(key)]
        interval: Option<u64>,
        #[arg(key)]
        limit: Option<usize>,
        #[arg(key)]
        split_size: Option<u64>,
    },
    /// Asks to merge one region into another. Example: merge 2 1
    Merge(u64, u64),
    /// Declines the merge that was sent to a region. Example: decline 1
    Decline(u64),
    /// Scatters regions. Example: scatter 1 2 group=a
    Scatter {
        regions: Vec<u64>,
        #[arg(key, optional)]
        group: String,
    },
    /// Changes scheduling settings. Example: set max=5 style=one-by-one labels=zone,host
    Set {
        #[arg(key)]
        max: Option<u32>,
        #[arg(key)]
        style: Option<String>,
        #[arg(key)]
        tolerance: Option<u64>,
        #[arg(key)]
        add_limit: Option<usize>,
        #[arg(key)]
        remove_limit: Option<usize>,
        #[arg(key)]
        replica_limit: Option<usize>,
        #[arg(key)]
        region_limit: Option<usize>,
        #[arg(key)]
        leader_limit: Option<usize>,
        #[arg(key)]
        labels: Option<String>,
        #[arg(key)]
        isolation: Option<String>,
    },
    /// Advances time by the given seconds and sends heartbeats, without running the scheduling
    /// loop. Example: advance 40
    Advance(u64),
    /// Runs the scheduling loop for the given number of seconds and prints the dispatched steps.
    /// Example: run 30
    Run(f64),
    /// Prints the checkers' decision for one region, or for all regions. Example: check 1
    Check(Option<u64>),
    /// Prints the decision of the region or leader balancer. Example: balance region
    Balance(String),
    /// Prints the filter results for each store.
    Filters,
    /// Resends a region's heartbeat. Example: heartbeat 1
    Heartbeat(u64),
    /// Executes the last step sent to a region, then sends the region's heartbeat. Example: apply 1
    Apply(u64),
    /// Executes steps on all regions until no steps are left. New peers catch up immediately.
    ApplyAll,
    /// Stops a region's periodic heartbeats. Example: mute 1
    Mute(u64),
    /// Clears a region's pending peers and sends its heartbeat. Example: caught_up 1
    CaughtUp(u64),
    /// Closes a store's region heartbeat stream. Example: close_stream 2
    CloseStream(u64),
    /// Prints a region's operator. Example: operator 1
    Operator(u64),
    /// Prints all running operators.
    Operators,
    /// Adds an admin operator. Example: admin 1 move=1-4
    Admin {
        region: u64,
        #[arg(key)]
        add: Option<String>,
        #[arg(key)]
        remove: Option<String>,
        #[arg(key)]
        promote: Option<String>,
        #[arg(key = "move")]
        to: Option<String>,
        #[arg(key)]
        transfer: Option<String>,
        #[arg(key)]
        split: Option<String>,
    },
    /// Starts decommissioning a store. Example: remove_store 2
    RemoveStore(u64),
    /// Cancels the decommissioning of a store. Example: restore_store 2
    RestoreStore(u64),
    /// Prints what blocks the decommissioning of a store. Example: blocker 2
    Blocker(u64),
    /// Purges all tombstone stores.
    Purge,
    /// Lists the stores with their region and leader counts.
    ListStores,
    /// Lists all regions.
    ListRegions,
    /// Prints the lowest store version.
    MinVersion,
    /// Allocates IDs for a region split. Example: ask_split 1 count=2
    AskSplit {
        region: u64,
        #[arg(key)]
        count: Option<u32>,
        #[arg(key)]
        epoch: Option<String>,
    },
    /// Reports a completed region split. Example: report_split 9:a-g 1:g-m version=2
    ReportSplit {
        regions: Vec<String>,
        #[arg(key)]
        version: Option<u64>,
    },
    /// Restarts the scheduler from a snapshot.
    Restart,
}

type Fallible<T> = Result<T, Box<dyn Error>>;

impl Runner for Harness {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Fallible<String> {
        let mut out = self.execute(command)?;
        if !out.is_empty() && !out.ends_with('\n') {
            out.push('\n');
        }
        Ok(out)
    }
}

impl Harness {
    /// Runs a command, and returns its output.
    fn execute(&mut self, command: &Command) -> Fallible<String> {
        use Command::*;

        match command {
            Store { .. } => self.define_store(command),
            Region { .. } => self.define_region(command),
            Policy { rules, group, keys, strict } => {
                let check = if *strict { StoreCheck::Satisfiable } else { StoreCheck::AnyMatch };
                self.put_policy(group.as_deref().unwrap_or("table"), rules, keys, check)
            }
            Settle => Ok(self.settle()),
            Explain => Ok(self.explain()),
            Set { .. } => self.change_settings(command),
            Label { .. } | Rule { .. } | SetMerge { .. } => self.execute_policy(command),
            Stores(_) | CloseStream(_) | RemoveStore(_) | RestoreStore(_) | Purge => {
                self.execute_store(command)
            }
            Size { .. }
            | Traffic { .. }
            | Heartbeat(_)
            | Mute(_)
            | CaughtUp(_)
            | Decline(_)
            | Apply(_)
            | ApplyAll => self.execute_leader(command),
            Admin { .. } | Merge(..) | Scatter { .. } => self.execute_admin(command),
            AskSplit { .. } | ReportSplit { .. } => self.execute_split(command),
            Advance(_) | Run(_) | Restart | Check(_) | Balance(_) => {
                self.execute_scheduling(command)
            }
            Hot | Filters | Operator(_) | Operators | Blocker(_) | ListStores | ListRegions
            | MinVersion => self.execute_query(command),
        }
    }

    fn define_store(&mut self, command: &Command) -> Fallible<String> {
        let Command::Store {
            id,
            weight,
            leaders,
            disconnected,
            busy,
            capacity,
            available,
            sending,
            receiving,
            regions,
            address,
            version,
            labels,
        } = command
        else {
            unreachable!("not the `store` command")
        };

        let has_metadata = address.is_some() || version.is_some() || labels.is_some();
        if has_metadata || !self.stores.contains_key(id) {
            let store = self.store(*id);
            let address = address.clone().unwrap_or(store.address);
            let version = version.clone().unwrap_or_default();
            let pairs = labels.iter().flat_map(|text| text.split(','));
            let pairs = pairs.filter_map(|pair| pair.split_once('='));
            let labels = pairs.map(|(key, value)| (key.into(), value.into())).collect();
            let store = Store { address, version, labels, ..store };
            if let Err(error) = self.scheduler.put_store(store) {
                return Ok(format!("rejected: {error}"));
            }
        }

        let sim_store = self.stores.entry(*id).or_default();
        sim_store.is_disconnected = disconnected.unwrap_or(sim_store.is_disconnected);
        let stats = &mut sim_store.stats;
        stats.store_id = StoreId(*id);
        stats.is_busy = busy.unwrap_or(stats.is_busy);
        stats.capacity = capacity.unwrap_or(stats.capacity);
        stats.available = available.unwrap_or(stats.available);
        stats.sending_snapshots = sending.unwrap_or(stats.sending_snapshots);
        stats.receiving_snapshots = receiving.unwrap_or(stats.receiving_snapshots);
        stats.region_count = regions.unwrap_or(stats.region_count);

        if weight.is_some() || leaders.is_some() {
            let load_override = self.load_overrides.entry(StoreId(*id)).or_default();
            load_override.weight = weight.map_or(load_override.weight, |weight| weight << 20);
            load_override.leaders = leaders.unwrap_or(load_override.leaders);
        }

        self.store_heartbeat(*id);
        Ok(String::new())
    }

    fn define_region(&mut self, command: &Command) -> Fallible<String> {
        let Command::Region { id, peers, keys, size, pending, down, epoch, term } = command else {
            unreachable!("not the `region` command")
        };

        let (peers, leader) = parse_peers(*id, peers)?;
        let peer_on = |store: &str| -> Fallible<_> {
            let store = StoreId(store.parse()?);
            Ok(*peers.iter().find(|peer| peer.store_id == store).ok_or("no such peer")?)
        };
        let pending = pending.split_whitespace().map(peer_on).collect::<Fallible<_>>()?;
        let down_peer = |text: &str| -> Fallible<_> {
            let (store, seconds) =
                text.split_once(':').ok_or("invalid down peer: expected STORE:SECONDS")?;
            Ok((peer_on(store)?, seconds.parse()?))
        };
        let down = down.split_whitespace().map(down_peer).collect::<Fallible<_>>()?;

        let epoch = epoch.as_deref().map_or(Ok(RegionEpoch::FIRST), parse_epoch)?;
        let info = RegionInfo {
            region: Region {
                id: RegionId(*id),
                range: parse_range(keys),
                epoch,
                peers: peers.clone(),
            },
            leader,
            term: *term,
            pending_peers: pending,
            down_peers: down,
            approximate_size: size.unwrap_or(1) << 20,
            ..RegionInfo::default()
        };
        Ok(self.report(info))
    }

    fn change_settings(&mut self, command: &Command) -> Fallible<String> {
        let Command::Set {
            max,
            style,
            tolerance,
            add_limit,
            remove_limit,
            replica_limit,
            region_limit,
            leader_limit,
            labels,
            isolation,
        } = command
        else {
            unreachable!("not the `set` command")
        };

        if let Some(max_peer_count) = *max {
            let _ = self.scheduler.put_cluster_config(ClusterConfig { max_peer_count })?;
        }

        let mut config = self.scheduler.schedule_config().clone();
        config.change_style = match style.as_deref() {
            None => config.change_style,
            Some("joint") => ChangeStyle::Joint,
            Some("one-by-one") => ChangeStyle::OneByOne,
            Some("direct") => ChangeStyle::Direct,
            Some(other) => return Err(format!("unknown change style: {other}").into()),
        };
        config.leader_tolerance = tolerance.unwrap_or(config.leader_tolerance);
        config.store_add_limit = add_limit.unwrap_or(config.store_add_limit);
        config.store_remove_limit = remove_limit.unwrap_or(config.store_remove_limit);
        config.replica_schedule_limit = replica_limit.unwrap_or(config.replica_schedule_limit);
        config.region_schedule_limit = region_limit.unwrap_or(config.region_schedule_limit);
        config.leader_schedule_limit = leader_limit.unwrap_or(config.leader_schedule_limit);
        if let Some(labels) = labels {
            config.location_labels = labels.split(',').map(str::to_owned).collect();
        }
        config.isolation_level = isolation.clone().or(config.isolation_level);

        self.scheduler.set_schedule_config(config);
        Ok(String::new())
    }

    /// Runs a command that changes a rule or the merge settings.
    fn execute_policy(&mut self, command: &Command) -> Fallible<String> {
        let mut out = String::new();
        match command {
            Command::Label { id, key, value, keys, index, ttl } => {
                let (start, end) =
                    keys.as_deref().and_then(|keys| keys.split_once('-')).unwrap_or_default();
                let ranges = vec![KeyRange::new(start.to_owned(), end.to_owned())];
                let ttl = ttl.map(|seconds| LabelTtl { start: 0, seconds });
                let labels = vec![Label { key: key.clone(), value: value.clone(), ttl }];
                let rule = LabelRule { id: id.clone(), index: *index, labels, ranges };

                let now = self.clock();
                if let Err(error) = self.scheduler.patch_label_rules(now, vec![rule], [].into()) {
                    writeln!(out, "rejected: {error}")?;
                }
            }
            Command::Rule { group: id, count, keys } => {
                let (start, end) = keys.split_once('-').unwrap_or_default();
                let range = KeyRange::new(start.to_owned(), end.to_owned());
                let rule =
                    PlacementRule { id: "r".into(), range, count: *count, ..Default::default() };
                let group = RuleGroup { index: 1, overrides: true };
                let bundles = [(id.clone(), RuleBundle { group, rules: [rule].into() })];

                if let Err(error) = self.scheduler.put_rule_bundles(bundles.into()) {
                    writeln!(out, "rejected: {error}")?;
                }
            }
            Command::SetMerge { size, interval, limit, split_size } => {
                let mut config = self.scheduler.schedule_config().clone();
                config.max_merge_region_size =
                    size.map_or(config.max_merge_region_size, |size| size << 20);
                config.split_merge_interval =
                    interval.map_or(config.split_merge_interval, Duration::from_secs);
                config.merge_schedule_limit = limit.unwrap_or(config.merge_schedule_limit);
                if let Some(size) = split_size {
                    let thresholds =
                        SplitThresholds { size: size << 20, ..config.split_thresholds };
                    self.scheduler.set_split_thresholds(StoreId(1), thresholds);
                }
                self.scheduler.set_schedule_config(config);
            }
            _ => unreachable!("not a policy command"),
        }
        Ok(out)
    }

    /// Runs a command that changes the state of stores.
    fn execute_store(&mut self, command: &Command) -> Fallible<String> {
        let mut out = String::new();
        match command {
            Command::Stores(range) => {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                for id in first.parse::<u64>()?..=last.parse()? {
                    self.put_store(id)?;
                }
            }
            Command::CloseStream(id) => self.scheduler.store_stream_closed(StoreId(*id)),
            Command::RemoveStore(id) => {
                out = format_result(self.scheduler.remove_store(StoreId(*id)))
            }
            Command::RestoreStore(id) => {
                out = format_result(self.scheduler.restore_store(StoreId(*id)))
            }
            Command::Purge => {
                let purged = self.scheduler.purge_tombstones()?.value;
                out = format!("purged: {purged:?}");
            }
            _ => unreachable!("not a store command"),
        }
        Ok(out)
    }

    /// Runs a command that acts as a region's leader.
    fn execute_leader(&mut self, command: &Command) -> Fallible<String> {
        let mut out = String::new();
        match command {
            Command::Size { id, bytes, keys } => {
                let info = self.regions[id].clone();
                out = self.report(RegionInfo {
                    approximate_size: *bytes,
                    approximate_keys: *keys,
                    ..info
                });
            }
            Command::Traffic { id, reads, writes } => {
                out = self.report(RegionInfo {
                    queries_read: 10 * reads,
                    queries_written: 10 * writes,
                    interval: Duration::from_secs(10),
                    ..self.regions[id].clone()
                });
            }
            Command::Heartbeat(id) => {
                let info = self.regions[id].clone();
                out = self.report(info);
            }
            Command::Mute(id) => {
                self.muted.insert(*id);
            }
            Command::CaughtUp(id) => {
                let mut info = self.regions[id].clone();
                info.pending_peers.clear();
                out = self.report(info);
            }

            Command::Apply(id) => {
                let step = self.steps.get(id).ok_or("no step was sent to this region")?.clone();
                out = self.execute_step(*id, &step);
            }
            Command::ApplyAll => out = self.execute_all_steps(),
            Command::Decline(id) => {
                let Some(Instruction::Merge { source }) =
                    self.steps.remove(id).map(|step| step.instruction)
                else {
                    return Err("no merge was sent to this region".into());
                };
                let mut info = self.regions[&source.id.0].clone();
                info.region.epoch.conf_ver += 1;
                out = self.report(info);
            }
            _ => unreachable!("not a leader command"),
        }
        Ok(out)
    }

    /// Runs a command that requests an operator.
    fn execute_admin(&mut self, command: &Command) -> Fallible<String> {
        let mut out = String::new();
        match command {
            Command::Admin { region, add, remove, promote, to, transfer, split } => {
                let change = parse_change([add, remove, promote, to, transfer, split])?;
                let description = format_change(&change);
                out = match self.scheduler.add_operator(RegionId(*region), change) {
                    Ok(_) => format!("{description}: ok\n{}", self.take_steps()),
                    Err(error) => format!("{description}: rejected: {error}"),
                };
            }
            Command::Merge(source, target) => {
                let change = Change::Merge { target: RegionId(*target) };
                let result = format_result(self.scheduler.add_operator(RegionId(*source), change));
                out = format!("{result}\n{}", self.take_steps());
            }
            Command::Scatter { regions, group } => {
                for id in regions {
                    if let Err(error) = self.scheduler.scatter_region(RegionId(*id), group) {
                        writeln!(out, "region {id}: rejected: {error}")?;
                    }
                }
            }
            _ => unreachable!("not an admin command"),
        }
        Ok(out)
    }

    fn execute_split(&mut self, command: &Command) -> Fallible<String> {
        let mut out = String::new();
        match command {
            Command::AskSplit { region, count, epoch } => {
                let mut parent = self.regions[region].region.clone();
                if let Some(epoch) = epoch {
                    parent.epoch = parse_epoch(epoch)?;
                }

                match self.scheduler.ask_batch_split(&parent, count.unwrap_or(1)) {
                    Ok(response) => {
                        for ids in response.value {
                            let peers: Vec<u64> = ids.peers.iter().map(|peer| peer.0).collect();
                            writeln!(out, "region {} with peers {peers:?}", ids.region)?;
                        }
                    }
                    Err(error) => out = format!("rejected: {error}"),
                }
            }
            Command::ReportSplit { regions, version } => {
                let regions = regions.iter().map(|text| -> Fallible<Region> {
                    let (id, keys) =
                        text.split_once(':').ok_or("invalid region: expected ID:KEYS")?;
                    let (peers, _) = parse_peers(id.parse()?, "1 2 3")?;
                    let epoch = RegionEpoch { conf_ver: 1, version: version.unwrap_or(2) };
                    Ok(Region { id: RegionId(id.parse()?), range: parse_range(keys), epoch, peers })
                });
                let regions = regions.collect::<Fallible<_>>()?;
                out = format_result(self.scheduler.report_batch_split(regions));
            }
            _ => unreachable!("not a split command"),
        }
        Ok(out)
    }

    /// Runs a command that drives the scheduler or prints one of its decisions.
    fn execute_scheduling(&mut self, command: &Command) -> Fallible<String> {
        let mut out = String::new();
        match command {
            Command::Advance(seconds) => self.advance_time(*seconds),
            Command::Run(seconds) => out = self.run_for(Duration::from_secs_f64(*seconds)),
            Command::Restart => self.restart(),

            Command::Check(Some(id)) => {
                out = format_operator(self.decide(Decision::Replicas(RegionId(*id))).as_ref());
            }
            Command::Check(None) => {
                let ids: Vec<u64> = self.regions.keys().copied().collect();
                for id in ids {
                    let decision =
                        format_operator(self.decide(Decision::Replicas(RegionId(id))).as_ref());
                    writeln!(out, "region {id}: {decision}")?;
                }
            }
            Command::Balance(balancer) => {
                let decision_kind = match balancer.as_str() {
                    "region" => Decision::BalanceRegion,
                    "leader" => Decision::BalanceLeader,
                    other => return Err(format!("unknown balancer: {other}").into()),
                };
                out = match self.decide(decision_kind) {
                    Some(plan) => {
                        format!("region {}: {}", plan.region, format_operator(Some(&plan)))
                    }
                    None => format_operator(None),
                };
            }
            _ => unreachable!("not a scheduling command"),
        }
        Ok(out)
    }

    /// Runs a command that prints part of the scheduler's state.
    fn execute_query(&self, command: &Command) -> Fallible<String> {
        let mut out = String::new();
        match command {
            Command::Hot => {
                for direction in Direction::ALL {
                    for hot in self.scheduler.hot_regions(direction) {
                        let id = hot.info.region.id;
                        let rate = hot.rate.queries;
                        writeln!(
                            out,
                            "region {id}: {direction:?} {rate:.0}/s, degree {}",
                            hot.degree
                        )?;
                    }
                }
            }
            Command::ListRegions => {
                for info in self.scheduler.scan_regions(&KeyRange::all(), 0)?.value {
                    writeln!(out, "{}", format_region(&info))?;
                }
            }

            Command::Operator(id) => {
                out = match self.scheduler.operator(RegionId(*id)) {
                    Ok(response) => format_operator_status(&response.value),
                    Err(error) => format!("rejected: {error}"),
                };
            }
            Command::Operators => {
                for info in self.scheduler.operators().value {
                    writeln!(out, "region {}: {}", info.region, format_operator_status(&info))?;
                }
            }

            Command::Filters => out = self.filters(),
            Command::Blocker(id) => {
                out = self.scheduler.decommission_blocker(StoreId(*id)).unwrap_or("none".into());
            }
            Command::ListStores => {
                for info in self.scheduler.all_stores(StoreFilter::All)?.value {
                    let id = info.store.id;
                    let state = info.store.state.name();
                    let StoreRegions { regions, leaders, .. } = info.regions;
                    writeln!(out, "store {id} {state}: {regions} regions, {leaders} leaders")?;
                }
            }
            Command::MinVersion => {
                out = self.scheduler.min_store_version()?.value.unwrap_or("unknown".to_owned());
            }
            _ => unreachable!("not a query command"),
        }
        Ok(out)
    }
}

fn format_result<T>(response: scheduler::Result<T>) -> String {
    match response {
        Ok(_) => "ok".into(),
        Err(error) => format!("rejected: {error}"),
    }
}

fn parse_epoch(text: &str) -> Fallible<RegionEpoch> {
    let (conf_ver, version) =
        text.split_once('/').ok_or("invalid epoch: expected CONF_VER/VERSION")?;
    Ok(RegionEpoch { conf_ver: conf_ver.parse()?, version: version.parse()? })
}

/// Parses a key range such as `a-m`, `-m` or `a-`. An empty string means the entire key range.
fn parse_range(text: &str) -> KeyRange {
    let (start, end) = text.split_once('-').unwrap_or(("", ""));
    KeyRange::new(start.to_owned(), end.to_owned())
}

#[test]
fn golden_scripts() {
    let root = Path::new("tests/golden/placement");
    let mut scripts = Vec::new();
    for dir in fs::read_dir(root).unwrap() {
        let dir = fs::read_dir(dir.unwrap().path()).unwrap();
        scripts.extend(dir.map(|script| script.unwrap().path()));
    }
    scripts.sort();
    assert!(scripts.len() >= 40, "only {} scripts were found", scripts.len());

    for path in scripts {
        let text = fs::read_to_string(&path).unwrap();
        assert!(
            text.starts_with("# "),
            "{} must start with a comment that states the tested property",
            path.display()
        );
        println!("{}", path.display());
        goldenscript::run(&mut Harness::new(), &path).unwrap();
    }
}

/// Runs the scripts of a course exercise. A failure prints the diff of the trace, and then the rule
/// that the script's first comment states.
pub(crate) fn check_rules(names: &[&str]) {
    for name in names {
        let path = format!("tests/golden/placement/{name}.txt");
        let text = fs::read_to_string(&path).unwrap();
        let rule = Vec::from_iter(text.lines().map_while(|line| line.strip_prefix("# "))).join(" ");
        let run = || goldenscript::run(&mut Harness::new(), &path).unwrap();
        assert!(std::panic::catch_unwind(run).is_ok(), "violated rule: {rule}\nscript: {path}");
    }
}
