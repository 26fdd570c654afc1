//! Tests of damaged SSTs and of the scrub.

use runtime::Fs;

use super::{
    faults::{DIR, Machine},
    *,
};

#[test]
fn bad_block_affects_only_its_keys_until_they_are_replaced() {
    for cf in [ColumnFamily::Default, ColumnFamily::Lock, ColumnFamily::Write] {
        let mut machine = Machine::new();
        machine.cf = cf;
        machine.put_and_sync(0..600);
        let sst = machine.corrupt(100);
        machine.restart();

        assert!(machine.get(100).unwrap_err().is_corrupt_data());
        let corrupt = machine.engine.corrupt_ranges();
        assert!(corrupt.len() == 1 && range(96..104).covers(&corrupt[0]), "{corrupt:?}");
        machine.check();

        // The replaced range is readable before the next flush.
        machine.delete_range(&corrupt[0]);
        machine.put([100]);
        assert_eq!(machine.engine.corrupt_ranges(), []);
        machine.engine.snapshot().unwrap().newest(&key(100)).unwrap();
        machine.check();

        machine.settle();
        assert!(!machine.ssts().contains(&sst));
        machine.check();
    }
}

#[test]
fn check_restores_open_ssts_and_reports_the_others() {
    let mut fixture = Fixture::loaded(2_000).reopen();
    let tables = Vec::from_iter(fixture.runs().slices().map(|it| it.table.path().to_owned()));
    assert!(tables.len() > 16, "the check must need several calls");
    let check = |lsm: &Lsm| Vec::from_iter(tables.iter().flat_map(|_| lsm.check_files()));

    // The first pass opens the SSTs.
    assert!(check(&fixture.lsm).is_empty());
    for path in &tables[tables.len() - 2..] {
        fs::remove_file(path).unwrap();
    }
    assert!(matches!(check(&fixture.lsm)[..], [(_, Ok(())), (_, Ok(()))]));

    // Compactions delete SSTs without an alarm.
    for _ in 0..20 {
        fixture.put_random(2_000);
        fixture.settle(Load::Quiet);
        assert!(fixture.lsm.check_files().is_empty());
    }

    let fixture = fixture.reopen();
    let lost = fixture.runs().slices().next().unwrap().clone();
    fs::remove_file(lost.table.path()).unwrap();
    check(&fixture.lsm);
    assert!(matches!(fixture.lsm.check_files()[..], [(_, Err(_))]));
    assert!(lost.table.is_damaged());
}

#[test]
fn sst_that_is_deleted_while_it_is_written_is_not_committed() {
    let fixture = Fixture::new(&options());
    let dir = fixture.lsm.core.files.table_dir(CF);
    let mut pairs = (0..10).map(|number| {
        for path in files(dir) {
            fs::remove_file(path).unwrap();
        }
        (key(number), key(number))
    });

    assert!(matches!(fixture.lsm.load(CF, &mut pairs), Err(Error::DiskFull { .. })));
    assert_eq!(fixture.runs().slices().count(), 0);
    fixture.lsm.check_poison().unwrap();
}

#[test]
fn cached_block_hides_damage_from_neither_a_scan_nor_a_deletion() {
    let mut machine = Machine::with_options(options());
    machine.put_and_sync([1]);
    machine.check();
    machine.corrupt(1);

    let mut scan = machine.engine.snapshot().unwrap().scan(CF, &KeyRange::all()).unwrap();
    assert!(scan.seek_to_first().unwrap_err().is_corrupt_data());
    machine.delete_range(&KeyRange::all());
    assert_eq!(machine.engine.corrupt_ranges(), []);
}

#[test]
fn scrub_finds_damage_in_any_part_of_an_sst() {
    let mut machine = Machine::new();
    machine.put_and_sync(0..90);
    let intact = machine.fs.kill();
    machine.restart_on(intact.crash(&mut Rng::new(1)));
    let sst = machine.ssts().remove(0);
    let bytes = intact.open(&sst).unwrap().len().unwrap() as usize;

    let mut healed = 0;
    for offset in (0..bytes).rev().step_by(97) {
        machine.restart_on(intact.crash(&mut Rng::new(1)));
        machine.probe(0..1);
        machine.fs.flip_bit(&sst, 8 * offset).unwrap();
        machine.scrub();
        machine.settle();
        machine.check();

        // A bad filter or summary loses no data, and the SST is rewritten.
        let is_healed = machine.engine.corrupt_ranges().is_empty();
        assert_eq!(is_healed, !machine.ssts().contains(&sst), "offset {offset}");
        healed += usize::from(is_healed);
    }
    assert!(healed > 1);
}

#[test]
fn missing_or_truncated_sst_is_replaced_by_an_ingestion() {
    for is_missing in [true, false] {
        let mut machine = Machine::new();
        machine.put_and_sync(0..100);
        let sst = machine.ssts().remove(0);
        machine.put_and_sync(100..200);
        machine.fs.open(&sst).unwrap().set_len(500).unwrap();
        if is_missing {
            machine.fs.rename(&sst, &sst.with_file_name("999")).unwrap();
        }

        machine.restart();
        let kept = sst.with_file_name("999.orphan");
        assert_eq!(machine.fs.remove(&kept).is_ok(), is_missing);
        assert!(machine.get(5).unwrap_err().is_corrupt_data());
        machine.put_and_sync(50..150);
        machine.settle();
        machine.scan(&range(100..200)).unwrap();

        let pairs = machine.stage(0..100).unwrap();
        machine.ingest(&range(0..100), &pairs).unwrap();
        assert_eq!(machine.engine.corrupt_ranges(), []);
        machine.check();
    }
}

#[test]
fn compactions_continue_around_lasting_damage() {
    let mut machine = Machine::new();
    machine.put_and_sync(0..300);
    machine.put_and_sync((0..300).step_by(2));
    for number in (10..300).step_by(20) {
        machine.corrupt(number);
    }

    for round in 0..60 {
        machine.delete((round % 5..300).step_by(5).filter(|number| *number != 110));
        machine.put_and_sync((round % 3..300).step_by(3).filter(|number| *number != 110));
        machine.settle();
        if round % 25 == 0 {
            machine.restart();
        }
    }

    let tables = machine.engine.statistics().tables.unwrap()[CF as usize];
    assert!(tables.runs < 30 && tables.file_bytes < 300 << 10, "{tables:?}");
    machine.engine.compact().unwrap();
    machine.probe(0..300);
    machine.check();
    assert!(machine.get(110).is_err(), "the older value must stay hidden");
}

#[test]
fn scrub_and_its_findings_survive_restarts() {
    let mut machine = Machine::new();
    machine.put_and_sync(0..1_000);
    machine.corrupt(900);

    let steps = (1..100).find(|_| {
        machine.restart();
        let scrubbed = machine.engine.scrub(10_000).unwrap();
        assert!(scrubbed.bytes < 11_000);
        scrubbed.is_pass_complete
    });
    assert!(matches!(steps, Some(10..20)), "{steps:?}");

    machine.restart();
    assert!(machine.engine.corrupt_ranges()[0].contains(&key(900)));
}

#[test]
fn damage_in_a_new_sst_is_known_before_readers_use_that_sst() {
    let mut machine = Machine::new();
    machine.put_and_sync(0..60);
    machine.put_and_sync(30..90);
    let replaced = machine.ssts();

    // Compact below the write buffer, which therefore keeps reading the replaced SSTs.
    machine.engine.inner().unwrap().compact().unwrap();
    let sst = machine.ssts().into_iter().find(|sst| !replaced.contains(sst)).unwrap();
    machine.fs.flip_bit(&sst, 8 * 1_000).unwrap();
    machine.scrub();

    let corrupt = machine.engine.corrupt_ranges();
    assert_eq!(corrupt.len(), 1);
    machine.delete_range(&corrupt[0]);
    assert_eq!(machine.engine.corrupt_ranges(), []);
}

#[test]
fn damage_that_a_read_found_is_known_after_a_power_loss_until_it_ends() {
    let mut machine = Machine::new();
    machine.put_and_sync(0..90);
    let sst = machine.ssts().remove(0);
    let intact = machine.fs.read(&sst).unwrap().unwrap();
    machine.corrupt(50);
    machine.restart();
    machine.leave_free(0);
    assert!(machine.get(50).unwrap_err().is_corrupt_data());
    machine.leave_free(32 << 20);

    let marker = Path::new(DIR).join("CORRUPT-default-2");
    let known = machine.engine.corrupt_ranges();
    for _ in 0..2 {
        machine.lose_power();
        assert_eq!(machine.engine.corrupt_ranges(), known);
        assert!(machine.fs.exists(&marker).unwrap(), "{:?}", machine.fs.list(Path::new(DIR)));
    }

    machine.fs.replace(&sst, &intact).unwrap();
    machine.restart();
    assert_eq!(machine.engine.corrupt_ranges(), []);
    machine.settle();
    assert!(!machine.fs.exists(&marker).unwrap());
}

#[test]
fn scrub_rewrites_a_corrupt_manifest() {
    for name in ["MANIFEST", "MANIFEST-1"] {
        let mut machine = Machine::new();
        machine.put_and_sync(0..4_000);
        machine.fs.flip_bit(&Path::new(DIR).join(name), 200).unwrap();
        machine.scrub();
        machine.lose_power();
        machine.check();
    }
}

#[test]
fn corrupt_metadata_is_fatal() {
    let mut machine = Machine::new();
    machine.cf = ColumnFamily::Meta;
    machine.put_and_sync(0..10);
    let sst = machine.corrupt(5);
    assert!(matches!(machine.engine.scrub(u64::MAX), Err(Error::Corrupt { .. })));
    assert!(machine.engine.check_poison().is_err());

    let fs = machine.fs.kill();
    fs.remove(&sst).unwrap();
    let env = Environment { fs: Arc::new(fs), ..Environment::real() };
    assert!(matches!(Lsm::open(&env, Path::new(DIR), &options()), Err(Error::Corrupt { .. })));
}
