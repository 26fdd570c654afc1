//! Converts the errors of a store's layers into startup errors. These are not `From`
//! implementations, because `config` does not depend on those layers.

use config::StartError;
use types::catalogue::Subcode;

pub(crate) fn from_storage(error: storage::Error) -> StartError {
    // Only clients need the subcode.
    let text = error.to_string();
    let (_, message) = Subcode::split(&text);
    StartError::new(error.code(), message)
}

pub(crate) fn from_raftstore(error: raftstore::Error) -> StartError {
    StartError::new(error.code(), error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_subcode_reaches_clients_but_not_startup_errors() {
        for error in [storage::Error::Standby, storage::Error::StaleStandbyToken] {
            assert_eq!(Subcode::split(&error.to_string()).0, Some(Subcode::ReadOnlyStandby));
            assert_eq!(Subcode::split(&from_storage(error).to_string()).0, None);
        }
    }
}
