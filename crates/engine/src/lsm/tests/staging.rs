//! Tests of stages and their ingestion.

use super::{faults::Machine, *};

#[test]
fn ingestion_replaces_cached_buffered_and_stored_pairs_without_a_rewrite() {
    for cf in [ColumnFamily::Default, ColumnFamily::Lock] {
        let mut machine = Machine::new();
        machine.cf = cf;
        machine.put_and_sync((0..600).step_by(2));
        let pairs = machine.stage((0..600).step_by(3)).unwrap();
        machine.put(95..105);
        machine.probe(90..110);

        let ssts = machine.ssts().len();
        machine.ingest(&range(100..500), &pairs).unwrap();
        assert_eq!(machine.ssts().len(), ssts + 1, "only the buffer is flushed");
        machine.probe(90..110);
        machine.check();
    }
}

#[test]
fn change_tracking_finds_pairs_that_were_staged_earlier() {
    for restarts in [false, true] {
        let mut machine = Machine::new();
        let pairs = machine.stage(0..10).unwrap();
        if restarts {
            machine.lose_power();
        }
        machine.put_and_sync([50]);
        let sequence = |machine: &Machine| machine.engine.snapshot().unwrap().sequence();
        let changed = |machine: &Machine, since| {
            let changes = machine.engine.snapshot().unwrap().since(since).unwrap();
            keys(&*changes, CF, &range(0..10)).len()
        };

        let before = sequence(&machine);
        machine.ingest(&range(0..10), &pairs).unwrap();
        machine.engine.unstage("s").unwrap();
        machine.put_and_sync([51]);
        assert_eq!(changed(&machine, before), 10);
        assert_eq!(changed(&machine, sequence(&machine)), 0);
    }
}

#[test]
fn installation_resumes_after_a_power_failure_at_any_point() {
    for operations in 0.. {
        let mut machine = Machine::new();
        machine.put_and_sync(0..100);
        machine.fs.cut_power_after(operations);
        let staged = machine.stage(50..250);
        let ingested = staged.clone().and_then(|pairs| machine.ingest(&range(40..300), &pairs));
        let is_done = ingested.is_ok() && machine.engine.unstage("s").is_ok();

        machine.lose_power();
        machine.engine.compact().unwrap();
        if let Ok(pairs) = staged
            && (ingested.is_err() || machine.engine.staged() == ["s"])
        {
            assert!(!is_done);
            machine.ingest(&range(40..300), &pairs).unwrap();
        }
        machine.engine.unstage("s").unwrap();
        machine.settle();
        machine.scan(&KeyRange::all()).unwrap();

        let in_use = machine.engine.statistics().tables.unwrap()[CF as usize].ssts;
        assert_eq!(machine.ssts().len() as u64, in_use);
        if is_done {
            break;
        }
    }
}

#[test]
fn failed_stage_leaves_nothing_behind() {
    let mut machine = Machine::new();
    let mut stager = machine.engine.stage("s").unwrap().unwrap();
    stager.put(CF, key(1), Bytes::new()).unwrap();
    assert!(stager.put(CF, key(1), Bytes::new()).is_err());
    drop(stager);
    assert!(machine.engine.stage("a.b").is_err());

    machine.leave_free(30_000);
    assert!(matches!(machine.stage(0..1_000), Err(Error::DiskFull { .. })));
    assert!(machine.engine.ingest("s", &[]).is_err());
    machine.settle();
    assert!(machine.ssts().is_empty() && machine.engine.staged().is_empty());
}
