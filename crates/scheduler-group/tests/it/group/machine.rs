//! A simulated machine that runs one scheduler member, with its own disk and clocks.

use std::{path::Path, sync::Arc, time::Duration};

use runtime::{Fs, Rng, sim::SimFs};
use scheduler::{Member, Now, Record, ScheduleConfig, Scheduler};
use scheduler_group::{
    PersistedState, Replicated, Settings, Task,
    storage::{Recovered, Storage},
};
use types::{ApiMode, ClusterId};

const CLUSTER: ClusterId = ClusterId(7);
/// The log compaction threshold. It is small so that the scripts exercise snapshots.
const LOG_BYTES: u64 = 400;
/// The wall-clock time at the start of a script, in Unix milliseconds.
pub(crate) const START_MS: u64 = 1000 * 3_600_000;

/// A simulated machine.
pub(crate) struct Machine {
    disk: SimFs,
    /// The member whose data is on the disk, or `None` if the disk is empty.
    member: Option<Member>,
    /// The running process, or `None` if the machine is down.
    pub(crate) process: Option<Process>,
    /// The offset of the wall clock from true time, in milliseconds.
    pub(crate) wall_offset_ms: i64,
    /// The rate of the monotonic clock, in thousandths of true time.
    rate: u64,
}

/// A running scheduler member.
pub(crate) struct Process {
    pub(crate) core: Replicated,
    pub(crate) storage: Storage,
    /// The disk write that is in flight.
    pub(crate) task: Option<Task>,
}

fn dir() -> &'static Path {
    Path::new("/s")
}

impl Machine {
    pub(crate) fn new(seed: u64) -> Machine {
        Machine {
            disk: empty_disk(),
            member: None,
            process: None,
            wall_offset_ms: 0,
            rate: Rng::new(seed).range(970..=1030),
        }
    }

    /// Returns this machine's clock readings at the given true time.
    pub(crate) fn now(&self, time: Duration) -> Now {
        let wall_ms = START_MS + time.as_millis() as u64;
        let monotonic = time * u32::try_from(self.rate).unwrap() / 1000;
        Now { monotonic, wall_ms: wall_ms.saturating_add_signed(self.wall_offset_ms) }
    }

    fn fs(&self) -> Arc<dyn Fs> {
        Arc::new(self.disk.clone())
    }

    /// Initializes the disk as the first member of a new cluster.
    pub(crate) fn create_cluster(&mut self, member: Member) {
        let scheduler = Scheduler::new(CLUSTER, ApiMode::V1);
        let records = scheduler.snapshot();
        let position = scheduler.position();
        Storage::create(self.fs(), dir(), &records, position, LOG_BYTES).unwrap();
        self.member = Some(member);
    }

    /// Wipes the disk and initializes it for a member that was added to a group.
    pub(crate) fn join(&mut self, member: Member) {
        self.disk = empty_disk();
        let records = [Record::Created { cluster_id: CLUSTER, api_mode: ApiMode::V1 }];
        Storage::create_joining(self.fs(), dir(), &records, LOG_BYTES).unwrap();
        self.member = Some(member);
    }

    /// Starts the member from the state on disk.
    pub(crate) fn start(&mut self, time: Duration, rng: &mut Rng) {
        let settings = Settings {
            member: self.member.clone().unwrap(),
            schedule: ScheduleConfig::default(),
            apply_settings: |_, _| {},
            recover_from_stores: false,
            rng: rng.fork(),
        };
        let (storage, persisted) =
            rebuild_state(Storage::open(self.fs(), dir(), LOG_BYTES).unwrap());
        let core = Replicated::new(persisted, settings, self.now(time)).unwrap();
        self.process = Some(Process { core, storage, task: None });
    }

    /// Kills the process. An in-flight disk write completes, but the member is not notified.
    pub(crate) fn kill(&mut self) {
        let Some(Process { mut storage, task, .. }) = self.process.take() else { return };
        if let Some(task) = task {
            let _ = task.perform(&mut storage);
        }
    }
}

impl Process {
    /// Reloads a deposed leader from disk.
    pub(crate) fn reload(mut self, now: Now) -> Process {
        let (storage, persisted) = rebuild_state(self.storage.reopen().unwrap());
        self.core.reload(persisted, now).unwrap();
        Process { core: self.core, storage, task: None }
    }
}

fn empty_disk() -> SimFs {
    let disk = SimFs::new();
    disk.create_dir_all(dir()).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    disk
}

fn rebuild_state(recovered: Recovered) -> (Storage, PersistedState) {
    let Recovered { storage, records, position, group, .. } = recovered;
    let scheduler = Scheduler::recover(records, position).unwrap();
    (storage, PersistedState { scheduler, group })
}
