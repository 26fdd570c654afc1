//! Reads a database of the fjall library, in which the first releases kept a store's data.
//!
//! fjall has one *keyspace* per column family, with its own manifest (`fjall/manifest.rs`) and its
//! own legacy SSTs. Keyspace 0 holds the names of the others. All keyspaces share the journals
//! (`fjall/journal.rs`), which hold the newest writes.
//!
//! The library itself is not used. It truncates and deletes files when it opens a database, and does
//! not verify its manifests. This module changes nothing until a `MANIFEST` has replaced those files.

mod journal;
mod manifest;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use disk::Result;
use engine::{
    ColumnFamily,
    offline::{EngineDir, Entry, TableRecord},
};
use lsm_tree::UserKey;
use types::KeyRange;

use crate::{
    files::{self, corrupt},
    legacy::LegacySst,
    manifest::{CfManifest, Manifest, Slice},
};

const KEYSPACES_DIR: &str = "keyspaces";

/// The directory of the SSTs within a keyspace.
const TABLES_DIR: &str = "tables";

/// fjall writes this file last when it creates a database.
const MARKER_FILE: &str = "version";
const MARKER: &[u8] = b"FJL\x03";

/// The files besides the journals that are obsolete once a `MANIFEST` exists. Releases that could
/// roll back to fjall made each keyspace's `current` a symbolic link through `rollback`.
const OBSOLETE: [&str; 7] =
    [MARKER_FILE, "lock", "rollback", "rollback.link", "rollback-0", "rollback-1", "keyspaces/0"];

/// For each column family, the newest entry of each key that is only in the journals.
pub(crate) type Unflushed = [BTreeMap<UserKey, Entry>; ColumnFamily::ALL.len()];

/// The contents of a database.
pub(crate) struct Database {
    pub(crate) manifest: Manifest,
    pub(crate) unflushed: Unflushed,
}

impl Database {
    /// Reads the database in `dir`. Returns `None` if there is none, or if its creation was
    /// interrupted before it held data.
    pub(crate) fn read(dir: &Path) -> Result<Option<Database>> {
        if !files::exists(&dir.join(KEYSPACES_DIR))? {
            return Ok(None);
        }
        let marker = dir.join(MARKER_FILE);
        if files::read(&marker)?.as_deref() != Some(MARKER) {
            let detail = "MANIFEST and fjall's version file are both missing or invalid";
            return reject_data(dir, detail).map(|()| None);
        }

        let names = read_names(dir)?;
        let mut manifest = Manifest::default();
        let mut cfs = BTreeMap::new();
        for cf in ColumnFamily::ALL {
            let Some((id, found)) = find_keyspace(dir, &names, cf)? else {
                let detail = format!("fjall's keyspace for column family {} is missing", cf.name());
                return reject_data(dir, &detail).map(|()| None);
            };
            manifest.cfs[cf as usize] = found;
            cfs.insert(id, cf);
        }

        // A journal can also hold writes that have been flushed. Later bulk loads bypass the journal,
        // and must not be overwritten.
        let flushed = manifest.cfs.each_ref().map(|cf| {
            cf.runs.iter().flatten().map(|slice| slice.table.properties.sequence_max).max()
        });
        let mut unflushed = Unflushed::default();
        journal::replay(dir, &mut |keyspace, entry| {
            let Some(&cf) = cfs.get(&keyspace) else {
                return Err(corrupt(
                    dir,
                    format!("a journal names the unknown keyspace {keyspace}"),
                ));
            };
            if flushed[cf as usize].is_none_or(|flushed| entry.key.seqno > flushed) {
                unflushed[cf as usize].insert(entry.key.user_key.clone(), entry);
            }
            Ok(())
        })?;
        Ok(Some(Database { manifest, unflushed }))
    }

    pub(crate) fn unflushed_bytes(&self) -> u64 {
        let entries = self.unflushed.iter().flat_map(BTreeMap::values);
        entries.map(|entry| (entry.key.user_key.len() + entry.value.len()) as u64).sum()
    }

    /// Returns the highest sequence number of the unflushed entries.
    pub(crate) fn sequence_max(&self) -> u64 {
        let entries = self.unflushed.iter().flat_map(BTreeMap::values);
        entries.map(|entry| entry.key.seqno).max().unwrap_or(0)
    }
}

/// Returns true if `manifest` has replaced a fjall database. Its SSTs stay in fjall's directories.
pub(crate) fn is_origin_of(manifest: &Manifest) -> bool {
    manifest.cfs.iter().all(|cf| Path::new(&cf.table_dir).starts_with(KEYSPACES_DIR))
}

/// Deletes the files that `manifest` has replaced. It keeps all SSTs and all unknown files.
pub(crate) fn remove_metadata(engine: &EngineDir, manifest: &Manifest) -> Result<()> {
    let dir = engine.path();
    let mut paths = Vec::from(OBSOLETE.map(|name| dir.join(name)));
    paths.extend(journal::paths(dir)?);
    for keyspace in manifest.cfs.iter().filter_map(|cf| Path::new(&cf.table_dir).parent()) {
        let found = files::list(&dir.join(keyspace))?;
        paths.extend(found.into_iter().filter(|path| manifest::is_manifest_file(path)));
    }

    // The last process may have renamed the manifest without making the rename durable.
    files::sync_dir(engine.fs(), dir)?;
    paths.iter().try_for_each(|path| files::remove(engine.fs(), path))
}

/// Fails with `detail` if an incomplete database has SSTs or journal entries.
fn reject_data(dir: &Path, detail: &str) -> Result<()> {
    let rejection = || corrupt(dir, format!("{detail}, but the engine has data"));
    for keyspace in files::list(&dir.join(KEYSPACES_DIR))? {
        if files::name(&keyspace) != "0" && !files::list(&keyspace.join(TABLES_DIR))?.is_empty() {
            return Err(rejection());
        }
    }
    journal::replay(dir, &mut |_, _| Err(rejection()))
}

/// Returns the name of each keyspace by its ID.
fn read_names(dir: &Path) -> Result<BTreeMap<u64, Vec<u8>>> {
    let mut names = BTreeMap::new();
    let Some(CfManifest { table_dir, runs }) = read_keyspace(dir, 0)? else { return Ok(names) };
    for Slice { table, legacy, .. } in runs.into_iter().flatten() {
        let sst = LegacySst::open(&dir.join(&table_dir), table.id, legacy.unwrap_or_default())?;
        for entry in sst.entries(KeyRange::new("n", "o")) {
            // The key is `n` and the ID. A tombstone has an empty value, which matches no name.
            let entry = entry?;
            if let Ok(id) = entry.key.user_key[1..].try_into() {
                names.insert(u64::from_be_bytes(id), entry.value.to_vec());
            }
        }
    }
    Ok(names)
}

/// Returns the ID and the SSTs of the keyspace of `cf`. An interrupted creation can have left
/// another keyspace of that name, which has no manifest.
fn find_keyspace(
    dir: &Path,
    names: &BTreeMap<u64, Vec<u8>>,
    cf: ColumnFamily,
) -> Result<Option<(u64, CfManifest)>> {
    let newest = names.iter().rev().find(|(_, name)| **name == cf.name().as_bytes());
    let Some((&id, _)) = newest else { return Ok(None) };
    Ok(read_keyspace(dir, id)?.map(|found| (id, found)))
}

/// Returns the SSTs of a keyspace, or `None` if it has no manifest.
fn read_keyspace(dir: &Path, id: u64) -> Result<Option<CfManifest>> {
    let Some(listed) = manifest::read(&keyspace_dir(dir, id))? else { return Ok(None) };
    let table_dir = format!("{KEYSPACES_DIR}/{id}/{TABLES_DIR}");

    let slice = |(id, legacy)| {
        let properties = LegacySst::open(&dir.join(&table_dir), id, legacy)?.properties()?;
        let table = TableRecord { id, bytes: properties.file_bytes, properties: properties.into() };
        Ok(Slice { table, range: KeyRange::all(), legacy: Some(legacy) })
    };
    let runs = listed.into_iter().rev().map(|run| run.into_iter().map(slice).collect());
    let runs = runs.collect::<Result<_>>()?;
    Ok(Some(CfManifest { table_dir, runs }))
}

fn keyspace_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(KEYSPACES_DIR).join(id.to_string())
}
