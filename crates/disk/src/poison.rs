//! Engine poisoning. After its first failure, an engine returns that failure from every call until
//! it is reopened.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock},
};

use crate::{Error, Result};

/// Records an engine's first failure. The failure is never cleared, because the on-disk state is
/// unknown after a failed write or sync. Retrying would not help either. The kernel drops the dirty
/// pages after a failed `fsync`, so a second `fsync` would succeed without persisting the data.
#[derive(Debug, Default)]
pub struct Poison {
    cause: OnceLock<Arc<Error>>,
}

impl Poison {
    /// Returns `Poisoned` if a failure has been recorded. On a healthy engine, this call costs one
    /// atomic load.
    pub fn check(&self) -> Result<()> {
        match self.cause.get() {
            None => Ok(()),
            Some(cause) => Err(Error::Poisoned { cause: cause.clone() }),
        }
    }

    /// Runs the body of a background thread, and poisons the engine if it panics. Writers would
    /// otherwise wait forever for the thread's work.
    pub fn catch_panic(&self, thread: &'static str, body: impl FnOnce()) {
        let Err(panic) = catch_unwind(AssertUnwindSafe(body)) else { return };
        let message = match panic.downcast::<String>() {
            Ok(message) => *message,
            Err(panic) => panic.downcast_ref::<&str>().copied().unwrap_or("no message").to_owned(),
        };
        self.set(Error::Panicked { thread, message });
    }

    /// Poisons the engine with `cause` and returns the error that the failed call should report.
    /// The returned error is usually `cause` itself. The exception is `DiskFull`, which is wrapped
    /// in `Poisoned` so that the caller does not treat it as retryable.
    pub fn set(&self, cause: Error) -> Error {
        if matches!(cause, Error::Poisoned { .. }) {
            return cause;
        }
        let shared = Arc::new(cause);
        // If the engine is already poisoned, keep the original cause. Later failures are usually
        // consequences of the first failure.
        let _ = self.cause.set(shared.clone());
        match &*shared {
            // A bare `DiskFull` tells the caller that nothing was written and that it may retry.
            // Here the disk filled up in the middle of a write, so retrying is not safe.
            Error::DiskFull { .. } => Error::Poisoned { cause: shared },
            cause => cause.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use types::ErrorClass;

    use super::*;

    #[test]
    fn first_failure_is_retained() {
        let poison = Poison::default();
        assert!(poison.check().is_ok());
        let corrupt = |detail: &str| Error::Corrupt { path: "t".into(), detail: detail.to_owned() };
        assert!(matches!(poison.set(corrupt("one")), Error::Corrupt { .. }));
        assert!(
            matches!(poison.set(corrupt("two")), Error::Corrupt { detail, .. } if detail == "two")
        );
        let Err(Error::Poisoned { cause }) = poison.check() else {
            panic!("expected a Poisoned error")
        };
        assert!(matches!(&*cause, Error::Corrupt { detail, .. } if detail == "one"));
    }

    #[test]
    fn disk_full_during_write_is_fatal() {
        let error = Poison::default().set(Error::DiskFull { path: "d".into() });
        assert_eq!(error.class(), ErrorClass::Fatal);
        assert!(error.to_string().contains("no space left"), "{error}");
    }
}
