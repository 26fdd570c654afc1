//! The facade over the components, and the only writer of the log.
//!
//! A component validates a request and returns records. [`Scheduler::commit`] applies each record
//! through the same code that replays the log, so a leader and its followers cannot diverge. If a
//! request must read its own records, the facade calls the component again after the commit.
//!
//! The submodules have one method per request type. See the crate documentation for when a
//! [`Response`](crate::Response) may be sent.

mod cluster;
mod etcd;
mod gc;
mod metadata;
pub(crate) mod migration;
mod regions;
mod rules;
mod schedule;
mod stores;
mod time;

use std::sync::Arc;

use runtime::Rng;
use types::{ApiMode, ClusterId, FeatureLevel, marks::mutant};

use crate::{
    LogPosition, MetadataChange, Now, Record, RegionInfo, Result,
    cluster::Cluster,
    etcd::Etcd,
    extension::Settings,
    gc::Gc,
    key_mode::Releaser,
    member::Members,
    metadata::{Keyspaces, Metadata},
    rules::{Rules, affects_policies},
    schedule::Schedule,
    stores::Stores,
    time::Time,
};

/// The scheduler's state machine.
#[derive(Debug)]
pub struct Scheduler {
    cluster_id: ClusterId,
    cluster: Cluster,
    time: Time,
    gc: Gc,
    stores: Stores,
    rules: Rules,
    schedule: Schedule,
    releaser: Releaser,
    keyspaces: Keyspaces,
    etcd: Etcd,
    metadata: Metadata,
    settings: Settings,
    members: Members,
    /// The records that still have to be written to the log. The caller collects them with
    /// `take_outbox`.
    outbox: Vec<Record>,
    /// The end of the log, including the records in the outbox.
    position: LogPosition,
    depends_on: Dependencies,
}

/// The log position of the last change to each part of the state.
#[derive(Debug, Default)]
struct Dependencies {
    bootstrap: LogPosition,
    /// The last change to stores, settings, keyspaces or the key mode. These change rarely enough
    /// to share one position.
    cluster: LogPosition,
    /// The last change to a region. Acknowledgements of region heartbeats and split reports wait
    /// for this position. Region queries wait only for `bootstrap`.
    regions: LogPosition,
    safe_points: LogPosition,
    /// The last change to the keys or leases of the etcd API.
    etcd: LogPosition,
    /// The last change to the metadata or the region label rules.
    metadata: LogPosition,
}

/// A copy of the persistent state, which shares the regions with the scheduler.
#[derive(Debug)]
pub struct StateCopy {
    records: Vec<Record>,
    regions: Vec<Arc<RegionInfo>>,
    /// The place of the regions among the other records.
    regions_index: usize,
}

impl StateCopy {
    /// Returns the records that reproduce the state.
    pub fn to_records(&self) -> Vec<Record> {
        let (before, after) = self.records.split_at(self.regions_index);
        let put = |info: &Arc<RegionInfo>| Record::RegionPut {
            region: info.region.clone(),
            leader: info.leader,
        };
        before.iter().cloned().chain(self.regions.iter().map(put)).chain(after.to_vec()).collect()
    }

    /// Returns the API mode of the state.
    pub fn api_mode(&self) -> Option<ApiMode> {
        match self.records.first() {
            Some(Record::Created { api_mode, .. }) => Some(*api_mode),
            _ => None,
        }
    }
}

impl From<Vec<Record>> for StateCopy {
    fn from(records: Vec<Record>) -> StateCopy {
        StateCopy { regions_index: records.len(), records, regions: Vec::new() }
    }
}

impl Scheduler {
    /// Creates the scheduler of a new cluster. The outbox is empty, so the caller must persist a
    /// [`snapshot`](Scheduler::snapshot).
    pub fn new(cluster_id: ClusterId, api_mode: ApiMode) -> Scheduler {
        let mut scheduler = Scheduler::empty(cluster_id, api_mode);
        scheduler.cluster.level = FeatureLevel::OLDEST;
        scheduler.cluster.initial_level = Some(FeatureLevel::OLDEST);
        scheduler
    }

    /// Returns the state after the `Created` record.
    pub(crate) fn empty(cluster_id: ClusterId, api_mode: ApiMode) -> Scheduler {
        Scheduler {
            cluster_id,
            cluster: Cluster { api_mode, ..Cluster::default() },
            time: Time::default(),
            gc: Gc::default(),
            stores: Stores::default(),
            rules: Rules::default(),
            schedule: Schedule::new(Rng::new(cluster_id.0)),
            releaser: Releaser::default(),
            keyspaces: Keyspaces::default(),
            etcd: Etcd::default(),
            metadata: Metadata::default(),
            settings: Settings::new(),
            members: Members::default(),
            outbox: Vec::new(),
            position: LogPosition(1),
            depends_on: Dependencies::default(),
        }
    }

    /// Rebuilds the state from the records of a snapshot followed by those of the log. `position`
    /// is the end of the log, and everything up to it is considered durable.
    ///
    /// # Errors
    /// Returns a description of the problem if the records are inconsistent.
    pub fn recover(
        records: impl IntoIterator<Item = Record>,
        position: LogPosition,
    ) -> Result<Scheduler, String> {
        let mut records = records.into_iter();
        let Some(Record::Created { cluster_id, api_mode }) = records.next() else {
            return Err("the first record is not a cluster creation record".into());
        };

        let mut scheduler = Scheduler::empty(cluster_id, api_mode);
        for record in records {
            scheduler.apply(&record)?;
        }

        scheduler.time.restart();
        scheduler.position = position;
        Ok(scheduler)
    }

    /// Returns a compacted sequence of records that reproduces this state. These records can
    /// replace the log up to [`position`](Scheduler::position).
    pub fn snapshot(&self) -> Vec<Record> {
        self.copy_state().to_records()
    }

    /// Like [`snapshot`](Scheduler::snapshot), but leaves most of the work until the caller has
    /// released its lock.
    pub fn copy_state(&self) -> StateCopy {
        let mut records = self.cluster.snapshot(self.cluster_id);
        records.extend(self.stores.snapshot());
        let regions_index = records.len();

        records.extend(self.time.snapshot());
        records.extend(self.gc.safe_points().snapshot());

        let settings = self.settings.iter().map(|(name, value)| (name.clone(), value.clone()));
        records.extend(settings.map(|(name, value)| Record::SettingPut { name, value }));
        records.extend(self.keyspaces.persisted().cloned().map(Record::KeyspacePut));
        records.extend(self.etcd.snapshot().into_iter().map(Record::Etcd));
        records.extend(self.metadata.snapshot(&self.rules).map(Record::Metadata));
        let label_rules = self.rules.labels().rules();
        records.extend(label_rules.map(|rule| Record::LabelRulePut((**rule).clone())));

        records.extend(self.members.snapshot());
        StateCopy {
            records,
            regions: self.cluster.regions.iter().cloned().collect(),
            regions_index,
        }
    }

    /// Returns the end of the log, including the records in the outbox.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Takes the records produced since the last call. The records of one request must be persisted
    /// atomically.
    pub fn take_outbox(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.outbox)
    }

    /// Runs periodic work. It extends the TSO window in advance, so that requests need not wait for
    /// an fsync, and runs the scheduling loop. The caller must call this every
    /// [`TSO_UPDATE_INTERVAL`](types::limits::TSO_UPDATE_INTERVAL), and then collect operator steps
    /// with [`take_dispatched_steps`](Scheduler::take_dispatched_steps).
    pub fn tick(&mut self, now: Now) {
        self.tick_time(now);
        self.tick_etcd(now);
        self.expire_labels(now);
        self.tick_placement(now.monotonic);
    }

    /// Applies a committed record that was proposed by the scheduler leader.
    ///
    /// # Errors
    /// Returns a description of the problem if the record is inconsistent with the state.
    pub fn apply_committed(&mut self, record: &Record, now: Now) -> Result<(), String> {
        self.apply(record)?;
        self.position.0 += 1;
        if let Record::TsoWindow { end_ms } = record {
            self.time.observe_window(now, *end_ms);
        }
        Ok(())
    }

    /// Prepares this scheduler to serve as the leader. Skips the rest of the ID and TSO windows,
    /// since the previous leader may have allocated from them. Also migrates the state of an
    /// earlier release, so the caller must take the outbox afterwards.
    pub fn become_leader(&mut self) {
        self.etcd.become_leader();
        self.stores.forget_token_polls();
        self.releaser.cancel();
        if !mutant!("new_leader_reuses_id_window") {
            self.time.restart();
        }
        self.migrate();
    }

    /// Applies a record and queues it in the outbox to be written to the log. Skips a setting
    /// that already has its value.
    pub(crate) fn commit(&mut self, record: Record) {
        if let Record::SettingPut { name, value } = &record
            && self.settings.get(name) == Some(value)
        {
            return;
        }
        if let Record::StorePut(store) = &record {
            // This setting goes first, so that no prefix of the log lets data onto the store.
            self.commit_all(self.stores.review_exclusive_labels(&self.settings, store));
        }

        let now = self.schedule.now();
        let recorder = self.schedule.recorder();
        recorder.observe_record(&self.cluster, &self.stores, &self.members, &record, now);
        self.position.0 += 1;
        self.apply(&record).expect("a validated request should produce a valid record");

        // Responses that read the changed part of the state must wait for this record.
        let position = self.position;
        let depends_on = &mut self.depends_on;
        match &record {
            Record::IdWindow { .. } | Record::TsoWindow { .. } | Record::ClockCorrected(_) => {
                self.time.on_commit(&record, position);
            }
            Record::GcSafePoint(_)
            | Record::KeyspaceGc { .. }
            | Record::ServiceSafePointPut { .. }
            | Record::ServiceSafePointRemoved { .. } => depends_on.safe_points = position,
            Record::Etcd(_) => depends_on.etcd = position,
            Record::Metadata(_) | Record::LabelRulePut(_) | Record::LabelRuleRemoved { .. } => {
                depends_on.metadata = position;
            }
            Record::Created { .. }
            | Record::ApiModeChosen(_)
            | Record::Bootstrapped
            | Record::StorePut(_)
            | Record::StorePurged { .. }
            | Record::ConfigPut(_)
            | Record::SettingPut { .. }
            | Record::LevelRaised(_)
            | Record::InitialLevel(_)
            | Record::StoreIncarnation { .. }
            | Record::KeyspacePut(_)
            | Record::MemberPut(_)
            | Record::MemberRemoved { .. }
            | Record::KeyModeReleased
            | Record::KeyModePinned(_) => depends_on.cluster = position,
            Record::RegionPut { .. } => depends_on.regions = position,
        }

        if matches!(record, Record::StorePut(_)) {
            self.cancel_forbidden_operators();
        }
        self.outbox.push(record);
    }

    fn commit_all(&mut self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            self.commit(record);
        }
    }

    /// Applies a record. This is the only function that changes the persistent state. It rejects
    /// records that a correct scheduler would never write.
    fn apply(&mut self, record: &Record) -> Result<(), String> {
        if affects_policies(record) {
            self.rules.invalidate();
        }

        match record {
            Record::Created { .. } => return Err("duplicate cluster creation record".into()),
            Record::ApiModeChosen(_)
            | Record::Bootstrapped
            | Record::RegionPut { .. }
            | Record::ConfigPut(_)
            | Record::LevelRaised(_)
            | Record::InitialLevel(_)
            | Record::KeyModePinned(_)
            | Record::KeyModeReleased => self.cluster.apply(record)?,
            Record::IdWindow { .. } | Record::TsoWindow { .. } | Record::ClockCorrected(_) => {
                self.time.apply(record)?;
            }
            Record::GcSafePoint(_)
            | Record::KeyspaceGc { .. }
            | Record::ServiceSafePointPut { .. }
            | Record::ServiceSafePointRemoved { .. } => self.gc.apply(record)?,
            Record::StorePut(_) | Record::StorePurged { .. } | Record::StoreIncarnation { .. } => {
                self.stores.apply(record)?;
            }
            Record::SettingPut { name, value } => {
                // Scheduling reads the evictions too often to decode them each time.
                self.stores.apply(record)?;
                self.settings.insert(name.clone(), value.clone());
            }
            Record::Metadata(
                MetadataChange::RuleGroupPut { .. } | MetadataChange::RulesPut { .. },
            )
            | Record::LabelRulePut(_)
            | Record::LabelRuleRemoved { .. } => self.rules.apply(record),
            Record::Metadata(change) => self.metadata.apply(change),
            Record::KeyspacePut(keyspace) => self.keyspaces.put(keyspace)?,
            Record::Etcd(change) => self.etcd.apply(change)?,
            Record::MemberPut(member) => self.members.put(member),
            Record::MemberRemoved { id } => self.members.remove(*id),
        }
        Ok(())
    }
}
