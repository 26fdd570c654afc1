//! Restores settings from the data directory: the API mode, the engine, and the number of stores
//! and scheduler members. Users do not have to repeat these settings on restart.
//!
//! Explicit settings are never overridden. If an explicit setting contradicts the data directory,
//! startup fails with an explanation.

use std::path::Path;

use engine::{
    Kind,
    data_dir::{self, Identity, Owner},
};
use runtime::real::RealFs;

use super::{Config, EngineKind, Loaded, Origin};

impl Loaded {
    /// Fills in unset settings from the data in `node.data-dir`. This reads a few small files. Read
    /// errors are ignored here and reported during startup.
    pub fn recall(&mut self) {
        if self.config.is_in_memory() {
            return;
        }
        let data = self.config.node.data_dir.clone();
        let fs = RealFs::new();
        let identity = |name: &str| data_dir::read_identity(&fs, &data.join(name)).ok().flatten();
        let stores = (1..).map_while(|nth| identity(&format!("store-{nth}")));
        let others = (2..).map_while(|nth| identity(&format!("scheduler-{nth}")));
        let found: Vec<Identity> =
            identity("scheduler").into_iter().chain(others).chain(stores).collect();
        self.apply_persisted(&data, &found);
    }

    fn apply_persisted(&mut self, data: &Path, found: &[Identity]) {
        let engine = |identity: &Identity| match identity.owner {
            Owner::Store { engine, .. } => Some(engine),
            Owner::Scheduler { .. } => None,
        };
        let stores = found.iter().filter_map(engine).count();
        let schedulers = found.len() - stores;

        let mut set = |name: &'static str, change: &dyn Fn(&mut Config)| {
            if matches!(self.origin(name), Origin::Default | Origin::Detected(_)) {
                change(&mut self.config);
                let explanation = format!("from the data directory {}", data.display());
                self.origins.insert(name, Origin::Detected(explanation));
            }
        };

        if let Some(identity) = found.first() {
            set("storage.api", &|config| config.storage.api = identity.api_mode);
        }
        if let Some(engine) = found.iter().find_map(engine) {
            set("storage.engine", &|config| {
                config.storage.engine = match engine {
                    Kind::Memory => EngineKind::Memory,
                    Kind::Lsm => EngineKind::Lsm,
                    Kind::RocksDb => EngineKind::RocksDb,
                }
            });
        }
        if stores > 1 {
            set("node.stores", &|config| config.node.stores = stores);
        }
        if schedulers > 1 {
            set("node.schedulers", &|config| config.node.schedulers = schedulers);
        }

        self.record_origins();
    }
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, StoreId};

    use super::{
        super::{Base, Flag, Sources, load},
        *,
    };

    #[test]
    fn persisted_settings_apply_unless_overridden() {
        let identity = |owner| Identity { cluster_id: ClusterId(7), api_mode: ApiMode::V2, owner };
        let store = |id| identity(Owner::Store { id: StoreId(id), engine: Kind::RocksDb });
        let scheduler = |id| identity(Owner::Scheduler { id });
        let found = [scheduler(1), scheduler(9), store(1), store(4), store(5)];
        let restored = |flags: &[(&str, &str)], found: &[Identity]| {
            let flags = flags.iter().map(|(name, value)| Flag::new("--x", *name, *value)).collect();
            let mut loaded = load(Sources { flags, ..Sources::new(Base::Dev) }).unwrap();
            loaded.apply_persisted(Path::new("d"), found);
            let Config { storage, node, .. } = &loaded.config;
            let origin = loaded.origin("storage.api").to_string();
            (storage.api, storage.engine, [node.schedulers, node.stores], origin)
        };

        let known = "detected: from the data directory d".to_owned();
        assert_eq!(
            restored(&[], &found),
            (ApiMode::V2, EngineKind::RocksDb, [2, 3], known.clone())
        );

        let flags = [("storage.api", "v1"), ("node.stores", "1")];
        let overridden = (ApiMode::V1, EngineKind::RocksDb, [2, 1], "flag --x".to_owned());
        assert_eq!(restored(&flags, &found), overridden);

        let new = (ApiMode::V1, EngineKind::Lsm, [1, 1], "default".to_owned());
        assert_eq!(restored(&[], &[]), new);
    }
}
