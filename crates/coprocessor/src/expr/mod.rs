//! Vectorised expression evaluation.
//!
//! An expression is compiled once into a [`Program`], a list of steps over a stack of [`Vector`]s.
//! Each vector holds one value per active row. [`functions`] maps each signature to its
//! [kernel](mod@kernel).
//!
//! SQL evaluation short-circuits, so `b <> 0 AND a / b > 2` never divides by zero. An operand that
//! can fail is therefore evaluated only for the rows that need it (see [`Step::Narrow`]). Other
//! operands are evaluated for all rows, which is faster than selecting a subset.

mod arithmetic;
mod compare;
mod compile;
mod constant;
mod convert;
mod functions;
mod kernel;
mod list;
#[cfg(test)]
mod tests;
mod vector;

use std::mem;

use mysql_types::collation::Collation;

use crate::batch::Batch;
use crate::context::Context;
use crate::value::{FieldType, Kind, Type};
use crate::{Error, Result};

use compare::Comparison;
use kernel::{CallSite, Run, When};
use list::List;
use vector::for_items;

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
    /// Deactivates the rows in which the top of the stack does not meet the condition.
    Narrow(When),
    /// Restores the rows that were active before the matching [`Step::Narrow`].
    Restore,
    /// Does nothing. Replaces a `Narrow` or `Find` step that the compiler found to be unnecessary.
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

/// The number of steps between budget checks.
const STEPS_PER_CHECK: usize = 256;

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
        let mut positions = batch.positions();
        let mut saved = Vec::new();
        let mut stack = Stack::default();
        let base_bytes = cx.added_bytes();
        for (nth, step) in self.steps.iter().enumerate() {
            if nth % STEPS_PER_CHECK == STEPS_PER_CHECK - 1 {
                cx.check()?;
            }
            let to_batch_position = |row_error: RowError| RowError {
                position: positions.get(row_error.position),
                ..row_error
            };
            let bytes_before = stack.bytes;
            match step {
                Step::Column(index) => {
                    stack.push_borrowed(Vector::of_column(batch.column(*index), &positions));
                }
                Step::Constant(constant) => {
                    // A later step may read a long constant once for each row.
                    cx.work(constant.first_data_len().saturating_mul(positions.len()))?;
                    stack.push_borrowed(constant.repeat(positions.len()));
                }
                Step::Convert(from, to) => {
                    let converted = convert::convert(stack.pop(), from, *to, cx);
                    stack.push(converted.map_err(to_batch_position)?);
                }
                Step::Truth => {
                    let truth = convert::truth(stack.pop(), cx).map_err(to_batch_position)?;
                    stack.push(Vector::Int(truth));
                }
                Step::Call(run, site) => {
                    let operands = stack.pop_many(site.operands.len());
                    let result = run(operands, positions.len(), site, cx);
                    stack.push(result.map_err(to_batch_position)?);
                }
                Step::IfNull => {
                    let (b, a) = (stack.pop(), stack.pop());
                    stack.push(for_items!(a, b, a, b as wrap => wrap(compare::if_null(a, b))));
                }
                Step::Branch => {
                    let (condition, unmatched) = (stack.pop().into_ints(), stack.pop().into_ints());
                    let (unmatched, matched) = compare::branch(unmatched, &condition);
                    stack.push(Vector::Int(unmatched));
                    stack.push(Vector::Int(matched));
                }
                Step::Choose => {
                    let (value, matched) = (stack.pop(), stack.pop().into_ints());
                    let (unmatched, result) = (stack.pop(), stack.pop());
                    let rows = matched.values.iter().map(|matched| *matched != 0);
                    stack.push(for_items!(result, value, result, value as wrap => {
                        wrap(compare::replace(result, value, rows))
                    }));
                    stack.push(unmatched);
                }
                Step::Pop => drop(stack.pop()),
                Step::Find(list) => {
                    let found = stack.pop().into_ints();
                    let is_in_list = list.find(stack.top());
                    stack.push(Vector::Int(compare::or(&found, &is_in_list)));
                }
                Step::Match(types, collation) => {
                    let member = stack.pop();
                    let found = stack.pop().into_ints();
                    let is_member =
                        compare::vectors(Comparison::Eq, stack.top(), &member, *types, *collation);
                    stack.push(Vector::Int(compare::or(&found, &is_member)));
                }
                Step::Nip => {
                    let top = stack.pop();
                    stack.pop();
                    stack.push(top);
                }
                Step::Narrow(when) => {
                    let indices = when.rows(stack.top());
                    let narrowed = positions.pick(&indices);
                    saved.push((mem::replace(&mut positions, narrowed), indices));
                }
                Step::Restore => {
                    let (all, indices) =
                        saved.pop().expect("Restore step must follow a Narrow step");
                    stack.scatter(&indices, all.len());
                    positions = all;
                }
                Step::Noop => {}
            }
            // The step has freed its operands and its temporary data.
            cx.set_added_bytes(base_bytes + stack.bytes);
            cx.work(stack.bytes.saturating_sub(bytes_before))?;
        }
        let result = stack.pop();
        // A caller that keeps the result charges for the elements, but not for the data they own.
        cx.set_added_bytes(cx.added_bytes().saturating_sub(result.memory()));
        Ok(result)
    }
}

/// The evaluation stack. Each vector has one value per row that was active when the vector was
/// pushed. Vectors pushed before the current [`Step::Narrow`] can therefore be longer.
#[derive(Default)]
struct Stack<'a> {
    /// The vectors, each with its memory usage in bytes.
    vectors: Vec<(Vector<'a>, usize)>,
    /// The memory usage of all vectors.
    bytes: usize,
}

impl<'a> Stack<'a> {
    fn push(&mut self, vector: Vector<'a>) {
        self.push_sized(vector.memory() + vector.owned_bytes(), vector);
    }

    /// Pushes a vector whose elements own no data.
    fn push_borrowed(&mut self, vector: Vector<'a>) {
        self.push_sized(vector.memory(), vector);
    }

    fn push_sized(&mut self, bytes: usize, vector: Vector<'a>) {
        self.bytes += bytes;
        self.vectors.push((vector, bytes));
    }

    fn pop(&mut self) -> Vector<'a> {
        let (vector, bytes) = self.vectors.pop().expect("expression stack underflow");
        self.bytes -= bytes;
        vector
    }

    /// Pops `count` vectors, and returns them in the order in which they were pushed.
    fn pop_many(&mut self, count: usize) -> Vec<Vector<'a>> {
        let mut vectors: Vec<_> = (0..count).map(|_| self.pop()).collect();
        vectors.reverse();
        vectors
    }

    fn top(&self) -> &Vector<'a> {
        &self.vectors.last().expect("expression stack underflow").0
    }

    fn scatter(&mut self, positions: &[u32], len: usize) {
        let part = self.pop();
        self.push(part.scatter(positions, len));
    }
}

impl When {
    /// Returns the indices of the values in `vector` that meet the condition.
    fn rows(self, vector: &Vector<'_>) -> Vec<u32> {
        let matches = |nth: &usize| match (self, vector) {
            (When::Null, vector) => vector.is_null(*nth),
            (When::True, Vector::Int(truth)) => truth.get(*nth).is_some_and(|truth| *truth != 0),
            (When::NotTrue, Vector::Int(truth)) => truth.get(*nth).is_none_or(|truth| *truth == 0),
            (When::NotFalse, Vector::Int(truth)) => truth.get(*nth).is_none_or(|truth| *truth != 0),
            _ => unreachable!("condition must be an integer vector"),
        };
        (0..vector.len()).filter(matches).map(|nth| nth as u32).collect()
    }
}
