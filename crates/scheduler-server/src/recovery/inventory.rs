//! Fetches a running store's inventory, which lists the region replicas that the store holds.

use std::time::Duration;

use client::{dial, scheduler::status_to_error};
use config::StartError;
use futures_util::future::BoxFuture;
use proto::internal::{TakeInventoryRequest, store_recovery_client::StoreRecoveryClient};
use rpc::convert::{inventory, store_from_proto};
use scheduler::recovery::Survivor;
use tls::Security;
use tonic::Status;
use types::{ClusterId, Code};

/// Timeout for connecting to a store. A failed machine may drop connection attempts without
/// responding, so a long timeout would stall recovery.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Fetches the metadata and the list of region replicas from the store at `address`. If `cluster`
/// is given, the store must belong to that cluster.
///
/// # Errors
/// Fails if the store does not respond within `timeout`, if the process at `address` is not a
/// store, or if the store belongs to another cluster.
pub fn fetch_inventory<'a>(
    address: &'a str,
    cluster: Option<ClusterId>,
    timeout: Duration,
    security: &'a Security,
) -> BoxFuture<'a, Result<Survivor, StartError>> {
    Box::pin(async move {
        let result =
            tokio::time::timeout(timeout, fetch(address, cluster, timeout, security)).await;
        let timed_out =
            || StartError::new(Code::Timeout, format!("{address}: timed out after {timeout:?}"));
        result.unwrap_or_else(|_| Err(timed_out()))
    })
}

async fn fetch(
    address: &str,
    cluster: Option<ClusterId>,
    timeout: Duration,
    security: &Security,
) -> Result<Survivor, StartError> {
    let endpoint = dial::Dialer::to(address, timeout.min(CONNECT_TIMEOUT), security)
        .map_err(|error| StartError::new(error.code(), error.to_string()))?;
    let mut store = StoreRecoveryClient::new(endpoint.connect_lazy());

    let request = TakeInventoryRequest { cluster_id: cluster.map_or(0, |cluster| cluster.0) };
    let failed = |status: Status| store_error(address, &status);
    let mut parts = store.take_inventory(request).await.map_err(failed)?.into_inner();
    let head = parts.message().await.map_err(failed)?.and_then(|part| part.head);
    let found = head.and_then(|head| Some((inventory::from_head(&head)?, head.store?)));
    let Some((mut inventory, store)) = found else {
        let message = format!("{address}: the response has no inventory");
        return Err(StartError::new(Code::Unsupported, message));
    };

    while let Some(part) = parts.message().await.map_err(failed)? {
        inventory.replicas.extend(part.replicas.into_iter().map(inventory::replica));
    }
    Ok(Survivor { store: store_from_proto(store), inventory })
}

/// Converts the status of a failed store RPC into a `StartError`.
pub(super) fn store_error(address: &str, status: &Status) -> StartError {
    match status_to_error(status).code() {
        Code::SchedulerUnreachable => {
            StartError::new(Code::StoreUnreachable, format!("{address}: {}", dial::reason(status)))
        }
        code => StartError::new(code, format!("{address}: {}", dial::reason(status))),
    }
}
