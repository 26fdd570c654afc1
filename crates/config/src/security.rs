//! Loads the TLS certificates and the master keys named in the `[security]` section.

use std::path::{Path, PathBuf};

use encryption::MasterKeys;
use tls::{Files, Security};
use types::Code;

use super::{Config, SecuritySettings};
use crate::StartError;

impl Config {
    /// Loads the keys that encrypt the data directory. There are none without
    /// `security.encryption.key-file`, or if the data is kept in memory.
    ///
    /// # Errors
    /// Returns an error if a key file is unreadable or invalid, or is inside the data directory.
    pub fn master_keys(&self) -> Result<MasterKeys, StartError> {
        let mut keys = MasterKeys::default();
        if !self.security.encrypts_data() || self.is_in_memory() {
            return Ok(keys);
        }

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
            let read = MasterKeys::read(path).map_err(|error| invalid(error.to_string(), remedy));
            keys = keys.followed_by(read?);
        }
        Ok(keys)
    }
}

fn is_inside(file: &Path, dir: &Path) -> bool {
    let resolved = file.canonicalize().and_then(|file| Ok((file, dir.canonicalize()?)));
    resolved.is_ok_and(|(file, dir)| file.starts_with(dir))
}

impl SecuritySettings {
    /// Returns whether `security.encryption.key-file` is set.
    pub fn encrypts_data(&self) -> bool {
        !self.encryption_key_file.as_os_str().is_empty()
    }

    /// Returns whether logs and error messages must not show user keys.
    pub fn redacts_keys(&self) -> bool {
        self.redact_info_log || self.encrypts_data()
    }

    /// Loads the certificates, if any are configured. It is valid to configure only a CA, although
    /// cluster servers then reject the client because it has no certificate.
    ///
    /// # Errors
    /// Returns an error if the set of paths is incomplete, or if a file is unreadable or invalid.
    pub fn open(&self) -> Result<Security, StartError> {
        self.open_with(Security::open)
    }

    /// Like [`SecuritySettings::open`], but loads the files with the given function.
    ///
    /// # Errors
    /// Returns an error if the set of paths is incomplete, or if the function fails.
    pub fn open_with(
        &self,
        open: impl FnOnce(Files) -> Result<Security, tls::Error>,
    ) -> Result<Security, StartError> {
        let SecuritySettings { ca_path: ca, cert_path: cert, key_path: key, accept_plain, .. } =
            self;
        let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
        match (is_set(ca), is_set(cert), is_set(key)) {
            (false, false, false) => return Ok(Security::default()),
            (true, true, true) | (true, false, false) => {}
            _ => {
                let paths = [
                    ("security.ca-path", ca),
                    ("security.cert-path", cert),
                    ("security.key-path", key),
                ];
                let missing: Vec<&str> = paths
                    .into_iter()
                    .filter_map(|(name, path)| (!is_set(path)).then_some(name))
                    .collect();
                let message = format!("incomplete TLS settings: missing {}", missing.join(" and "));
                return Err(StartError::new(Code::InvalidCertificate, message));
            }
        }

        let files = Files { ca: ca.clone(), cert: cert.clone(), key: key.clone() };
        let security =
            open(files).map_err(|error| StartError::new(error.code(), error.to_string()))?;
        Ok(if *accept_plain { security.or_plain() } else { security })
    }
}
