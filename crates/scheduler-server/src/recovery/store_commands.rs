//! Sends recovery commands to stores for regions that have lost quorum.

use std::time::Duration;

use client::dial;
use config::StartError;
use proto::internal::{RegionOrder, store_recovery_client::StoreRecoveryClient};
use rpc::convert;
use tls::Security;
use types::{ClusterId, Code, Region, RegionEpoch};

use super::inventory::store_error;

/// A recovery command for one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    ForceLeader,
    /// Like `ForceLeader`, but fails unless the store can read the whole replica.
    VerifyAndForceLeader,
    CreateEmpty,
}

/// Sends a recovery command to the store at `address`, and returns once the store has started
/// executing it. `epoch` is the region's current epoch, and `region` is the metadata that the
/// region should have after the command.
///
/// # Errors
/// Fails if the store does not respond or cannot execute the command right now.
pub(super) async fn send(
    address: &str,
    cluster: ClusterId,
    epoch: RegionEpoch,
    region: &Region,
    command: Command,
    timeout: Duration,
    security: &Security,
) -> Result<(), StartError> {
    let endpoint = dial::Dialer::to(address, timeout, security)
        .map_err(|error| StartError::new(error.code(), error.to_string()))?;
    let mut store = StoreRecoveryClient::new(endpoint.connect_lazy());

    let request = RegionOrder {
        cluster_id: cluster.0,
        region: Some(convert::region_to_proto(region)),
        epoch: Some(convert::epoch_to_proto(epoch)),
        verify: command == Command::VerifyAndForceLeader,
    };
    let call = async {
        match command {
            Command::ForceLeader | Command::VerifyAndForceLeader => {
                store.go_on_alone(request).await
            }
            Command::CreateEmpty => store.begin_empty(request).await,
        }
    };

    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => Err(store_error(address, &status)),
        Err(_) => {
            Err(StartError::new(Code::Timeout, format!("{address}: timed out after {timeout:?}")))
        }
    }
}
