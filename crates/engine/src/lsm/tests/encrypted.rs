//! Tests of an encrypted engine: enabling encryption, key rotation, crashes and wrong keys.

use encryption::{Keyring, testing::rotations};
use runtime::{Fs, sim::SimFs};

use super::{
    faults::{DIR, Machine},
    *,
};

/// The first key of the tests. Its first seven bytes mark all their keys in a file.
const FIRST: u64 = u64::from_be_bytes(*b"CANARY!\0");

/// Returns an engine with SSTs in two runs and a scrub position.
fn loaded(keyring: Keyring) -> Machine {
    let mut machine = Machine::new();
    machine.options.keyring = keyring;
    machine.restart_on(SimFs::new());
    machine.put_and_sync(FIRST..FIRST + 250);
    machine.put_and_sync((FIRST..FIRST + 250).step_by(9));
    machine.engine.scrub(1_000).unwrap();
    machine
}

fn has_marker(fs: &SimFs, path: &Path) -> bool {
    match fs.list(path) {
        Ok(children) => children.iter().any(|child| has_marker(fs, child)),
        Err(_) => fs.read(path).unwrap().unwrap().windows(7).any(|bytes| bytes == b"CANARY!"),
    }
}

/// Completes the rotation on `fs`, loses power, and reads all data without the old key.
fn finish_rotation(machine: &mut Machine, fs: SimFs, during: &Keyring, after: &Keyring) {
    machine.restart_on(fs);
    let is_done = (0..100).any(|_| {
        machine.settle();
        machine.engine.statistics().stale_key_bytes == 0
    });
    assert!(is_done, "the rotation must end");

    machine.options.keyring = after.clone();
    machine.lose_power();
    machine.scan(&KeyRange::all()).unwrap();
    assert!(!has_marker(&machine.fs, Path::new(DIR)));
    machine.options.keyring = during.clone();
}

#[test]
fn rotation_resumes_after_a_power_failure_at_any_point() {
    let rng = &mut Rng::new(1);
    for [before, during, after] in rotations() {
        let mut machine = loaded(before.clone());
        let original = machine.fs.crash(rng);
        assert_eq!(has_marker(&original, Path::new(DIR)), !before.is_enabled());

        machine.options.keyring = during.clone();
        for operations in 0.. {
            let fs = original.crash(rng);
            fs.cut_power_after(operations);
            let is_done = machine.try_settle_on(&fs).is_ok() && fs.has_power();
            finish_rotation(&mut machine, fs.crash(rng), &during, &after);
            if is_done {
                break;
            }
        }
    }
}

#[test]
fn rotation_resumes_after_a_full_disk() {
    for [before, during, after] in rotations() {
        let mut machine = loaded(before);
        let original = machine.fs.crash(&mut Rng::new(1));

        machine.options.keyring = during.clone();
        for free_bytes in (0..64 << 10).step_by(2 << 10) {
            let fs = original.crash(&mut Rng::new(1));
            fs.set_capacity(Some(fs.used_bytes() + free_bytes));
            if let Err(error) = machine.try_settle_on(&fs) {
                assert!(matches!(error, Error::DiskFull { .. }), "{error}");
            }

            let fs = fs.kill();
            fs.set_capacity(None);
            finish_rotation(&mut machine, fs, &during, &after);
        }
    }
}

#[test]
fn stage_survives_a_rotation() {
    for [before, during, after] in rotations() {
        let mut machine = loaded(before);
        let pairs = machine.stage(FIRST..FIRST + 50).unwrap();
        machine.options.keyring = during.clone();
        machine.restart();
        machine.ingest(&range(FIRST..FIRST + 50), &pairs).unwrap();
        machine.engine.unstage("s").unwrap();
        machine.engine.sync().unwrap();

        let fs = machine.fs.kill();
        finish_rotation(&mut machine, fs, &during, &after);
    }
}

#[test]
fn wrong_key_changes_no_file_and_flipped_bit_is_corruption() {
    let mut machine = loaded(Keyring::ephemeral());
    let keyring = machine.options.keyring.clone();
    let mut paths = machine.ssts();
    paths.push(Path::new(DIR).join("MANIFEST"));
    let data_files =
        |fs: &SimFs| paths.iter().map(|path| fs.read(path).unwrap()).collect::<Vec<_>>();

    for wrong in [Keyring::default(), Keyring::ephemeral()] {
        machine.options.keyring = wrong;
        let fs = machine.fs.crash(&mut Rng::new(1));
        let before = data_files(&fs);
        let error = machine.try_settle_on(&fs).unwrap_err();
        assert!(matches!(error, Error::Undecryptable { .. }), "{error}");
        assert_eq!(data_files(&fs), before);
    }

    machine.options.keyring = keyring;
    machine.fs.flip_bit(&machine.ssts()[0], 8 * 100).unwrap();
    machine.restart();
    machine.scrub();
    assert!(!machine.engine.corrupt_ranges().is_empty());
    machine.check();
}
