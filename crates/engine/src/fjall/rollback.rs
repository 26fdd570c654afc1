//! Writes fjall's manifests, so that an earlier release can open the directory.
//!
//! fjall has one manifest per keyspace, and finds it through the keyspace's file `current`
//! (`manifest.rs`). A flush must switch all keyspaces at once. Each `current` file is therefore
//! replaced by a symbolic link that leads through one shared link:
//!
//! ```text
//! keyspaces/1/current -> ../../rollback/1
//! rollback -> rollback-0
//! ```
//!
//! A commit fills the unused one of the directories `rollback-0` and `rollback-1`, and then
//! atomically points `rollback` at it. fjall follows the links when it reads `current`, and
//! replaces them with regular files when it writes.

use std::{
    fs::{self, File},
    io::{self, Cursor, Write},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use runtime::{Fs, real::RealFs};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    remove,
    startup::{self, KEYSPACES, sync},
};
use crate::{
    Error, Result,
    lsm::{CfManifest, Manifest},
};

/// The name of the shared link.
const LINK: &str = "rollback";

/// The directories that the shared link alternates between.
const SLOTS: [&str; 2] = ["rollback-0", "rollback-1"];

const CURRENT: &str = "current";

/// The number of levels in a fjall keyspace.
const LEVELS: usize = 7;

/// Keeps fjall's manifests in step with the engine's SSTs.
pub(crate) struct Manifests {
    dir: PathBuf,
    keyspaces: Vec<Keyspace>,
    /// The position in [`SLOTS`] of the directory that the shared link points to.
    slot: usize,
}

struct Keyspace {
    /// The name of the keyspace's directory.
    name: PathBuf,
    /// The contents of the `current` file.
    current: Vec<u8>,
    /// The SSTs that the current manifest lists.
    listed: CfManifest,
}

impl Manifests {
    /// Replaces the `current` files with links to the same contents. `manifest` must describe the
    /// database's SSTs.
    pub(super) fn attach(dir: &Path, manifest: &Manifest) -> io::Result<Manifests> {
        let mut keyspaces = Vec::new();
        for cf in &manifest.0 {
            let name = Path::new(&cf.table_dir).parent().and_then(Path::file_name);
            let name = PathBuf::from(name.ok_or(io::ErrorKind::InvalidInput)?);
            let current = fs::read(dir.join(KEYSPACES).join(&name).join(CURRENT))?;
            keyspaces.push(Keyspace { name, current, listed: cf.clone() });
        }
        for slot in SLOTS {
            fs::create_dir(dir.join(slot))?;
        }
        sync(dir)?;
        let mut manifests = Manifests { dir: dir.to_owned(), keyspaces, slot: 0 };
        manifests.switch()?;
        for Keyspace { name, .. } in &manifests.keyspaces {
            let target = Path::new("../..").join(LINK).join(name);
            replace_link(&dir.join(KEYSPACES).join(name), CURRENT, &target)?;
        }
        Ok(manifests)
    }

    /// Atomically and durably replaces the manifests of all keyspaces. `manifest` must list only
    /// whole SSTs.
    pub(crate) fn write(&mut self, manifest: &Manifest) -> Result<()> {
        self.try_write(manifest).map_err(|error| Error::io("manifest write", &self.dir, error))
    }

    fn try_write(&mut self, manifest: &Manifest) -> io::Result<()> {
        let mut replaced = Vec::new();
        for (keyspace, cf) in self.keyspaces.iter_mut().zip(&manifest.0) {
            if keyspace.listed == *cf {
                continue;
            }

            let number = keyspace.current.first_chunk().ok_or(io::ErrorKind::InvalidData)?;
            let number = u64::from_le_bytes(*number);
            let bytes = encode(cf)?;
            let dir = self.dir.join(KEYSPACES).join(&keyspace.name);
            write_file(&dir.join(format!("v{}", number + 1)), &bytes)?;
            sync(&dir)?;

            keyspace.current = encode_current(number + 1, &bytes);
            keyspace.listed = cf.clone();
            replaced.push(dir.join(format!("v{number}")));
        }

        self.switch()?;
        for path in replaced {
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Writes the `current` files to the unused slot, and points the shared link at that slot.
    fn switch(&mut self) -> io::Result<()> {
        self.slot = 1 - self.slot;
        let slot = self.dir.join(SLOTS[self.slot]);
        for keyspace in &self.keyspaces {
            write_file(&slot.join(&keyspace.name), &keyspace.current)?;
        }
        sync(&slot)?;
        replace_link(&self.dir, LINK, Path::new(SLOTS[self.slot]))
    }
}

/// Turns the linked `current` files back into regular files, and removes the shared link and its
/// directories. The contents of the database do not change.
pub(super) fn detach(dir: &Path) -> io::Result<()> {
    // Make the shared link durable before copying from it, or a crash could leave some keyspaces
    // with the new manifest and others with the old one.
    sync(dir)?;
    for keyspace in startup::entries(&dir.join(KEYSPACES))?.iter().filter(|path| path.is_dir()) {
        let current = keyspace.join(CURRENT);
        if current.is_symlink() {
            RealFs::new().replace(&current, &fs::read(&current)?)?;
        }
        // An earlier process may have replaced the link without making the change durable.
        sync(keyspace)?;
    }
    for path in paths(dir) {
        remove(&path)?;
    }
    Ok(())
}

/// Returns the paths in `dir` that this module creates outside the keyspace directories.
pub(super) fn paths(dir: &Path) -> impl Iterator<Item = PathBuf> {
    [LINK, SLOTS[0], SLOTS[1]].into_iter().map(|name| dir.join(name))
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Atomically and durably makes `name` in `dir` a symbolic link to `target`.
fn replace_link(dir: &Path, name: &str, target: &Path) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.link"));
    remove(&temporary)?;
    symlink(target, &temporary)?;
    fs::rename(temporary, dir.join(name))?;
    sync(dir)
}

/// Encodes a `current` file that refers to manifest `number`, whose contents are `manifest`.
pub(super) fn encode_current(number: u64, manifest: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &xxh3_128(manifest).to_le_bytes(), &[0]].concat()
}

/// Encodes a manifest in the format that `manifest_repair.rs` describes. The oldest runs each get
/// their own level, starting with the last level. The remaining runs share level 0.
fn encode(cf: &CfManifest) -> io::Result<Vec<u8>> {
    let mut levels = [const { Vec::new() }; LEVELS];
    for (age, run) in cf.runs.iter().filter(|run| !run.is_empty()).enumerate() {
        levels[(LEVELS - 1).saturating_sub(age)].insert(0, run);
    }

    let mut tables = vec![LEVELS as u8];
    for runs in levels {
        tables
            .push(u8::try_from(runs.len()).map_err(|_| io::Error::other("too many sorted runs"))?);
        for run in runs {
            tables.extend((run.len() as u32).to_le_bytes());
            for (table, _) in run {
                tables.extend(table.id.to_le_bytes());
                tables.push(0); // the checksum type, XXH3
                tables.extend(table.checksum.to_le_bytes());
                tables.extend(table.seqno_base.to_le_bytes());
            }
        }
    }

    let sections: [(&str, &[u8]); 8] = [
        ("format_version", &[3]),
        ("crate_version", b"3.1.10"),
        ("tree_type", &[0]),
        ("level_count", &[LEVELS as u8]),
        ("filter_hash_type", &[0]),
        ("tables", &tables),
        ("blob_files", &[0; 4]),
        ("blob_gc_stats", &[0; 4]),
    ];
    let mut archive = sfa::Writer::from_writer(Cursor::new(Vec::new()));
    for (name, contents) in sections {
        archive.start(name)?;
        archive.write_all(contents)?;
    }
    Ok(archive.into_inner().map_err(io::Error::other)?.into_inner())
}
