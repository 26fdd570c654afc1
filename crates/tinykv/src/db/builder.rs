//! Configures a database, starts its server, and waits until the store has recovered.

use std::{path::Path, sync::Arc};

use server::{Config, Roles, Server, config::EngineKind};
use types::{ApiMode, Code};

use super::{
    Db,
    background::Background,
    store::{Store, Writers, cluster_error},
};
use crate::{Error, Result};

/// The memory budget of the database that receives a backup. It only writes, in key order.
const BACKUP_MEMORY_BYTES_MAX: u64 = 128 << 20;

/// Configures and opens a [`Db`]. Created by [`Db::builder`].
#[derive(Clone, Debug)]
pub struct DbBuilder {
    config: Config,
}

impl DbBuilder {
    pub(super) fn new() -> DbBuilder {
        let mut config = Config::default();
        config.storage.engine = EngineKind::Lsm;
        // Empty addresses disable the listeners.
        config.server.addr = String::new();
        config.server.status_addr = String::new();
        config.scheduler.addr = String::new();
        DbBuilder { config }
    }

    /// Returns the builder for a backup of the database that runs with `source`. The backup has the
    /// same format and keys, but is on disk, fsyncs its writes and does not listen.
    pub(super) fn for_backup(source: &Config) -> DbBuilder {
        let builder = DbBuilder::new().key_file(&source.security.encryption_key_file);
        builder.memory_limit(source.memory.limit.0.min(BACKUP_MEMORY_BYTES_MAX)).configure(
            |config| {
                config.storage.api = source.storage.api;
                config.storage.compression = source.storage.compression;
            },
        )
    }

    /// Sets the combined memory budget for caches and buffers, in bytes.
    pub fn memory_limit(mut self, bytes: u64) -> DbBuilder {
        self.config.memory.limit = server::config::ByteSize(bytes);
        self
    }

    /// Enables TTL support (API mode v1ttl). The mode is fixed when the database is created, and
    /// every later open must select it too.
    pub fn with_ttl(mut self) -> DbBuilder {
        self.config.storage.api = ApiMode::V1Ttl;
        self
    }

    /// Encrypts the database with the keys in `path`, a file from `tinykv key new`. Every later open
    /// needs the file too. An existing database is encrypted in the background.
    ///
    /// Log records can quote user keys, unless the application calls [`redact_keys`](crate::redact_keys).
    pub fn key_file(mut self, path: impl AsRef<Path>) -> DbBuilder {
        self.config.security.encryption_key_file = path.as_ref().to_path_buf();
        self
    }

    /// Modifies the [`Config`] directly, for settings that have no builder method.
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> DbBuilder {
        change(&mut self.config);
        self
    }

    /// Opens the database in `dir`, creating the database if it does not exist.
    ///
    /// A database in the format of an earlier release is migrated first, which can rewrite all of
    /// its data. An interrupted migration continues at the next open.
    ///
    /// # Errors
    /// Returns an error if the directory is in use by another process, is corrupt, has a newer
    /// format or contains files that tinykv did not create. Also returns an error for the directory
    /// of a cluster that is replicated, or that holds transactional data in API mode v1, and for a
    /// backup that has not finished.
    pub fn open(mut self, dir: impl AsRef<Path>) -> Result<Db> {
        self.config.node.data_dir = dir.as_ref().to_path_buf();
        check_schedulers(&self.config)?;
        let writers =
            if self.config.server.addr.is_empty() { Writers::Local } else { Writers::Network };

        let background = Background::start()?;
        let server = background.run(Server::start(self.config.clone(), Roles::ALL))??;
        let Some(storage) = server.storage().cloned() else {
            return Err(Error::new(Code::InvalidSetting, "node.stores must be at least 1"));
        };

        background.spawn(super::store::limit_waits_for_space(storage.downgrade()));
        let store = Arc::new(Store::new(storage, writers));
        let db = Db { store, config: Box::new(self.config), server: Some((server, background)) };
        db.store.wait_until_recovered()?;
        Ok(db)
    }
}

/// Rejects the directory of a scheduler group. Its first member would wait forever for a quorum.
fn check_schedulers(config: &Config) -> Result<()> {
    let has_others =
        !config.is_in_memory() && server::config::scheduler_dir(&config.node.data_dir, 1).exists();
    if has_others && config.node.schedulers == 1 {
        Err(cluster_error("it has several schedulers"))
    } else {
        Ok(())
    }
}
