//! Tests for the migration from fjall, and for the rollback to it.

use runtime::Rng;
use types::ErrorClass;

use super::*;
use crate::{
    Engine, Kind,
    contract::{
        disk::{count_numbered, files, write_numbered},
        model::{Model, compare, random_range, write_random_batch},
    },
};

fn open_new(dir: &Path) -> Result<Arc<dyn Engine>> {
    let options = Options { memtable_bytes: 16 << 10, sst_bytes: 8 << 10, ..Options::default() };
    crate::open(Kind::Lsm, dir, &options)
}

/// Hands one directory back and forth between the two releases, each of which writes to it.
#[test]
fn releases_can_take_turns_until_upgrade_is_finalized() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng::new(1);
    let mut model = Model::default();

    for turn in 0..12 {
        let engine = match turn % 2 {
            0 => Arc::new(OldRelease::open(dir.path()).unwrap()),
            _ => open_new(dir.path()).unwrap(),
        };
        let context = format!("turn {turn}");
        compare(&*engine.snapshot().unwrap(), &model, &mut rng, &context);

        for _ in 0..60 {
            write_random_batch(&*engine, &mut model, &mut rng);
            if rng.chance(0.1) {
                let cf = ColumnFamily::ALL[rng.range(0..4) as usize];
                let range = random_range(&mut rng);
                engine.delete_range(cf, &range).unwrap();
                model[cf as usize].retain(|key, _| !range.contains(key));
            }
            match rng.range(0..100) {
                0..10 => engine.flush().unwrap(),
                10 => engine.compact().unwrap(),
                _ => {}
            }
        }
        compare(&*engine.snapshot().unwrap(), &model, &mut rng, &context);
    }

    open_new(dir.path()).unwrap().finalize_upgrade(crate::Format::NEWEST).unwrap();
    // The ballast exists if the compaction thread has deleted an SST since the upgrade.
    let is_ours = |path: &Path| {
        ["MANIFEST", "engine.lock", "BALLAST"].iter().any(|name| path.ends_with(name))
            || path.parent().unwrap().ends_with("tables")
    };
    let mut leftovers = files(dir.path());
    leftovers.retain(|path| !is_ours(path));
    assert_eq!(leftovers, Vec::<std::path::PathBuf>::new());

    compare(&*open_new(dir.path()).unwrap().snapshot().unwrap(), &model, &mut rng, "finalized");
    assert!(OldRelease::open(dir.path()).is_err());
}

#[test]
fn migration_rewrites_no_sst() {
    let dir = tempfile::tempdir().unwrap();
    let old = OldRelease::open(dir.path()).unwrap();
    for number in 0..50 {
        write_numbered(&old, number).unwrap();
    }
    old.flush().unwrap();
    drop(old);
    let ssts = || {
        let mut ssts = files(dir.path());
        ssts.retain(|path| path.parent().unwrap().ends_with("tables"));
        ssts.retain(|path| !path.starts_with(dir.path().join("keyspaces/0")));
        ssts
    };
    let before = ssts();
    let engine = open_new(dir.path()).unwrap();
    engine.finalize_upgrade(crate::Format::Slices).unwrap();
    assert_eq!((count_numbered(&*engine).unwrap(), ssts()), (50, before));
}

#[test]
fn migration_without_free_space_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    write_numbered(&OldRelease::open(dir.path()).unwrap(), 0).unwrap();
    let error = flush_journal(dir.path(), &Options::default(), (1 << 30, 1 << 20)).unwrap_err();
    assert_eq!(error.class(), ErrorClass::Fatal);
    assert!(
        error.to_string().contains("needs 13 MiB of free disk space, but only 1 MiB"),
        "{error}"
    );
    assert_eq!(count_numbered(&OldRelease::open(dir.path()).unwrap()).unwrap(), 1);
    assert_eq!(count_numbered(&*open_new(dir.path()).unwrap()).unwrap(), 1);
    // A directory with an empty journal needs no space.
    flush_journal(dir.path(), &Options::default(), (1 << 30, 0)).unwrap();
}

/// Some backup tools copy the targets of symbolic links instead of the links.
#[test]
fn directory_copied_without_links_opens() {
    let dir = tempfile::tempdir().unwrap();
    let original = dir.path().join("original");
    let copy = dir.path().join("copy");
    drop(OldRelease::open(&original).unwrap());
    write_numbered(&*open_new(&original).unwrap(), 0).unwrap();
    let mut command = std::process::Command::new("cp");
    assert!(command.arg("-RL").args([&original, &copy]).status().unwrap().success());
    write_numbered(&*open_new(&copy).unwrap(), 1).unwrap();
    assert_eq!(count_numbered(&OldRelease::open(&copy).unwrap()).unwrap(), 2);
}
