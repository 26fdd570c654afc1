//! PD's RPCs for the external timestamp and the global configuration.

use proto::pdpb;
use scheduler::Response;
use tonic::Status;
use types::{Bytes, TimeStamp};

use super::PdService;

/// The directory of all configuration items, and the default for requests without a path.
const CONFIG_ROOT: &str = "/global/config/";

/// The number of names in one request to load items. Repeated names multiply the response size.
const NAMES_MAX: usize = 128;

impl PdService {
    pub(super) async fn on_get_external_timestamp(
        &self,
        request: pdpb::GetExternalTimestampRequest,
    ) -> Result<pdpb::GetExternalTimestampResponse, Status> {
        self.check_header(&request.header)?;
        let timestamp = self.run(|scheduler, _| Ok(scheduler.external_ts())).await?.0;
        Ok(pdpb::GetExternalTimestampResponse { header: self.header(), timestamp })
    }

    pub(super) async fn on_set_external_timestamp(
        &self,
        request: pdpb::SetExternalTimestampRequest,
    ) -> Result<pdpb::SetExternalTimestampResponse, Status> {
        self.check_header(&request.header)?;
        let ts = TimeStamp(request.timestamp);
        let set = self.scheduler.run_after_recovery(|core, now| core.set_external_ts(now, ts));
        let header = match set.await {
            Err(scheduler::Error::Invalid { detail }) => {
                self.error_header(pdpb::ErrorType::InvalidValue, detail)
            }
            result => self.header_of(result)?,
        };
        Ok(pdpb::SetExternalTimestampResponse { header })
    }

    pub(super) async fn on_store_global_config(
        &self,
        request: pdpb::StoreGlobalConfigRequest,
    ) -> Result<pdpb::StoreGlobalConfigResponse, Status> {
        let path = config_path(&request.config_path)?;
        check_key_bytes(path, request.changes.len())?;
        let changes = request.changes.into_iter().map(|item| {
            let is_put = item.kind() == pdpb::EventType::Put;
            // Older clients send the value as a string, and newer ones as a payload.
            let value = if item.value.is_empty() { item.payload } else { Bytes::from(item.value) };
            (config_key(path, &item.name), is_put.then_some(value))
        });
        let changes = changes.collect();
        self.run(|scheduler, _| scheduler.change_global_config(changes)).await?;
        Ok(pdpb::StoreGlobalConfigResponse { error: None })
    }

    /// Returns the named items. Without names, returns all items under the path by full key.
    pub(super) async fn on_load_global_config(
        &self,
        request: pdpb::LoadGlobalConfigRequest,
    ) -> Result<pdpb::LoadGlobalConfigResponse, Status> {
        let path = config_path(&request.config_path)?.to_owned();
        let names = request.names;
        if names.len() > NAMES_MAX {
            return Err(Status::invalid_argument(format!(
                "cannot load {} configuration items by name: the limit is {NAMES_MAX}",
                names.len()
            )));
        }

        let items = self.run(move |scheduler, _| {
            let Response { value: config, after } = scheduler.global_config();
            let value = if names.is_empty() {
                let found = config.iter().filter(|(key, _)| key.starts_with(&path));
                found.map(|(key, value)| config_item(key, Some(value))).collect()
            } else {
                let item = |name: &String| config_item(name, config.get(&config_key(&path, name)));
                names.iter().map(item).collect()
            };
            Ok(Response { value, after })
        });
        Ok(pdpb::LoadGlobalConfigResponse { items: items.await?, revision: 0 })
    }
}

/// Validates the path of a request, and applies the default.
fn config_path(path: &str) -> Result<&str, Status> {
    match path {
        "" | "/global/config" => Ok(CONFIG_ROOT),
        _ if path.starts_with(CONFIG_ROOT) => Ok(path),
        _ => Err(Status::invalid_argument(format!(
            "invalid global config path: it must start with {CONFIG_ROOT}"
        ))),
    }
}

/// Rejects a request that would repeat a long path in so many keys that they exhaust memory.
fn check_key_bytes(path: &str, keys: usize) -> Result<(), Status> {
    const BYTES_MAX: usize = 1 << 20;
    if path.len().saturating_mul(keys) > BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "global config request is too large: {keys} items under a path of {} bytes",
            path.len()
        )));
    }
    Ok(())
}

fn config_key(path: &str, name: &str) -> String {
    let directory = path.strip_suffix('/').unwrap_or(path);
    if name.is_empty() { directory.to_owned() } else { format!("{directory}/{name}") }
}

fn config_item(name: &str, value: Option<&Bytes>) -> pdpb::GlobalConfigItem {
    let error = value.is_none().then(|| pdpb::Error {
        r#type: pdpb::ErrorType::GlobalConfigNotFound.into(),
        message: format!("key {name} not found"),
    });
    let payload = value.cloned().unwrap_or_default();
    pdpb::GlobalConfigItem { name: name.to_owned(), payload, error, ..Default::default() }
}
