//! A store's directory under test.

use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
};

use disk::{
    Kind, Result,
    data_dir::{self, LockedDir},
};
use encryption::MasterKeys;
use engine::{
    ColumnFamily, Options,
    contract::disk::{content_end, copy_dir, files},
};
use runtime::{Fs, real::RealFs};
use types::{Bytes, KeyRange};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::faulty_fs::FaultyFs;

pub(crate) type Pairs = BTreeMap<(ColumnFamily, Bytes), Bytes>;

type OnPair<'a> = dyn FnMut(ColumnFamily, &[u8], &[u8]) + 'a;

pub(crate) struct Store {
    dir: tempfile::TempDir,
    pub(crate) masters: MasterKeys,
}

impl Store {
    pub(crate) fn empty() -> Store {
        Store { dir: tempfile::tempdir().unwrap(), masters: MasterKeys::default() }
    }

    /// Unpacks the `FORMAT` file, the keys and the engine of the store `dir` in the archive `sample`.
    pub(crate) fn sample(sample: &str, dir: &str) -> Store {
        let path = format!("{}/../../tests/compat/{sample}.tar.zst", env!("CARGO_MANIFEST_DIR"));
        let decoder = zstd::Decoder::new(fs::File::open(path).unwrap()).unwrap();
        let mut store = Store::empty();
        let mut key_file = Vec::new();
        for entry in tar::Archive::new(decoder).entries().unwrap() {
            let mut entry = entry.unwrap();
            let path = Path::new(".").join(entry.path().unwrap());
            if let Ok(name) = path.strip_prefix(Path::new(".").join(dir))
                && (name.starts_with("engine")
                    || name == "FORMAT"
                    || name == "KEYS"
                    || name == "KEYS-COPY")
            {
                let target = store.path().join(name);
                fs::create_dir_all(target.parent().unwrap()).unwrap();
                entry.unpack(target).unwrap();
            } else if path.ends_with("sample.key") {
                entry.read_to_end(&mut key_file).unwrap();
            }
        }

        if store.path().join("KEYS").exists() {
            store.masters = MasterKeys::parse(&key_file).unwrap();
        }
        store.trim_journals();
        store
    }

    /// Shortens the 64 MiB of zeros at the end of each journal, which would slow down every copy.
    pub(crate) fn trim_journals(&self) {
        for path in self.files().iter().filter(|path| path.extension() == Some("jnl".as_ref())) {
            let end = content_end(&fs::read(path).unwrap()) as u64;
            fs::File::options().write(true).open(path).unwrap().set_len(end + 100).unwrap();
        }
    }

    /// Returns an empty directory with the same master key.
    pub(crate) fn sibling(&self) -> Store {
        Store { masters: self.masters.clone(), ..Store::empty() }
    }

    pub(crate) fn copy(&self) -> Store {
        let copy = self.sibling();
        copy_dir(self.path(), copy.path()).unwrap();
        copy
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn engine_path(&self, name: &str) -> PathBuf {
        self.path().join("engine").join(name)
    }

    pub(crate) fn files(&self) -> Vec<PathBuf> {
        files(self.path())
    }

    /// Returns the SSTs that hold user data or store metadata.
    pub(crate) fn ssts(&self) -> Vec<PathBuf> {
        let mut ssts = self.files();
        ssts.retain(|path| path.to_str().unwrap().contains("/tables/"));
        ssts.retain(|path| !path.starts_with(self.engine_path("keyspaces/0")));
        ssts
    }

    /// Returns the contents of all files except the lock.
    pub(crate) fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let files = self.files().into_iter().filter(|path| !path.ends_with("LOCK"));
        files.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
    }

    pub(crate) fn format(&self) -> u32 {
        data_dir::read_format(&RealFs, self.path()).unwrap().unwrap().0
    }

    pub(crate) fn migrate(&self) -> Result<()> {
        self.migrate_on(&FaultyFs::default())
    }

    pub(crate) fn migrate_on(&self, fs: &FaultyFs) -> Result<()> {
        self.lock_and_migrate(&(Arc::new(fs.clone()) as Arc<dyn Fs>)).map(drop)
    }

    /// Migrates the directory, and returns all pairs of its engine.
    pub(crate) fn open(&self) -> Result<Pairs> {
        let mut pairs = Pairs::new();
        self.scan(&mut |cf, key, value| {
            pairs.insert((cf, Bytes::copy_from_slice(key)), Bytes::copy_from_slice(value));
        })?;
        Ok(pairs)
    }

    /// Like [`Store::open`], but returns a hash of the pairs, which is much quicker.
    pub(crate) fn digest(&self) -> Result<u64> {
        let mut digest = 0;
        self.scan(&mut |cf, key, value| {
            digest = xxh3_64_with_seed(value, xxh3_64_with_seed(key, digest ^ cf as u64));
        })?;
        Ok(digest)
    }

    fn scan(&self, on_pair: &mut OnPair<'_>) -> Result<()> {
        let fs: Arc<dyn Fs> = Arc::new(FaultyFs::default());
        let options = self.lock_and_migrate(&fs)?;
        let snapshot =
            engine::open_on(&fs, Kind::Lsm, &self.engine_path(""), &options)?.snapshot()?;

        for cf in ColumnFamily::ALL {
            let mut iter = snapshot.iter(cf, &KeyRange::all())?;
            iter.seek_to_first()?;
            let has_more = iter.visit(None, &mut |key, value| {
                on_pair(cf, key, value);
                true
            })?;
            assert!(!has_more);
        }
        Ok(())
    }

    /// Migrates the directory as a starting store does. Returns the options for its engine.
    fn lock_and_migrate(&self, fs: &Arc<dyn Fs>) -> Result<Options> {
        let mut locked = LockedDir::lock_with_keys(Arc::clone(fs), self.path(), &self.masters)?;
        let options = Options {
            // Small caches are quicker to create.
            cache_bytes: 1 << 20,
            row_cache_bytes: 0,
            index_bytes: 1 << 20,
            worker_threads: 1,
            keyring: locked.open_keys()?.keyring().clone(),
            ..Options::default()
        };
        migrate::run(fs, &mut locked, &options)?;
        Ok(options)
    }
}
