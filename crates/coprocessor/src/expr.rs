//! Vectorised expression evaluation.
//!
//! An expression is compiled once into a [`Program`], a list of steps over a stack of [`Vector`]s.
//! Each vector holds one value per active row. [`functions`] maps each signature to its
//! [kernel](mod@kernel).
//!
//! SQL evaluation short-circuits, so `b <> 0 AND a / b > 2` never divides by zero. An operand that
//! can fail is therefore evaluated only for the rows that need it (see [`Step::Narrow`]). Other
//! operands are evaluated for all rows, which is faster than selecting a subset.
//! [`operands`] has TiDB's other rules for skipping operands.

mod arithmetic;
mod compare;
mod compile;
mod constant;
mod convert;
mod functions;
mod kernel;
mod list;
mod machine;
mod operands;
#[cfg(test)]
mod tests;
mod vector;

use mysql_types::collation::Collation;

use crate::batch::Batch;
use crate::context::Context;
use crate::value::{FieldType, Kind, Type};
use crate::{Error, Result};

use kernel::{CallSite, Run, When};
use list::List;
use machine::Machine;
use operands::Catch;

pub(crate) use arithmetic::widen;
pub(crate) use vector::{Item, Items, Vector};

/// A compiled expression.
#[derive(Debug)]
pub(crate) struct Program<'p> {
    steps: Vec<Step<'p>>,
    field_type: FieldType,
    /// The offsets of the columns that the expression reads, ascending.
    columns: Vec<usize>,
}

#[derive(Debug)]
enum Step<'p> {
    /// Pushes a column.
    Column(usize),
    /// Pushes a constant, repeated for every active row. The constant is stored as a one-element
    /// vector.
    Constant(Vector<'p>),
    /// Converts the top of the stack from the given type to the given kind.
    Convert(Box<FieldType>, Kind),
    /// Replaces the top of the stack with its truth value.
    Truth,
    /// Rounds the top of the stack to the precision of FLOAT.
    RoundToFloat,
    /// Pops the function's operands and pushes its result.
    Call(Run, Box<CallSite>),
    /// Replaces the top two vectors with the lower one, whose NULLs are filled from the upper one.
    IfNull,
    /// Applies a condition of a `CASE`. From the top, the stack holds the condition, flags for the
    /// rows that no condition has matched, and the result so far. Replaces the condition with flags
    /// for the rows that it is the first to match.
    Branch,
    /// Pops a value of a `CASE` and the flags from its [`Step::Branch`], and moves the value of each
    /// flagged row into the result.
    Choose,
    /// Removes the top of the stack.
    Pop,
    /// Looks up a value in the constants of an `IN` list. The top of the stack holds the match
    /// result so far, and the value to look up is directly below the top.
    Find(List<'p>),
    /// Like `Find`, but compares the value with one computed list member. From the top, the stack
    /// holds the member, the match result so far, and the value to look up.
    Match([Type; 2], Collation),
    /// Removes the vector just below the top of the stack.
    Nip,
    /// Puts the operands of a call, which were evaluated in the given order, in the plan's order.
    Reorder(Box<[usize]>),
    /// Deactivates the rows in which the top of the stack does not meet the condition.
    Narrow(When),
    /// Restores the rows that were active before the matching [`Step::Narrow`].
    Restore,
    /// Starts an operand whose MySQL errors the function handles.
    Try(Catch),
    /// Ends the operand of the matching [`Step::Try`].
    EndTry,
    /// Does nothing. Replaces a step that the compiler found to be unnecessary.
    Noop,
}

/// An evaluation error for a specific row.
#[derive(Debug)]
pub(crate) struct RowError {
    /// The position of the failing row in the batch.
    pub(crate) position: usize,
    pub(crate) error: Error,
}

impl From<Error> for RowError {
    /// Converts an error that applies to the whole batch by attributing it to position 0.
    fn from(error: Error) -> RowError {
        RowError { position: 0, error }
    }
}

impl<'p> Program<'p> {
    /// Returns the result type.
    pub(crate) fn ty(&self) -> Type {
        self.field_type.ty
    }

    /// Returns the result type with all its details.
    pub(crate) fn field_type(&self) -> &FieldType {
        &self.field_type
    }

    /// Returns the columns that must be loaded before evaluation, in ascending order.
    pub(crate) fn columns(&self) -> &[usize] {
        &self.columns
    }

    /// Returns the value as a one-element vector if the expression is a constant.
    pub(crate) fn constant(&self) -> Option<&Vector<'p>> {
        match &self.steps[..] {
            [Step::Constant(constant)] => Some(constant),
            _ => None,
        }
    }

    /// Evaluates the expression over the selected rows of a batch.
    ///
    /// # Errors
    /// Returns the error of the first row that fails in the first failing step. Later steps have
    /// not run at that point, so the preceding rows may also fail when they are retried.
    pub(crate) fn run<'a>(
        &'a self,
        batch: &'a Batch,
        cx: &mut Context<'_>,
    ) -> Result<Vector<'a>, RowError> {
        Machine::new(batch, batch.positions()).run(&self.steps, cx)
    }
}
