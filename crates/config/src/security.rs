//! Loads the TLS certificates named in the `[security]` section.

use std::path::PathBuf;

use tls::{Files, Security};
use types::Code;

use super::SecuritySettings;
use crate::StartError;

impl SecuritySettings {
    /// Loads the certificates, if any are configured. A client may configure only a CA, but cluster
    /// servers reject clients without a certificate.
    ///
    /// # Errors
    /// Returns an error if only some of the paths are set, or if a file is unreadable or invalid.
    pub fn open(&self) -> Result<Security, StartError> {
        self.open_with(Security::open)
    }

    /// Like [`SecuritySettings::open`], but loads the files with `open`.
    ///
    /// # Errors
    /// Returns an error if only some of the paths are set, or if `open` fails.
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
                let message = "incomplete TLS settings: one of security.ca-path, cert-path and key-path is \
                     missing";
                return Err(StartError::new(Code::InvalidCertificate, message));
            }
        }
        let files = Files { ca: ca.clone(), cert: cert.clone(), key: key.clone() };
        let security =
            open(files).map_err(|error| StartError::new(error.code(), error.to_string()))?;
        Ok(if *accept_plain { security.or_plain() } else { security })
    }
}
