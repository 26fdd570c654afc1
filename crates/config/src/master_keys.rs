//! Loads the master keys, decides whether they apply to the data directory, and watches their files.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use encryption::MasterKeys;
use engine::data_dir;
use runtime::{Fs as _, real::RealFs};
use types::{Code, sync::Mutex};

use crate::{Config, StartError, node_dirs::is_node_dir};

/// How long [`KeyWatch::refresh`] waits. The scheduler leader gives a member 600 ms to respond.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// The data directories that a key file applies to. Encryption cannot be undone, so only an
/// unambiguous configuration converts existing data. An encrypted directory always gets its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum KeyScope {
    #[default]
    All,
    NewOrEncrypted,
    Encrypted,
}

/// The state of the key files, which the clones of a [`Config`] share.
#[derive(Clone, Default)]
pub(crate) struct KeySource {
    /// The key file as it was loaded, and its scope. A program may set another file afterwards.
    pub(crate) loaded: (PathBuf, KeyScope),
    /// The keys that came from pipes, which can be read only once.
    piped: Arc<Mutex<BTreeMap<PathBuf, MasterKeys>>>,
}

impl KeySource {
    fn read(&self, path: &Path) -> encryption::Result<MasterKeys> {
        if path.is_file() {
            return MasterKeys::read(path);
        }

        let mut piped = self.piped.lock();
        if !piped.contains_key(path) {
            piped.insert(path.to_owned(), MasterKeys::read(path)?);
        }
        Ok(piped[path].clone())
    }
}

impl Config {
    /// Loads the keys that encrypt the data directory. There are none without
    /// `security.encryption.key-file`, if the data is kept in memory, or if TiKV's
    /// `data-encryption-method` leaves the directory unencrypted.
    ///
    /// # Errors
    /// Returns an error if a key file is unreadable or invalid, or is inside the data directory.
    pub fn master_keys(&self) -> Result<MasterKeys, StartError> {
        if !self.security.encrypts_data() || self.is_in_memory() || !self.is_in_key_scope()? {
            return Ok(MasterKeys::default());
        }
        self.read_key_files()
    }

    fn is_in_key_scope(&self) -> Result<bool, StartError> {
        let (file, scope) = &self.origins.keys.loaded;
        if *scope == KeyScope::All || *file != self.security.encryption_key_file {
            return Ok(true);
        }

        let fs = RealFs::new();
        let data = &self.node.data_dir;
        let dirs = match fs.list(data) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(|error| engine::Error::io("list", data, error))?,
        };

        let mut is_new = true;
        for dir in dirs.iter().filter(|dir| is_node_dir(dir)) {
            match data_dir::master_key_of(&fs, dir, &MasterKeys::default()) {
                Ok(_) => is_new &= data_dir::read_identity(&fs, dir)?.is_none(),
                Err(engine::Error::Undecryptable { .. }) => return Ok(true),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(is_new && *scope == KeyScope::NewOrEncrypted)
    }

    fn read_key_files(&self) -> Result<MasterKeys, StartError> {
        let mut keys = MasterKeys::default();
        let files = [
            ("security.encryption.key-file", &self.security.encryption_key_file),
            ("security.encryption.previous-key-file", &self.security.encryption_previous_key_file),
        ];
        for (setting, path) in files.into_iter().filter(|(_, path)| !path.as_os_str().is_empty()) {
            let invalid = |reason: String, remedy: &str| {
                let message = format!("{setting}: {} {reason}", path.display());
                StartError::new(Code::InvalidSetting, message).with_remedy(remedy.to_owned())
            };
            if is_inside(path, &self.node.data_dir) {
                let reason = "is inside the data directory, so a copy of the data would reveal it";
                return Err(invalid(reason.to_owned(), "move the key file to another disk"));
            }

            let remedy = "check the path and its permissions; only for data that is not encrypted \
                          yet, create a key with `tinykv key new FILE`";
            let read = self.origins.keys.read(path);
            keys = keys.followed_by(read.map_err(|error| invalid(error.to_string(), remedy))?);
        }
        Ok(keys)
    }
}

/// Tracks the key files of a running node, which show the keys that its next start will find.
/// Clones share the state.
#[derive(Clone, Debug)]
pub struct KeyWatch {
    config: Arc<Config>,
    master_key: Option<String>,
    listed: Arc<Mutex<Vec<String>>>,
    /// Held during a read, so that a hung file system blocks only one thread.
    reading: Arc<tokio::sync::Mutex<()>>,
}

impl KeyWatch {
    /// Creates the watch of a node. `master_key` is the fingerprint of the key that its directory
    /// needs, or `None` if the directory is not encrypted.
    pub fn new(config: &Config, master_key: Option<String>) -> KeyWatch {
        let listed = Arc::new(Mutex::new(Vec::from_iter(master_key.clone())));
        KeyWatch { config: Arc::new(config.clone()), master_key, listed, reading: Arc::default() }
    }

    /// Returns the fingerprint of the key that the directory needs, or an empty string.
    pub fn master_key(&self) -> String {
        self.master_key.clone().unwrap_or_default()
    }

    /// Returns the fingerprints from the last read, newest first. Returns none if that read failed.
    pub fn listed_keys(&self) -> Vec<String> {
        self.listed.lock().clone()
    }

    /// Reads the key files again. A slow read finishes in the background.
    pub async fn refresh(&self) {
        if self.master_key.is_none() {
            return;
        }

        let read = async {
            let guard = Arc::clone(&self.reading).lock_owned().await;
            let watch = self.clone();
            let job = tokio::task::spawn_blocking(move || {
                watch.read();
                drop(guard);
            });
            job.await
        };
        if !matches!(tokio::time::timeout(REFRESH_TIMEOUT, read).await, Ok(Ok(()))) {
            tracing::debug!("reading the key file did not finish in time");
        }
    }

    fn read(&self) {
        let keys = self.config.read_key_files();
        let listed = keys.as_ref().map(MasterKeys::fingerprints).unwrap_or_default();
        let previous = std::mem::replace(&mut *self.listed.lock(), listed);
        if let Err(error) = keys
            && !previous.is_empty()
        {
            tracing::warn!(%error, "cannot read the key file, which the next start needs");
        }
    }
}

fn is_inside(file: &Path, dir: &Path) -> bool {
    let resolved = file.canonicalize().and_then(|file| Ok((file, dir.canonicalize()?)));
    resolved.is_ok_and(|(file, dir)| file.starts_with(dir))
}
