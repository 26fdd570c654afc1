//! The resources that the stores of one process share: the read pool, and the pacer of each disk.

use std::{collections::BTreeMap, io, os::unix::fs::MetadataExt as _, path::Path, sync::Arc};

use config::{Config, Machine};
use engine::Pacer;
use runtime::{Clock, Pool};
use types::sync::Mutex;

/// The shared resources. The first store that needs one creates it. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct StoreResources {
    read_pool: Arc<Mutex<Option<Pool>>>,
    /// The pacers, by device.
    pacers: Arc<Mutex<BTreeMap<Option<u64>, Arc<Pacer>>>>,
}

impl StoreResources {
    /// Returns the read pool. The first store that stops also stops the pool.
    pub(super) fn read_pool(&self, config: &Config, clock: &Arc<dyn Clock>) -> io::Result<Pool> {
        let mut shared = self.read_pool.lock();
        if let Some(pool) = shared.as_ref().filter(|pool| !pool.is_stopped()) {
            return Ok(pool.clone());
        }

        let threads = config.readpool.threads(Machine::processors());
        let disk_threads = config.memory.disk_threads() * config.node.stores.max(1);
        let pool = Pool::start("read-pool", threads, disk_threads, Arc::clone(clock))?;
        Ok(shared.insert(pool).clone())
    }

    /// Returns the pacer of the disk that holds `dir`.
    pub(super) fn pacer(&self, dir: &Path, clock: &Arc<dyn Clock>) -> Arc<Pacer> {
        let new = || Arc::new(Pacer::new(Arc::clone(clock)));
        Arc::clone(self.pacers.lock().entry(device(dir)).or_insert_with(new))
    }
}

/// Returns the number of this process's stores on the disk that holds `dir`. A store's directory
/// may be a mount point.
pub(super) fn stores_on_disk(config: &Config, dir: &Path) -> u32 {
    let own = device(dir);
    let dirs = (0..config.node.stores).map(|nth| config::store_dir(&config.node.data_dir, nth));
    dirs.filter(|dir| device(dir) == own).count().max(1) as u32
}

/// Returns the device of a directory, which need not exist yet.
fn device(dir: &Path) -> Option<u64> {
    let dir = std::path::absolute(dir).ok()?;
    dir.ancestors().find_map(|dir| dir.metadata().ok()).map(|metadata| metadata.dev())
}

#[cfg(test)]
mod tests {
    use runtime::real::RealClock;

    use super::*;

    #[test]
    fn stores_share_the_pool_and_the_pacer_of_their_disk() {
        let dir = tempfile::tempdir().unwrap();
        let clock: Arc<dyn Clock> = Arc::new(RealClock::new());
        let mut config = Config::default();
        config.node.data_dir = dir.path().to_owned();
        config.node.stores = 3;
        let resources = StoreResources::default();

        let pacer = |dir: &Path| resources.clone().pacer(dir, &clock);
        assert!(Arc::ptr_eq(&pacer(dir.path()), &pacer(&dir.path().join("store-2"))));
        assert!(!Arc::ptr_eq(&pacer(dir.path()), &pacer(Path::new("/dev"))));
        assert_eq!(stores_on_disk(&config, dir.path()), 3);

        let [first, second] = [(); 2].map(|()| resources.read_pool(&config, &clock).unwrap());
        first.stop();
        assert!(second.is_stopped());
    }
}
