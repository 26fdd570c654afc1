//! Golden script tests for the scheduler core. The scripts show each request, its response and the
//! records that the request wrote.
//!
//! Each file under `tests/golden` tests one property, which is stated on the file's first line. To
//! regenerate the expected output, run
//! `UPDATE_GOLDENFILES=1 cargo test -p scheduler --test it golden::`. Commit only differences that
//! you can explain.
//!
//! A record is printed as `@position record`. A response that must wait for the log is marked with
//! `(after @position)`. The log is fsynced after every command, except between the commands
//! `stall_disk` and `resume_disk`.

use std::{error::Error, fmt::Write as _, fs, sync::Arc, time::Duration};

use goldenscript::{Context, Runner};
use scheduler::{
    ClusterConfig, GcState, LogPosition, Now, Record, RegionInfo, Response, Result,
    SafePointAdvance, Scheduler, ServiceSafePoint, Store, StoreFilter, StoreInfo, StoreState,
    StoreStats, etcd,
};
use types::{
    ApiMode, ClusterId, KeyMode, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId,
    StoreId, TimeStamp, key,
};

/// The commands available in the scripts.
#[derive(goldenscript::Command)]
enum Command {
    /// Resets to a new cluster with the given API mode. Example: cluster v2
    Cluster(ApiMode),
    /// Advances time by the given number of milliseconds. Example: advance 50
    Advance(u64),
    /// Sets the wall clock, in Unix milliseconds. Example: clock 2000000
    Clock(u64),
    /// Allocates a batch of timestamps, optionally several times, and prints the last batch.
    /// Example: tso 10 times=100
    Tso {
        count: Option<u32>,
        #[arg(key)]
        times: Option<u32>,
    },
    /// Runs one scheduler tick.
    Tick,
    /// Allocates IDs. Example: id 5
    Id(Option<u32>),
    /// Bootstraps the cluster with one store. `split` creates two initial regions that meet at the
    /// given key. Example: bootstrap 1 split=m api=v1
    Bootstrap {
        store: u64,
        #[arg(key)]
        split: Option<String>,
        #[arg(key)]
        api: Option<ApiMode>,
    },
    /// Bootstraps the cluster with one explicitly described region. Example: bootstrap_region 1 2
    /// start=a end=m peers=3@1
    BootstrapRegion {
        store: u64,
        region: u64,
        #[arg(key, optional)]
        start: String,
        #[arg(key, optional)]
        end: String,
        #[arg(key, optional)]
        peers: Peers,
    },
    /// Prints whether the cluster is bootstrapped.
    IsBootstrapped,
    /// Registers a store. Example: store 2 address=b.1 state=tombstone version=8.5
    Store {
        id: u64,
        #[arg(key)]
        address: Option<String>,
        #[arg(key)]
        state: Option<String>,
        #[arg(key, optional)]
        version: String,
    },
    /// Prints a store. Example: get_store 2
    GetStore(u64),
    /// Lists stores. Any argument excludes tombstones. Example: stores alive
    Stores(Option<String>),
    /// Sends a store heartbeat. Example: store_heartbeat 1 available=100
    StoreHeartbeat {
        id: u64,
        #[arg(key, optional)]
        available: u64,
    },
    /// Sends a region heartbeat. Example: region 1 start=a end=m epoch=1/2 peers=11@1/12@2
    /// leader=11@1 size=100
    Region {
        id: u64,
        #[arg(key, optional)]
        start: String,
        #[arg(key, optional)]
        end: String,
        #[arg(key)]
        epoch: Option<String>,
        #[arg(key)]
        peers: Option<Peers>,
        #[arg(key, optional)]
        leader: Peers,
        #[arg(key, optional)]
        pending: Peers,
        #[arg(key, optional)]
        size: u64,
    },
    /// Prints the region that contains a key. Example: find k
    Find(String),
    /// Prints the region that precedes the region containing a key. Example: prev k
    Prev(String),
    /// Prints the region with the given ID. Example: get_region 1
    GetRegion(u64),
    /// Lists the regions in a key range. Example: regions start=a end=m limit=2
    Regions {
        #[arg(key, optional)]
        start: String,
        #[arg(key, optional)]
        end: String,
        #[arg(key, optional)]
        limit: usize,
    },
    /// Prints or changes the cluster configuration. Example: config max_peer_count=5
    Config {
        #[arg(key)]
        max_peer_count: Option<u32>,
    },
    /// Persists a scheduling setting. Example: setting limit 8
    Setting { name: String, value: String },
    /// Prints the persisted scheduling settings.
    Settings,
    /// Prints or pins the key mode. Example: key_mode raw
    KeyMode(Option<String>),
    /// Prints or updates the GC safe point using the older API. Example: safe_point 100
    SafePoint(Option<u64>),
    /// Advances the txn safe point. Example: txn_safe_point 100 keyspace=1
    TxnSafePoint {
        target: u64,
        #[arg(key)]
        keyspace: Option<u32>,
    },
    /// Advances the GC safe point, which must not pass the txn safe point.
    /// Example: gc_safe_point 100
    GcSafePoint {
        target: u64,
        #[arg(key)]
        keyspace: Option<u32>,
    },
    /// Creates a keyspace with its own safe points. Example: keyspace_gc 1
    KeyspaceGc(u32),
    /// Prints the GC safe points for a store, which may report one. Example: sync_store keyspace=1
    /// at=100
    SyncStore {
        #[arg(key)]
        keyspace: Option<u32>,
        #[arg(key, optional)]
        at: u64,
    },
    /// Writes a key of the etcd API. Example: etcd_put key value
    EtcdPut { key: String, value: String },
    /// Sets a GC barrier, or removes it if `at=0`. Example: barrier backup ttl=10 at=100
    Barrier {
        name: String,
        #[arg(key, optional)]
        ttl: i64,
        #[arg(key, optional)]
        at: u64,
    },
    /// Prints both safe points and all barriers.
    GcState,
    /// Updates a service safe point. Example: service backup ttl=10 safe_point=100
    Service {
        name: String,
        #[arg(key)]
        ttl: Option<String>,
        #[arg(key, optional)]
        safe_point: u64,
    },
    /// Prints a region's operator. Example: operator 1
    Operator(u64),
    /// Checks a request's cluster ID. Example: check_cluster 8
    CheckCluster(u64),
    /// Stalls the disk, so that new records do not become durable.
    StallDisk,
    /// Resumes the disk and makes all pending records durable.
    ResumeDisk,
    /// Crashes and restarts with only the durable records.
    Crash,
    /// Restarts from a snapshot of the full state.
    Restart,
    /// Prints the records of a snapshot.
    Snapshot,
}

type Fallible<T> = Result<T, Box<dyn Error>>;

struct World {
    scheduler: Scheduler,
    now: Now,
    /// All records since the cluster was created.
    log: Vec<Record>,
    durable: usize,
    is_disk_stalled: bool,
}

impl World {
    fn new(api_mode: ApiMode) -> World {
        let scheduler = Scheduler::new(ClusterId(7), api_mode);
        let log: Vec<Record> = vec![Record::Created { cluster_id: ClusterId(7), api_mode }];
        let now = Now { monotonic: Duration::ZERO, wall_ms: 1_000_000 };
        World { durable: log.len(), scheduler, now, log, is_disk_stalled: false }
    }

    fn format_response<T>(
        &self,
        response: Result<Response<T>>,
        render: impl FnOnce(T) -> String,
    ) -> String {
        match response {
            Ok(Response { value, after }) => match render(value) {
                text if self.is_durable(after) => text,
                text => format!("{text} (after @{})", after.0),
            },
            Err(error) => format!("rejected: {error}"),
        }
    }

    fn is_durable(&self, position: LogPosition) -> bool {
        position.0 <= self.durable as u64
    }

    fn restart_with(&mut self, records: Vec<Record>, position: usize) {
        self.scheduler = Scheduler::recover(records, LogPosition(position as u64)).unwrap();
        self.now.monotonic = Duration::ZERO;
    }
}

impl Runner for World {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut out = self.execute(command)?;
        if !out.is_empty() && !out.ends_with('\n') {
            out.push('\n');
        }

        for record in self.scheduler.take_outbox() {
            self.log.push(record);
            writeln!(out, "  @{} {}", self.log.len(), format_record(self.log.last().unwrap()))?;
        }
        if !self.is_disk_stalled {
            self.durable = self.log.len();
        }
        Ok(out)
    }
}

impl World {
    /// Runs a command, and returns its output without the records that it wrote.
    fn execute(&mut self, command: &Command) -> Fallible<String> {
        use Command::*;

        match command {
            Cluster(_) | Advance(_) | Clock(_) | Tick | StallDisk | ResumeDisk | Crash
            | Restart | Snapshot => Ok(self.execute_process(command)),
            Tso { .. } | Id(_) => self.execute_allocation(command),
            Bootstrap { .. } | BootstrapRegion { .. } | IsBootstrapped | CheckCluster(_) => {
                Ok(self.execute_bootstrap(command))
            }
            Store { .. } | GetStore(_) | Stores(_) | StoreHeartbeat { .. } => {
                Ok(self.execute_store(command))
            }
            Region { .. } | Find(_) | Prev(_) | GetRegion(_) | Regions { .. } | Operator(_) => {
                self.execute_region(command)
            }
            Config { .. } | Setting { .. } | Settings | KeyMode(_) | EtcdPut { .. } => {
                self.execute_metadata(command)
            }
            SafePoint(_)
            | TxnSafePoint { .. }
            | GcSafePoint { .. }
            | KeyspaceGc(_)
            | SyncStore { .. } => Ok(self.execute_safe_point(command)),
            Barrier { .. } | GcState | Service { .. } => self.execute_barrier(command),
        }
    }

    /// Runs a command that controls the scheduler's process, clock or disk.
    fn execute_process(&mut self, command: &Command) -> String {
        match command {
            Command::Cluster(api_mode) => *self = World::new(*api_mode),
            Command::Advance(ms) => {
                self.now.monotonic += Duration::from_millis(*ms);
                self.now.wall_ms += ms;
            }
            Command::Clock(ms) => self.now.wall_ms = *ms,
            Command::Tick => self.scheduler.tick(self.now),
            Command::StallDisk => self.is_disk_stalled = true,
            Command::ResumeDisk => self.is_disk_stalled = false,
            Command::Crash => {
                let lost = self.log.split_off(self.durable);
                self.restart_with(self.log.clone(), self.durable);
                self.is_disk_stalled = false;
                return lost
                    .iter()
                    .map(|record| format!("lost: {}\n", format_record(record)))
                    .collect();
            }
            Command::Restart => self.restart_with(self.scheduler.snapshot(), self.log.len()),
            Command::Snapshot => {
                let records = self.scheduler.snapshot();
                return records.iter().map(format_record).collect::<Vec<_>>().join("\n");
            }
            _ => unreachable!("not a process command"),
        }
        String::new()
    }

    fn execute_allocation(&mut self, command: &Command) -> Fallible<String> {
        let now = self.now;
        let s = &mut self.scheduler;

        Ok(match command {
            Command::Tso { count, times } => {
                let count = count.unwrap_or(1);
                for _ in 1..times.unwrap_or(1) {
                    let _ = s.tso(now, count)?;
                    for record in s.take_outbox() {
                        self.log.push(record);
                    }
                }

                let response = s.tso(now, count);
                self.format_response(response, |last| match count {
                    1 => format_timestamp(last),
                    _ => format!(
                        "{} to {}",
                        format_timestamp(TimeStamp(last.0 + 1 - u64::from(count))),
                        format_timestamp(last)
                    ),
                })
            }
            Command::Id(count) => {
                let response = s.alloc_id(count.unwrap_or(0));
                self.format_response(response, |batch| match batch.last - batch.first {
                    0 => format!("{}", batch.first),
                    _ => format!("{} to {}", batch.first, batch.last),
                })
            }
            _ => unreachable!("not an allocation command"),
        })
    }

    fn execute_bootstrap(&mut self, command: &Command) -> String {
        let s = &mut self.scheduler;

        match command {
            Command::Bootstrap { store, split, api } => {
                let peer =
                    |id| Peer { id: PeerId(id), store_id: StoreId(*store), role: PeerRole::Voter };
                let ranges = match split {
                    None => vec![],
                    Some(key) if key.is_empty() => vec![KeyRange::all()],
                    Some(key) => {
                        vec![KeyRange::new("", key.clone()), KeyRange::new(key.clone(), "")]
                    }
                };
                let region = |(i, range)| Region {
                    id: RegionId(i),
                    range,
                    epoch: RegionEpoch::FIRST,
                    peers: vec![peer(i + 10)],
                };
                let regions = (1..).zip(ranges).map(region).collect();

                let response = s.bootstrap(new_store(*store), regions, api.unwrap_or_default());
                self.format_response(response, |()| "ok".into())
            }
            Command::BootstrapRegion { store, region, start, end, peers } => {
                let region = Region {
                    id: RegionId(*region),
                    range: KeyRange::new(start.clone(), end.clone()),
                    epoch: RegionEpoch::FIRST,
                    peers: peers.0.clone(),
                };
                let response = s.bootstrap(new_store(*store), vec![region], ApiMode::V1);
                self.format_response(response, |()| "ok".into())
            }
            Command::IsBootstrapped => {
                let response = s.is_bootstrapped();
                self.format_response(Ok(response), |is_bootstrapped| format!("{is_bootstrapped}"))
            }
            Command::CheckCluster(id) => match s.check_cluster(ClusterId(*id)) {
                Ok(()) => "ok".into(),
                Err(error) => format!("rejected: {error}"),
            },
            _ => unreachable!("not a bootstrap command"),
        }
    }

    fn execute_store(&mut self, command: &Command) -> String {
        let now = self.now;
        let s = &mut self.scheduler;

        match command {
            Command::Store { id, address, state, version } => {
                let store = Store {
                    address: address.clone().unwrap_or(format!("host{id}")),
                    state: match state.as_deref() {
                        Some("tombstone") => StoreState::Tombstone,
                        Some("offline") => StoreState::Offline,
                        _ => StoreState::Up,
                    },
                    version: version.clone(),
                    ..new_store(*id)
                };
                let response = s.put_store(store);
                self.format_response(response, |()| "ok".into())
            }
            Command::GetStore(id) => {
                let response = s.get_store(StoreId(*id));
                self.format_response(response, |info| format_store_info(&info))
            }
            Command::Stores(filter) => {
                let filter =
                    if filter.is_some() { StoreFilter::ExceptTombstone } else { StoreFilter::All };
                let response = s.all_stores(filter);
                self.format_response(response, |all| {
                    all.iter().map(format_store_info).collect::<Vec<_>>().join("\n")
                })
            }
            Command::StoreHeartbeat { id, available } => {
                let stats = StoreStats {
                    store_id: StoreId(*id),
                    available: *available,
                    ..StoreStats::default()
                };
                let response = s.store_heartbeat(now, stats);
                self.format_response(response, |()| "ok".into())
            }
            _ => unreachable!("not a store command"),
        }
    }

    fn execute_region(&mut self, command: &Command) -> Fallible<String> {
        let s = &mut self.scheduler;

        Ok(match command {
            Command::Region { id, start, end, epoch, peers, leader, pending, size } => {
                let report = RegionInfo {
                    region: Region {
                        id: RegionId(*id),
                        range: KeyRange::new(start.clone(), end.clone()),
                        epoch: parse_epoch(epoch.as_deref().unwrap_or("1/1"))?,
                        peers: peers
                            .as_ref()
                            .map_or_else(|| "11@1".parse().unwrap(), Peers::clone)
                            .0,
                    },
                    leader: leader.0.first().copied(),
                    pending_peers: pending.0.clone(),
                    approximate_size: *size,
                    ..RegionInfo::default()
                };
                let response = s.region_heartbeat(report);
                self.format_response(response, |_| "ok".into())
            }
            Command::Find(key) => {
                let response = s.get_region(key.as_bytes());
                self.format_response(response, |found| format_optional_region(found.as_ref()))
            }
            Command::Prev(key) => {
                let response = s.get_prev_region(key.as_bytes());
                self.format_response(response, |found| format_optional_region(found.as_ref()))
            }
            Command::GetRegion(id) => {
                let response = s.get_region_by_id(RegionId(*id));
                self.format_response(response, |found| format_optional_region(found.as_ref()))
            }
            Command::Regions { start, end, limit } => {
                let response = s.scan_regions(&KeyRange::new(start.clone(), end.clone()), *limit);
                self.format_response(response, |all| match &all[..] {
                    [] => "none".into(),
                    all => all.iter().map(format_region_info).collect::<Vec<_>>().join("\n"),
                })
            }
            Command::Operator(region) => {
                let response = s.operator(RegionId(*region));
                self.format_response(response, |info| info.desc.to_owned())
            }
            _ => unreachable!("not a region command"),
        })
    }

    fn execute_metadata(&mut self, command: &Command) -> Fallible<String> {
        let now = self.now;
        let s = &mut self.scheduler;

        Ok(match command {
            Command::Config { max_peer_count: Some(max_peer_count) } => {
                let response =
                    s.put_cluster_config(ClusterConfig { max_peer_count: *max_peer_count });
                self.format_response(response, |()| "ok".into())
            }
            Command::Config { max_peer_count: None } => {
                let response = s.cluster_config();
                self.format_response(response, |config| {
                    format!("max_peer_count={}", config.max_peer_count)
                })
            }
            Command::Setting { name, value } => {
                let settings = [(name.clone(), value.clone())].into_iter().collect();
                let response = s.put_settings(settings);
                self.format_response(Ok(response), |()| "ok".into())
            }
            Command::Settings => format!("{:?}", s.settings()),
            Command::KeyMode(Some(mode)) => {
                let response =
                    s.pin_key_mode(if mode == "raw" { KeyMode::Raw } else { KeyMode::Txn });
                self.format_response(response, |pinned| format!("{pinned}"))
            }
            Command::KeyMode(None) => {
                let response = s.key_mode();
                self.format_response(response, |mode| {
                    mode.map_or("not pinned".into(), |mode| format!("{mode}"))
                })
            }
            Command::EtcdPut { key, value } => {
                let key = key.clone().into();
                let value = Some(value.clone().into());
                let put = etcd::Put { key, value, lease: Some(0), prev_kv: false };
                let _ = s.etcd_txn(now, None, &etcd::Op::Put(put).into())?;
                self.log.extend(s.take_outbox());
                String::new()
            }
            _ => unreachable!("not a metadata command"),
        })
    }

    fn execute_safe_point(&mut self, command: &Command) -> String {
        let now = self.now;
        let s = &mut self.scheduler;

        match command {
            Command::SafePoint(Some(safe_point)) => {
                let response = s.update_gc_safe_point(now, TimeStamp(*safe_point));
                self.format_response(response, |safe_point| format!("{safe_point}"))
            }
            Command::SafePoint(None) => {
                let response = s.gc_safe_point();
                self.format_response(response, |safe_point| format!("{safe_point}"))
            }
            Command::TxnSafePoint { target, keyspace } => {
                let response = match *keyspace {
                    Some(id) => s.advance_keyspace_txn_safe_point(now, id, TimeStamp(*target)),
                    None => s.advance_txn_safe_point(now, TimeStamp(*target)),
                };
                self.format_response(response, |advanced| format_advance(&advanced))
            }
            Command::GcSafePoint { target, keyspace } => {
                let response = match *keyspace {
                    Some(id) => s.advance_keyspace_gc_safe_point(id, TimeStamp(*target)),
                    None => s.advance_gc_safe_point(now, TimeStamp(*target)),
                };
                self.format_response(response, |advanced| format_advance(&advanced))
            }
            Command::KeyspaceGc(id) => {
                let config = [("gc_management_type".into(), "keyspace_level".into())].into();
                let response = s.create_keyspace(now, &format!("k{id}"), Some(*id), config);
                self.format_response(response, |_| "ok".into())
            }
            Command::SyncStore { keyspace, at } => {
                let known = keyspace.iter().map(|id| (*id, TimeStamp(*at))).collect();
                let response = s.sync_safe_points(&known);
                self.format_response(response, |all| {
                    let own =
                        all.keyspaces.iter().map(|(id, ts)| format!(", keyspace {id} at {ts}"));
                    format!("cluster at {}{}", all.cluster, own.collect::<String>())
                })
            }
            _ => unreachable!("not a safe point command"),
        }
    }

    fn execute_barrier(&mut self, command: &Command) -> Fallible<String> {
        let now = self.now;
        let s = &mut self.scheduler;

        Ok(match command {
            Command::Barrier { name, at: 0, .. } => {
                let response = s.remove_gc_barrier(now, name.as_bytes());
                self.format_response(response, |removed| {
                    removed.map_or("not found".into(), |barrier| format_barrier(&barrier))
                })
            }
            Command::Barrier { name, ttl, at } => {
                let response = s.put_gc_barrier(now, name.as_bytes(), *ttl, TimeStamp(*at));
                self.format_response(response, |barrier| format_barrier(&barrier))
            }
            Command::GcState => {
                let response = s.gc_state(now);
                self.format_response(response, |state| format_gc_state(&state))
            }
            Command::Service { name, ttl, safe_point } => {
                let ttl = match ttl.as_deref() {
                    None | Some("never") => i64::MAX,
                    Some(ttl) => ttl.parse()?,
                };
                let response =
                    s.update_service_safe_point(now, name.as_bytes(), ttl, TimeStamp(*safe_point));
                self.format_response(response, |min| format_minimum(&min))
            }
            _ => unreachable!("not a barrier command"),
        })
    }
}

/// A list of voters. Scripts write each peer as `PEER_ID@STORE_ID` and separate peers with slashes,
/// as in `11@1/12@2`.
#[derive(Clone, Default)]
struct Peers(Vec<Peer>);

impl std::str::FromStr for Peers {
    type Err = String;

    fn from_str(text: &str) -> Result<Peers, String> {
        let peer = |text: &str| -> Option<Peer> {
            let (id, store) = text.split_once('@')?;
            let id = PeerId(id.parse().ok()?);
            let store_id = StoreId(store.parse().ok()?);
            Some(Peer { id, store_id, role: PeerRole::Voter })
        };
        let items = text.split('/').filter(|text| !text.is_empty());
        items
            .map(|text| peer(text).ok_or(format!("invalid peer: {text}")))
            .collect::<Result<_, _>>()
            .map(Peers)
    }
}

fn parse_epoch(text: &str) -> Result<RegionEpoch, Box<dyn Error>> {
    let (conf_ver, version) =
        text.split_once('/').ok_or("invalid epoch: expected CONF_VER/VERSION")?;
    Ok(RegionEpoch { conf_ver: conf_ver.parse()?, version: version.parse()? })
}

fn new_store(id: u64) -> Store {
    Store { id: StoreId(id), address: format!("host{id}"), ..Store::default() }
}

fn format_gc_state(GcState { txn_safe_point, gc_safe_point, barriers, .. }: &GcState) -> String {
    let barriers: Vec<_> = barriers.iter().map(format_barrier).collect();
    let barriers = if barriers.is_empty() { "none".to_owned() } else { barriers.join(", ") };
    format!("txn {txn_safe_point}, GC {gc_safe_point}, barriers: {barriers}")
}

fn format_minimum(min: &ServiceSafePoint) -> String {
    let ttl = match min.ttl_seconds {
        seconds if seconds > 1 << 40 => "never".to_owned(),
        seconds => format!("{seconds} s"),
    };
    format!("minimum: {} from {}, expires: {ttl}", min.safe_point, key::display(&min.service))
}

fn format_barrier(barrier: &ServiceSafePoint) -> String {
    let ServiceSafePoint { service, safe_point, ttl_seconds } = barrier;
    format!("{} at {safe_point} for {ttl_seconds} s", key::display(service))
}

fn format_advance(SafePointAdvance { old, new, blocker }: &SafePointAdvance) -> String {
    let blocker_suffix =
        blocker.as_ref().map(|barrier| format!(", blocked by {}", format_barrier(barrier)));
    format!("from {old} to {new}{}", blocker_suffix.unwrap_or_default())
}

fn format_timestamp(ts: TimeStamp) -> String {
    format!("{}.{}", ts.physical_ms(), ts.logical())
}

fn format_store(store: &Store) -> String {
    let version = if store.version.is_empty() {
        String::new()
    } else {
        format!(" version {}", store.version)
    };
    format!("store {} {} at {}{version}", store.id, store.state.name(), store.address)
}

fn format_store_info(info: &StoreInfo) -> String {
    let mut out = format_store(&info.store);
    if let Some(stats) = &info.stats {
        write!(out, ", available {} at {}", stats.available, info.last_heartbeat.unwrap().wall_ms)
            .unwrap();
    }

    let counts = info.regions;
    if counts != scheduler::StoreRegions::default() {
        write!(
            out,
            ", {} regions ({} bytes), {} leaders ({} bytes), {} pending",
            counts.regions,
            counts.region_bytes,
            counts.leaders,
            counts.leader_bytes,
            counts.pending
        )
        .unwrap();
    }
    out
}

fn format_peers(peers: &[Peer]) -> String {
    peers.iter().map(|peer| format!("{}@{}", peer.id, peer.store_id)).collect::<Vec<_>>().join(" ")
}

fn format_region(region: &Region, leader: Option<Peer>) -> String {
    let bound = |bytes: &[u8], open: &str| {
        if bytes.is_empty() { open.to_owned() } else { key::display(bytes) }
    };
    let leader = leader
        .map_or("no leader".to_owned(), |leader| format!("leader {}", format_peers(&[leader])));
    format!(
        "region {} [{}, {}) epoch {} peers {} {leader}",
        region.id,
        bound(&region.range.start, "-∞"),
        bound(&region.range.end, "+∞"),
        region.epoch,
        format_peers(&region.peers)
    )
}

fn format_region_info(info: &Arc<RegionInfo>) -> String {
    let mut out = format_region(&info.region, info.leader);
    if !info.pending_peers.is_empty() {
        write!(out, " pending {}", format_peers(&info.pending_peers)).unwrap();
    }
    if info.approximate_size > 0 {
        write!(out, " {} bytes", info.approximate_size).unwrap();
    }
    out
}

fn format_optional_region(found: Option<&Arc<RegionInfo>>) -> String {
    found.map_or("none".into(), format_region_info)
}

fn format_record(record: &Record) -> String {
    match record {
        Record::Created { cluster_id, api_mode } => {
            format!("cluster {cluster_id} created, api {api_mode}")
        }
        Record::Bootstrapped => "bootstrapped".into(),
        Record::StorePut(store) => format_store(store),
        Record::RegionPut { region, leader } => format_region(region, *leader),
        Record::ConfigPut(config) => format!("config max_peer_count={}", config.max_peer_count),
        Record::KeyModeReleased => "key mode released".to_owned(),
        Record::KeyModePinned(mode) => format!("key mode {mode}"),
        Record::IdWindow { end } => format!("id window up to {end}"),
        Record::TsoWindow { end_ms } => format!("timestamp window up to {end_ms}"),
        Record::GcSafePoint(safe_point) => format!("GC safe point {safe_point}"),
        Record::ServiceSafePointPut { service, safe_point, expires_at } => {
            let until = if *expires_at > 1 << 40 {
                "forever".to_owned()
            } else {
                format!("until {expires_at} s")
            };
            format!("service {} at {safe_point} {until}", key::display(service))
        }
        Record::ServiceSafePointRemoved { service } => {
            format!("service {} removed", key::display(service))
        }
        Record::StorePurged { store } => format!("store {store} purged"),
        Record::SettingPut { name, value } => format!("setting {name}={value}"),
        Record::InitialLevel(level) => format!("initial feature level {level}"),
        Record::LevelRaised(level) => format!("feature level {level}"),
        Record::StoreIncarnation { store, counter, .. } => {
            format!("store {store} incarnation {counter}")
        }
        Record::ClockCorrected(correction) => format!("{correction:?}"),
        Record::MemberPut(member) => format!("{member:?}"),
        Record::MemberRemoved { id } => format!("member {id} removed"),
        Record::KeyspacePut(keyspace) => format!("{keyspace:?}"),
        Record::ApiModeChosen(mode) => format!("API mode {mode}"),
        Record::Etcd(change) => format!("etcd {change:?}"),
        Record::Metadata(change) => format!("{change:?}"),
        Record::LabelRulePut(rule) => format!("{rule:?}"),
        Record::LabelRuleRemoved { id } => format!("label rule {id} removed"),
        Record::KeyspaceGc { id, state } => {
            format!(
                "keyspace {id}: txn {}, GC {}, inherited {}",
                state.txn, state.gc, state.inherited
            )
        }
    }
}

#[test]
fn golden_scripts() {
    let dirs = fs::read_dir("tests/golden").unwrap().map(|dir| dir.unwrap().path());
    let mut scripts = 0;
    let with_own_runner = ["etcd", "placement"];

    for dir in dirs.filter(|dir| !with_own_runner.iter().any(|name| dir.ends_with(name))) {
        for script in fs::read_dir(dir).unwrap() {
            let path = script.unwrap().path();
            let text = fs::read_to_string(&path).unwrap();
            assert!(
                text.starts_with("# "),
                "{} must start with a comment that states the tested property",
                path.display()
            );
            println!("{}", path.display());
            goldenscript::run(&mut World::new(ApiMode::V1), &path).unwrap();
            scripts += 1;
        }
    }

    assert!(scripts >= 25, "only {scripts} scripts were found");
}
