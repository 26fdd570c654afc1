//! Copies of a scheduler's folder, which start beside the original.
//!
//! Two processes with the same data would hand out the same ids and timestamps, and vote twice. So a folder says where its
//! member was started last, and who starts it elsewhere asks there first.

use std::{path::Path, sync::Arc};

use config::StartError;
use rpc::process::blocking;
use runtime::Fs;
use scheduler::SchedulerHandle;
use tls::Security;
use types::Code;

use super::join::introduce;

/// `HOST:PORT` and nothing else.
const ADDRESS_FILE: &str = "ADDRESS";

/// Notes in its folder `dir` that `scheduler` is at `address` now.
///
/// # Errors
/// It runs where it was last; or the machine refuses an operation.
pub(crate) async fn take_place(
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
    let (reader, note) = (Arc::clone(&fs), path.clone());
    let last = blocking(move || reader.read(&note).map_err(|error| failed("read", &note, error)));
    let last = last.await?.unwrap_or_default();
    if last == address.as_bytes() {
        return Ok(());
    }
    let last = String::from_utf8_lossy(&last);
    let own = (scheduler.cluster_id().0, scheduler.member_id());
    if !last.is_empty()
        && let Some(there) = introduce(&last, security).await
        && (there.cluster_id, there.member_id) == own
    {
        let message = format!(
            "scheduler {} runs at {last}: what was started here is a copy of its data",
            own.1
        );
        let remedy =
            "to move it here, stop that one first; for one more, start without data, with --join";
        return Err(StartError::new(Code::OutdatedData, message).with_remedy(remedy));
    }
    let address = address.to_owned();
    let noted = move || {
        fs.replace(&path, address.as_bytes()).map_err(|error| failed("write", &path, error))
    };
    blocking(noted).await
}
