//! Prevents a scheduler from starting on a copy of a data directory while the original is running.
//!
//! Two processes with the same data would allocate the same IDs and timestamps, and would vote
//! twice. The directory therefore records the address where the member last started. A process that
//! starts at a different address first checks that the member is not still running at the recorded
//! address.

use std::{path::Path, sync::Arc};

use config::StartError;
use rpc::process::blocking;
use runtime::Fs;
use scheduler::SchedulerHandle;
use tls::Security;
use types::Code;

use super::join::introduce;

/// Name of the file that holds the member's last address, as a bare `HOST:PORT`.
const ADDRESS_FILE: &str = "ADDRESS";

/// Records in the data directory `dir` that `scheduler` now runs at `address`.
///
/// # Errors
/// Fails if the same member is still running at the previously recorded address, or on an I/O
/// error.
pub(crate) async fn claim_address(
    scheduler: &SchedulerHandle,
    fs: Arc<dyn Fs>,
    dir: &Path,
    address: &str,
    security: &Security,
) -> Result<(), StartError> {
    let path = dir.join(ADDRESS_FILE);
    let failed = |operation, path: &Path, source| engine::Error::Io {
        operation,
        path: path.to_owned(),
        source: Arc::new(source),
    };
    let (reader, address_file) = (Arc::clone(&fs), path.clone());
    let last = blocking(move || {
        reader.read(&address_file).map_err(|error| failed("read", &address_file, error))
    });
    let last = last.await?.unwrap_or_default();
    if last == address.as_bytes() {
        return Ok(());
    }
    let last = String::from_utf8_lossy(&last);
    let own = (scheduler.cluster_id().0, scheduler.member_id());
    if !last.is_empty()
        && let Some(remote) = introduce(&last, security).await
        && (remote.cluster_id, remote.member_id) == own
    {
        let message = format!(
            "scheduler member {} is already running at {last}, and this data directory is a copy of that member's directory",
            own.1
        );
        let remedy = "to move the member here, stop the running process first; to add a member, start with an empty data directory and --join";
        return Err(StartError::new(Code::OutdatedData, message).with_remedy(remedy));
    }
    let address = address.to_owned();
    let write_address = move || {
        fs.replace(&path, address.as_bytes()).map_err(|error| failed("write", &path, error))
    };
    blocking(write_address).await
}
