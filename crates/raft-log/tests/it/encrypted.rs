//! Tests of an encrypted log: enabling encryption, key rotation, crashes and wrong keys.

use encryption::{Keyring, testing::rotations};
use raft_log::{Error, Options};
use runtime::{Fs, Rng, sim::SimFs};

use crate::model::{Model, Op, batch, dir, entries, open, small};

const MARKER: &str = "CANARY";

fn options(keyring: &Keyring) -> Options {
    Options { keyring: keyring.clone(), ..small() }
}

/// Returns a log with marked entries in several segments and in spares.
fn marked_log(keyring: &Keyring) -> (SimFs, Model) {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &options(keyring)).unwrap();
    let mut model = Model::default();
    let data = MARKER.repeat(30);
    for index in 1..=30 {
        let append = |region| Op::Append { region, entries: entries(1, index, &[&data]) };
        let ops = [append(1), append(2), Op::CompactTo { region: 1, index }];
        log.append(batch(&ops)).unwrap();
        model.apply(&ops);
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(500).unwrap().more);
    }
    (fs, model)
}

/// Opens the log and runs its maintenance to the end. Returns whether the rotation is complete.
fn rotate(fs: &SimFs, keyring: &Keyring) -> Result<bool, Error> {
    let (log, mut writer) = open(fs, &options(keyring))?;
    for _ in 0..10_000 {
        if !writer.maintain(500)?.more {
            break;
        }
    }
    Ok(log.statistics().stale_key_bytes == 0)
}

fn has_marker(fs: &SimFs) -> bool {
    fs.list(dir()).unwrap().iter().any(|path| {
        let file = fs.read(path).unwrap().unwrap();
        file.windows(MARKER.len()).any(|bytes| bytes == MARKER.as_bytes())
    })
}

fn contents(fs: &SimFs, keyring: &Keyring) -> Result<Model, Error> {
    Model::from_log(&open(fs, &options(keyring))?.0)
}

#[test]
fn enabling_encryption_leaves_no_plaintext() {
    let [[before, during, _], _] = rotations();
    let (fs, _) = marked_log(&before);
    assert!(has_marker(&fs));
    assert!(rotate(&fs, &during).unwrap());
    assert!(!has_marker(&fs));
}

#[test]
fn rotation_resumes_after_power_loss_at_every_operation() {
    let rng = &mut Rng::new(1);
    for [before, during, after] in rotations() {
        let (original, model) = marked_log(&before);
        for operations in 0.. {
            let fs = original.crash(&mut Rng::new(0));
            fs.cut_power_after(operations);
            let is_done = rotate(&fs, &during).unwrap_or(false) && fs.has_power();

            // A store retires the old key as soon as no stale segment is left.
            let fs = fs.crash(rng);
            if !is_done {
                assert!(rotate(&fs, &during).unwrap());
            }
            let fs = fs.crash(rng);
            assert_eq!(contents(&fs, &after).unwrap(), model, "after {operations} operations");
            assert!(!has_marker(&fs), "after {operations} operations");
            if is_done {
                break;
            }
        }
    }
}

#[test]
fn rotation_resumes_after_a_full_disk() {
    for [before, during, after] in rotations() {
        let (original, model) = marked_log(&before);
        let mut failures = 0;
        for capacity in (0..original.used_bytes() * 2).step_by(256) {
            let fs = original.crash(&mut Rng::new(0));
            fs.set_capacity(Some(capacity));
            failures += u64::from(!rotate(&fs, &during).unwrap_or(false));

            let fs = fs.kill();
            fs.set_capacity(None);
            assert!(rotate(&fs, &during).unwrap());
            assert_eq!(contents(&fs, &after).unwrap(), model, "with {capacity} bytes");
        }
        assert!(failures > 0);
    }
}

#[test]
fn wrong_key_is_not_corruption() {
    let (fs, _) = marked_log(&Keyring::ephemeral());
    for keyring in [Keyring::default(), Keyring::ephemeral()] {
        let result = contents(&fs.crash(&mut Rng::new(0)), &keyring);
        let Err(Error::Failed(error)) = result else { panic!("{result:?}") };
        assert_eq!(error.code(), types::Code::EncryptionKey, "{error}");
    }
}
