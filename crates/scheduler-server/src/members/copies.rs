//! Prevents a scheduler member from starting on a copy of its data directory while another process
//! is running on the original.
//!
//! Two processes with the same data would allocate the same IDs and timestamps, and could vote
//! twice in one Raft election. The directory therefore records the address where the member last
//! started. A process that starts at a different address first checks that the member is not still
//! running at the recorded address.

use std::{path::Path, sync::Arc};

use config::StartError;
use rpc::process::blocking;
use runtime::Fs;
use scheduler_group::SchedulerHandle;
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
    let io_error = |operation, path: &Path, source| disk::Error::Io {
        operation,
        path: path.to_owned(),
        source: Arc::new(source),
    };

    let reader = Arc::clone(&fs);
    let address_file = path.clone();
    let last_address = blocking(move || {
        reader.read(&address_file).map_err(|error| io_error("read", &address_file, error))
    });
    let last_address = last_address.await?.unwrap_or_default();
    if last_address == address.as_bytes() {
        return Ok(());
    }

    // The address has changed. Check that this member no longer runs at the old one.
    let last_address = String::from_utf8_lossy(&last_address);
    let local_ids = (scheduler.cluster_id().0, scheduler.member_id());
    if !last_address.is_empty()
        && let Some(remote) = introduce(&last_address, security).await
        && (remote.cluster_id, remote.member_id) == local_ids
    {
        let message = format!(
            "scheduler member {} is already running at {last_address}, and this data directory is \
             a copy of that member's directory",
            local_ids.1
        );
        let remedy = "to move the member here, stop the running process first; to add a member, start with \
             an empty data directory and --join";
        return Err(StartError::new(Code::OutdatedData, message).with_remedy(remedy));
    }

    let address = address.to_owned();
    let write_address = move || {
        let written = match fs.replace(&path, address.as_bytes()) {
            // Overwriting the old address is not atomic, but needs no space.
            Err(error) if disk::is_disk_full(&error) => fs.open(&path).and_then(|file| {
                file.write_all_at(address.as_bytes(), 0)?;
                file.set_len(address.len() as u64)?;
                file.sync()
            }),
            replaced => replaced,
        };
        written.map_err(|error| io_error("write", &path, error))
    };
    blocking(write_address).await
}
