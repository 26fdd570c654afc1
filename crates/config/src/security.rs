//! Loads the TLS certificates named in the `[security]` section.

use std::path::PathBuf;

use tls::{Files, Security};
use types::Code;

use super::SecuritySettings;
use crate::StartError;

impl SecuritySettings {
    /// Returns the configured files that a start reads.
    pub fn files(&self) -> Vec<PathBuf> {
        let files = [
            &self.ca_path,
            &self.cert_path,
            &self.key_path,
            &self.roles_path,
            &self.encryption_key_file,
            &self.encryption_previous_key_file,
        ];
        files.into_iter().filter(|path| !path.as_os_str().is_empty()).cloned().collect()
    }

    /// Returns whether `security.ca-path` is set.
    pub(crate) fn has_tls(&self) -> bool {
        !self.ca_path.as_os_str().is_empty()
    }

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
