//! What the settings of `[security]` come to: certificates in use.

use std::path::PathBuf;

use tls::{Files, Security};
use types::Code;

use super::SecuritySettings;
use crate::StartError;

impl SecuritySettings {
    /// Reads the certificates, if some are named. Clients may do without one of their own; the servers of a cluster refuse them.
    ///
    /// # Errors
    /// They can't be used.
    pub fn open(&self) -> Result<Security, StartError> {
        self.open_with(Security::open)
    }

    /// Like [`SecuritySettings::open`], but `open` reads the files.
    ///
    /// # Errors
    /// The certificates cannot be used.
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
                let message = "of security.ca-path, cert-path and key-path one is missing";
                return Err(StartError::new(Code::InvalidCertificate, message));
            }
        }
        let files = Files { ca: ca.clone(), cert: cert.clone(), key: key.clone() };
        let security =
            open(files).map_err(|error| StartError::new(error.code(), error.to_string()))?;
        Ok(if *accept_plain { security.or_plain() } else { security })
    }
}
