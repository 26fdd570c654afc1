//! Tests the applier's batches and invariants, and that a region's GC safe point is persisted and inherited.

use std::{path::Path, sync::Arc};

use engine::{ColumnFamily, Engine, MemoryEngine, WriteBatch};
use raft::{Entry, EntryKind};
use runtime::{Fs, sim::SimFs};
use types::{
    Bytes, Cf, KeyRange, Modify, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId,
    TimeStamp, sync::Mutex,
};

use super::{AppliedRegion, Applier, Changes, StateMachine, Task};
use crate::{
    Error, MergeState,
    command::{AdminCommand, Payload, SplitChild},
    invariants::assert_violation,
    snapshot::Snapshots,
    state::{self, ApplyState, PeerState, RegionState},
};

/// A state machine that treats each command as a new safe point. It records the safe points of
/// installed snapshots.
#[derive(Clone, Default)]
struct SafePointMachine(Arc<Mutex<Vec<TimeStamp>>>);

impl StateMachine for SafePointMachine {
    type Response = ();

    fn apply(&mut self, command: &Bytes, changes: &mut Changes<'_>) -> engine::Result<()> {
        let safe_point = command[..].try_into().expect("command should be an 8-byte safe point");
        changes.raise_safe_point(TimeStamp(u64::from_be_bytes(safe_point)));
        Ok(())
    }

    fn before_install(&mut self, safe_point: TimeStamp) {
        self.0.lock().push(safe_point);
    }
}

const LOCAL_PEER: PeerId = PeerId(10);

fn region() -> Region {
    Region {
        id: RegionId(1),
        epoch: RegionEpoch::FIRST,
        peers: vec![Peer { id: LOCAL_PEER, store_id: StoreId(1), role: PeerRole::Voter }],
        ..Region::default()
    }
}

/// Creates an applier with one registered region. Returns the applier and its engine.
fn applier() -> (Applier<SafePointMachine>, MemoryEngine) {
    let engine = MemoryEngine::new();
    let mut batch = WriteBatch::new();
    let state = RegionState { state: PeerState::Normal, region: region() };
    state::put_region_state(&mut batch, &state);
    state::put_apply_state(&mut batch, RegionId(1), ApplyState::FIRST);
    engine.write(batch).unwrap();
    (restarted(&engine), engine)
}

fn restarted(engine: &MemoryEngine) -> Applier<SafePointMachine> {
    let mut applier = Applier::new(Arc::new(engine.clone()), SafePointMachine::default());
    let region = state::region_state(&*engine.snapshot().unwrap(), RegionId(1)).unwrap().unwrap();
    let applied = state::apply_state(&*engine.snapshot().unwrap(), RegionId(1)).unwrap().unwrap();
    applier
        .apply(vec![Task::Register { region: region.region.into(), peer_id: LOCAL_PEER, applied }])
        .unwrap();
    applier
}

fn entry(index: u64, payload: &Payload) -> Entry {
    Entry { term: 5, index, kind: EntryKind::Normal, data: payload.encode() }
}

fn raise_entry(index: u64, safe_point: u64) -> Entry {
    let command = Bytes::copy_from_slice(&safe_point.to_be_bytes());
    entry(index, &Payload::Write { version: 1, command })
}

fn apply(applier: &mut Applier<SafePointMachine>, entries: Vec<Entry>) {
    applier
        .apply(vec![Task::Entries { region_id: RegionId(1), peer_id: LOCAL_PEER, entries }])
        .unwrap();
}

fn safe_point(engine: &MemoryEngine, region: u64) -> u64 {
    state::safe_point(&*engine.snapshot().unwrap(), RegionId(region)).unwrap().0
}

#[test]
fn safe_point_is_monotonic_across_restarts() {
    let (mut applier, engine) = applier();
    assert_eq!(safe_point(&engine, 1), 0);
    apply(&mut applier, vec![raise_entry(6, 20), raise_entry(7, 10)]);
    assert_eq!(safe_point(&engine, 1), 20);
    let mut applier = restarted(&engine);
    apply(&mut applier, vec![raise_entry(8, 15)]);
    assert_eq!(safe_point(&engine, 1), 20, "the safe point should be loaded on restart");
    apply(&mut applier, vec![raise_entry(9, 25)]);
    assert_eq!(safe_point(&engine, 1), 25);
}

#[test]
fn split_children_inherit_safe_point() {
    let (mut applier, engine) = applier();
    let child = SplitChild {
        start: Bytes::from_static(b"m"),
        region_id: RegionId(2),
        peer_ids: vec![PeerId(20)],
    };
    let command = AdminCommand::Split { children: vec![child] };
    let split = Payload::Admin { epoch: RegionEpoch::FIRST, command };
    // Apply both entries in one batch, so that the safe point is not in the engine yet when the
    // region splits.
    apply(&mut applier, vec![raise_entry(6, 20), entry(7, &split)]);
    assert_eq!((safe_point(&engine, 1), safe_point(&engine, 2)), (20, 20));
    let newest = state::newest_safe_point(&*engine.snapshot().unwrap()).unwrap();
    assert_eq!(newest, TimeStamp(20));
}

#[test]
fn snapshot_install_restores_and_reports_safe_point() {
    let (mut sender, engine) = applier();
    apply(&mut sender, vec![raise_entry(6, 20)]);
    let fs = SimFs::new();
    fs.create_dir_all(Path::new("/store")).unwrap();
    let dir = Path::new("/store/snapshots");
    let snapshots = Snapshots::open(Arc::new(fs), dir, Arc::new(engine)).unwrap();
    let generated = snapshots.generate(RegionId(1)).unwrap().unwrap();
    let bytes = snapshots.send(&generated).unwrap().read_all().unwrap();
    snapshots.receive_all(&generated, &bytes).unwrap();
    let found = snapshots.find_received(RegionId(1), generated.applied).unwrap();
    assert_eq!(found, Some(generated.clone()));

    let engine = MemoryEngine::new();
    let machine = SafePointMachine::default();
    let installed = machine.clone();
    let mut receiver = Applier::new(Arc::new(engine.clone()), machine);
    receiver.apply(vec![snapshots.install_task(LOCAL_PEER, generated)]).unwrap();
    let result = receiver.take_jobs().remove(0).run(&engine);
    receiver.apply(vec![Task::Finish(result)]).unwrap();
    assert_eq!(safe_point(&engine, 1), 20);
    assert_eq!(*installed.0.lock(), [TimeStamp(20)]);
}

#[test]
fn missing_entry_is_an_error() {
    let (mut applier, engine) = applier();
    let entries = vec![raise_entry(7, 20)];
    let result =
        applier.apply(vec![Task::Entries { region_id: RegionId(1), peer_id: LOCAL_PEER, entries }]);

    assert!(matches!(result, Err(Error::Gap { applied: 5, base: 6, .. })), "{result:?}");
    assert_eq!(safe_point(&engine, 1), 0);
}

/// A state machine whose commands put ten keys. It records the applied index that the engine has
/// before each command, and checks that the engine has exactly the keys of that index.
struct TenKeysMachine(MemoryEngine, Vec<u64>);

impl StateMachine for TenKeysMachine {
    type Response = ();

    fn apply(&mut self, _: &Bytes, changes: &mut Changes<'_>) -> engine::Result<()> {
        let key = |index: u64, n: u64| Bytes::from(format!("{index}/{n}"));
        let (region, index) = changes.position();
        let snapshot = self.0.snapshot()?;
        let applied = state::apply_state(&*snapshot, region).unwrap().unwrap().index;
        for earlier in ApplyState::FIRST.index + 1..index {
            let is_stored = snapshot.get(ColumnFamily::Default, &key(earlier, 9))?.is_some();
            assert_eq!(is_stored, earlier <= applied);
        }
        self.1.push(applied);

        for n in 0..10 {
            changes.push(Modify::Put { cf: Cf::Default, key: key(index, n), value: Bytes::new() });
        }
        Ok(())
    }
}

#[test]
fn many_entries_of_one_region_are_written_in_short_batches() {
    let (_, engine) = applier();
    let mut applier = Applier::new(Arc::new(engine.clone()), TenKeysMachine(engine, Vec::new()));
    let applied = ApplyState::FIRST;
    let entries = (6..46).map(|index| raise_entry(index, 0)).collect();
    let tasks = [
        Task::Register { region: region().into(), peer_id: LOCAL_PEER, applied },
        Task::Entries { region_id: RegionId(1), peer_id: LOCAL_PEER, entries },
    ];
    applier.apply(tasks).unwrap();

    applier.machine.1.dedup();
    assert_eq!(applier.machine.1, [5, 18, 31, 44], "a batch should end after 13 entries");
}

/// A state machine for which the safe point 99 needs data that is never in memory.
struct ColdMachine;

impl StateMachine for ColdMachine {
    type Response = ();

    fn apply(&mut self, command: &Bytes, changes: &mut Changes<'_>) -> engine::Result<()> {
        if command[7] == 99 && !runtime::blocking::may_wait() {
            return Err(engine::Error::NotInMemory);
        }
        SafePointMachine::default().apply(command, changes)
    }
}

#[test]
fn cold_command_delays_only_the_later_entries_of_its_region() {
    let engine = MemoryEngine::new();
    let mut applier = Applier::new(Arc::new(engine.clone()), ColdMachine);
    let register = |id, range| Task::Register {
        region: Region { id: RegionId(id), range, ..region() }.into(),
        peer_id: LOCAL_PEER,
        applied: ApplyState::FIRST,
    };
    let entries =
        |id, entries| Task::Entries { region_id: RegionId(id), peer_id: LOCAL_PEER, entries };

    let tasks = vec![
        register(1, KeyRange::new("", "m")),
        register(2, KeyRange::new("m", "")),
        entries(1, vec![raise_entry(6, 20), raise_entry(7, 99)]),
        entries(1, vec![raise_entry(8, 100)]),
        entries(2, vec![raise_entry(6, 30)]),
    ];
    applier.apply(tasks).unwrap();
    assert_eq!((safe_point(&engine, 1), safe_point(&engine, 2)), (20, 30));

    applier.take_prefetch().unwrap().run(&engine).unwrap();
    assert!(applier.take_prefetch().is_none(), "the prefetch is still in flight");
    applier.apply(vec![Task::Prefetched]).unwrap();
    assert_eq!(safe_point(&engine, 1), 100);
}

/// Checks a valid applier after `plant` has changed it.
fn check_after(plant: impl FnOnce(&mut Applier<SafePointMachine>)) -> Result<(), String> {
    let (mut applier, _) = applier();
    apply(&mut applier, vec![raise_entry(6, 20)]);
    assert_eq!(applier.check_invariants(), Ok(()));

    plant(&mut applier);
    applier.check_invariants()
}

fn check_replica_after(plant: fn(&mut AppliedRegion)) -> Result<(), String> {
    check_after(|applier| plant(applier.regions.get_mut(&RegionId(1)).unwrap()))
}

/// Returns a region that overlaps [`region`].
fn other_region() -> Region {
    Region { id: RegionId(2), range: KeyRange::new("m", ""), ..region() }
}

#[test]
fn invariants_find_an_inconsistent_applier() {
    assert_violation(check_after(|applier| applier.put_region(&region())), "not in the engine");

    let overlap = check_after(|applier| {
        applier.register(other_region().into(), LOCAL_PEER, ApplyState::FIRST).unwrap();
    });
    assert_violation(overlap, "regions 1 and 2 overlap");

    let two_jobs = check_after(|applier| {
        applier.deferred.on_job_started(vec![RegionId(2)]);
        applier.deferred.on_job_started(vec![RegionId(2)]);
    });
    assert_violation(two_jobs, "are busy");
}

#[test]
fn invariants_find_an_inconsistent_replica() {
    assert_violation(check_replica_after(|replica| replica.peer_id = PeerId(11)), "not a member");
    assert_violation(check_replica_after(|replica| replica.applied.index = 0), "first index");

    let wrong_id = check_replica_after(|replica| replica.region = other_region().into());
    assert_violation(wrong_id, "is registered as");

    let distant_source = check_replica_after(|replica| {
        replica.merge = Some(Box::new(MergeState::Target { source: other_region(), index: 6 }));
    });
    assert_violation(distant_source, "not adjacent");
}
