//! What the settings of `[security]` come to: certificates in use.

use std::{path::PathBuf, sync::Arc};

use tls::{Files, PeerCheck, Security};
use types::{ApiMode, Code};

use super::SecuritySettings;
use crate::{
    StartError,
    entrance::Access,
    rights::{Rights, Role},
};

impl SecuritySettings {
    /// Reads the certificates, if some are named. Clients may do without one of their own; the servers of a cluster refuse them.
    ///
    /// # Errors
    /// They can't be used.
    pub fn open(&self) -> Result<Security, StartError> {
        self.open_with(Security::open)
    }

    fn open_with(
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

    /// The same for a server, which also asks who may do what, in a cluster of this mode.
    ///
    /// # Errors
    /// The certificates or the roles can't be used.
    pub(crate) fn access(&self, api: ApiMode) -> Result<Access, StartError> {
        let rights = match self.roles_path.as_os_str().is_empty() {
            true => None,
            false => Some(Arc::new(Rights::open(&self.roles_path, api)?)),
        };
        let peers = rights.clone().map(|rights| -> PeerCheck {
            Box::new(move |name| {
                let checked = rights.check(name, Role::Peer);
                // The TLS error adds its own code.
                checked.map_err(|why| why.replace(&format!(" [{}]", Code::RoleMissing), ""))
            })
        });
        let security = self.open_with(|files| Security::open_node(files, peers))?;
        if security.has_tls() && rights.is_none() {
            tracing::warn!(
                "roles are not enforced, so every certificate of the CA has full access: set security.roles-path to the \
                 roles.toml that `tinykv cert issue` writes"
            );
        }
        Ok(Access { security, rights })
    }
}
