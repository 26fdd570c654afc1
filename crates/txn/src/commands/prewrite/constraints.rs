//! Checks what the client expects of a key: that an inserted key is new, and its assertions.

use types::{TimeStamp, marks::mutant};

use super::{AssertionLevel, Attempt, Mutation, MutationOp};
use crate::{
    error::{Assertion, KeyError, Result},
    layout::Key,
    write::Write,
};

impl Attempt<'_> {
    /// Checks all expectations of a key that has no write conflict.
    pub(super) fn check_constraints(&mut self, mutation: &Mutation, key: &Key) -> Result<()> {
        self.check_absence(mutation, key)?;
        self.check_assertion(mutation, key, false)
    }

    /// Checks that the key of an `Insert` or a `CheckNotExists` does not exist.
    pub(super) fn check_absence(&mut self, mutation: &Mutation, key: &Key) -> Result<()> {
        let must_not_exist = matches!(mutation.op, MutationOp::Insert | MutationOp::CheckNotExists);
        if must_not_exist && self.exists(key)? {
            return Err(KeyError::AlreadyExist { key: key.user().clone() }.into());
        }
        Ok(())
    }

    /// Returns whether the latest version of `key` exists for this transaction.
    pub(super) fn exists(&mut self, key: &Key) -> Result<bool> {
        let mut change = self.reader.change_at(key, TimeStamp::MAX)?;
        if mutant!("txn_insert_ignores_deadline")
            && let Some((_, write)) = &mut change
        {
            write.deadline = None;
        }
        Ok(self.is_live(change.as_ref()))
    }

    /// Returns whether a key's latest `change` is a put that has not expired for this transaction.
    /// If the conflict check was skipped, the put can be newer than the transaction.
    fn is_live(&self, change: Option<&(TimeStamp, Write)>) -> bool {
        let read_ts = self.request.read_ts();
        change.is_some_and(|(commit_ts, write)| write.is_live_at(read_ts.max(*commit_ts)))
    }

    /// Checks the client's assertion about the key. `skipped` is true if the conflict check was
    /// skipped.
    pub(super) fn check_assertion(
        &mut self,
        mutation: &Mutation,
        key: &Key,
        skipped: bool,
    ) -> Result<()> {
        let is_checked = match self.request.assertion_level {
            AssertionLevel::Off => false,
            AssertionLevel::Fast => !skipped,
            AssertionLevel::Strict => true,
        };
        if !is_checked || mutation.assertion == Assertion::None {
            return Ok(());
        }

        let change = self.reader.change_at(key, TimeStamp::MAX)?;
        let exists = self.is_live(change.as_ref());
        let is_satisfied = match mutation.assertion {
            Assertion::None => true,
            Assertion::Exist => exists,
            Assertion::NotExist => !exists,
        };
        if is_satisfied {
            return Ok(());
        }

        if skipped {
            // This transaction may have been rolled back, and another transaction may have written
            // the key since. In that case, report the conflict instead of the assertion.
            self.check_newer(mutation, key)?;
        }
        let (existing_commit_ts, existing_start_ts) =
            change.map(|(commit_ts, write)| (commit_ts, write.start_ts)).unwrap_or_default();
        Err(KeyError::AssertionFailed {
            start_ts: self.request.start_ts,
            key: key.user().clone(),
            assertion: mutation.assertion,
            existing_start_ts,
            existing_commit_ts,
        }
        .into())
    }
}
