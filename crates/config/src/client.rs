//! The settings that count for a program that only asks servers. They may stand in a server's file.

use super::{LoadError, SecuritySettings, Sources, load::merge};

/// Where the cluster is, and how it is spoken with.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientSettings {
    /// Addresses of schedulers, as they were written.
    pub endpoints: Vec<String>,
    /// Certificates.
    pub security: SecuritySettings,
}

impl ClientSettings {
    /// Reads these settings alone: a mistake in another one does not stop a client.
    ///
    /// # Errors
    /// A file that can't be parsed, or a value that can't be.
    pub fn load(sources: Sources) -> Result<ClientSettings, LoadError> {
        let is_wanted = |name: &str| {
            name.starts_with("security.") || matches!(name, "scheduler.endpoints" | "pd.endpoints")
        };
        let config = merge(sources, is_wanted).into_config()?;
        Ok(ClientSettings { endpoints: config.scheduler.endpoints, security: config.security })
    }
}
