//! The subset of the settings that clients need. Clients can read them from a server's
//! configuration file.

use super::{LoadError, SecuritySettings, Sources, load::merge};

/// The settings needed to connect to a cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientSettings {
    /// The scheduler addresses, not normalized.
    pub endpoints: Vec<String>,
    /// The TLS settings.
    pub security: SecuritySettings,
}

impl ClientSettings {
    /// Loads only the client settings, so that an invalid server setting does not affect a client.
    ///
    /// # Errors
    /// Returns an error if the file or one of the client settings cannot be parsed.
    pub fn load(sources: Sources) -> Result<ClientSettings, LoadError> {
        let is_client_setting = |name: &str| {
            name.starts_with("security.") || matches!(name, "scheduler.endpoints" | "pd.endpoints")
        };
        let config = merge(sources, is_client_setting).into_config()?;
        Ok(ClientSettings { endpoints: config.scheduler.endpoints, security: config.security })
    }
}
