//! The limits of JSON operations whose cost can exceed the size of one document.

use super::JsonError;

/// The caller's limits on time and memory. An operation stops at the first error.
pub trait JsonBudget {
    /// The error of a JSON operation, or of an exhausted budget.
    type Error: From<JsonError>;

    /// Records `units` of work. A unit takes about as long as copying one byte.
    fn work(&mut self, units: usize) -> Result<(), Self::Error>;

    /// Checks that the operation may hold `bytes` in total. The operation frees everything except
    /// its result, so calls do not add up.
    fn reserve(&mut self, bytes: usize) -> Result<(), Self::Error>;
}

/// The work of visiting one value.
pub(super) const VISIT_UNITS: usize = 32;

/// Charges for building a value from `bytes` of input. The peak is the previous version of the
/// value, a buffer that can be half empty, and the result.
pub(super) fn charge_build<B: JsonBudget>(budget: &mut B, bytes: usize) -> Result<(), B::Error> {
    budget.reserve(bytes.saturating_mul(4))?;
    budget.work(bytes.saturating_add(VISIT_UNITS))
}
