//! Converts the errors of a store's layers into startup errors. These are not `From`
//! implementations, because `config` does not depend on those layers.

use config::StartError;

pub(crate) fn from_storage(error: storage::Error) -> StartError {
    StartError::new(error.code(), error.to_string())
}

pub(crate) fn from_raftstore(error: raftstore::Error) -> StartError {
    StartError::new(error.code(), error.to_string())
}
