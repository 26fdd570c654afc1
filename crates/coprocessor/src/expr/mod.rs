//! Vectorised expression evaluation.
//!
//! An expression is compiled once into a [`Program`], a list of steps over a stack of [`Vector`]s.
//! Each vector holds one value per active row. [`function`] maps signatures to functions, which are
//! implemented in [`arithmetic`], [`compare`], [`convert`] and [`list`].
//!
//! SQL evaluation short-circuits, so `b <> 0 AND a / b > 2` never divides by zero. An operand that
//! can fail is therefore evaluated only for the rows that need it (see [`Step::Narrow`]). Other
//! operands are evaluated for all rows, which is faster than selecting a subset.

mod arithmetic;
mod compare;
mod compile;
mod constant;
mod convert;
mod function;
mod list;
#[cfg(test)]
mod tests;
mod vector;

use std::borrow::Cow;
use std::mem;

use mysql_types::collation::Collation;

use crate::batch::Batch;
use crate::context::Context;
use crate::value::{FieldType, Kind, Type};
use crate::{Error, Result};

use arithmetic::Operation;
use function::{Comparison, Function, When};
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
    Call(Box<CallSite>),
    /// Looks up a value in the constants of an `IN` list. The top of the stack holds the match
    /// result so far, and the value to look up is directly below the top.
    Find(List<'p>),
    /// Like `Find`, but compares the value with one computed list member. From the top, the stack
    /// holds the member, the match result so far, and the value to look up.
    Match([Type; 2], Collation),
    /// Removes the vector just below the top of the stack.
    Nip,
    /// Deactivates the rows in which the vector at the given stack depth does not meet the
    /// condition.
    Narrow(usize, When),
    /// Restores the rows that were active before the matching [`Step::Narrow`].
    Restore,
    /// Does nothing. Replaces a `Narrow` or `Find` step that the compiler found to be unnecessary.
    Noop,
}

/// A function call, with the types that the function's implementation may need.
#[derive(Debug)]
struct CallSite {
    function: Function,
    /// The types of the operands, after any conversion.
    operands: Vec<FieldType>,
    result: FieldType,
    /// The collation in which the function compares strings.
    collation: Collation,
}

impl CallSite {
    /// Returns the evaluation types of the first two operands.
    fn types(&self) -> [Type; 2] {
        [self.operands[0].ty, self.operands[1].ty]
    }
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
        let mut stack = Stack(Vec::new());
        for (nth, step) in self.steps.iter().enumerate() {
            if nth % STEPS_PER_CHECK == STEPS_PER_CHECK - 1 {
                cx.check()?;
            }
            let to_batch_position = |row_error: RowError| RowError {
                position: positions.get(row_error.position),
                ..row_error
            };
            match step {
                Step::Column(index) => {
                    stack.push(Vector::of_column(batch.column(*index), &positions));
                }
                Step::Constant(constant) => stack.push(constant.repeat(positions.len())),
                Step::Convert(from, to) => {
                    let converted = convert::convert(stack.pop(), from, *to, cx);
                    stack.push(converted.map_err(to_batch_position)?);
                }
                Step::Truth => {
                    let truth = convert::truth(stack.pop(), cx).map_err(to_batch_position)?;
                    stack.push(Vector::Int(truth));
                }
                Step::Call(site) => {
                    let result = call(site, &mut stack, cx);
                    stack.push(result.map_err(to_batch_position)?);
                }
                Step::Find(list) => {
                    let found = stack.pop().into_ints();
                    let is_in_list = list.find(stack.peek(0));
                    stack.push(Vector::Int(compare::or(&found, &is_in_list)));
                }
                Step::Match(types, collation) => {
                    let member = stack.pop();
                    let found = stack.pop().into_ints();
                    let is_member = compare::vectors(
                        Comparison::Eq,
                        stack.peek(0),
                        &member,
                        *types,
                        *collation,
                    );
                    stack.push(Vector::Int(compare::or(&found, &is_member)));
                }
                Step::Nip => {
                    let top = stack.pop();
                    stack.pop();
                    stack.push(top);
                }
                Step::Narrow(depth, when) => {
                    let indices = when.rows(stack.peek(*depth));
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
        }
        Ok(stack.pop())
    }
}

/// The evaluation stack. Each vector has one value per row that was active when the vector was
/// pushed. Vectors pushed before the current [`Step::Narrow`] can therefore be longer.
struct Stack<'a>(Vec<Vector<'a>>);

impl<'a> Stack<'a> {
    fn push(&mut self, vector: Vector<'a>) {
        self.0.push(vector);
    }

    fn pop(&mut self) -> Vector<'a> {
        self.0.pop().expect("expression stack underflow")
    }

    /// Returns the vector `depth` entries below the top.
    fn peek(&self, depth: usize) -> &Vector<'a> {
        &self.0[self.0.len() - 1 - depth]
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

/// Pops the operands of `function` and evaluates the function. The position in a returned error is
/// an index into the active rows, not into the batch.
fn call<'a>(
    site: &CallSite,
    stack: &mut Stack<'a>,
    cx: &mut Context<'_>,
) -> Result<Vector<'a>, RowError> {
    use Vector::{Bytes, Int, Real};

    let (function, last) = (site.function, stack.pop());
    Ok(match function {
        Function::Not => match last {
            Int(a) => Int(compare::not(a)),
            Real(a) => Int(compare::not(a)),
            _ => panic_on_wrong_operand(function),
        },
        Function::Negate => match last {
            Int(a) => Int(arithmetic::negate(&a, site.operands[0].ty)?),
            Real(a) => {
                let values = a.values.iter().map(|value| -value).collect();
                Real(Items { values: Cow::Owned(values), nulls: a.nulls })
            }
            _ => panic_on_wrong_operand(function),
        },
        Function::IsNull => Int(compare::is_null(&last)),
        Function::Length => {
            let Bytes(a) = last else { panic_on_wrong_operand(function) };
            let values = a.values.iter().map(|text| text.len() as i64).collect();
            Int(Items { values: Cow::Owned(values), nulls: a.nulls })
        }
        Function::If => {
            let a = stack.pop();
            let condition = stack.pop().into_ints();
            for_items!(a, last, a, b as wrap => wrap(compare::choose(&condition, &a, &b)))
        }
        Function::IfNull => {
            for_items!(stack.pop(), last, a, b as wrap => wrap(compare::if_null(a, &b)))
        }
        Function::Compare(comparison) => {
            Int(compare::vectors(comparison, &stack.pop(), &last, site.types(), site.collation))
        }
        _ => match (stack.pop(), last) {
            (Int(a), Int(b)) => {
                let ints = |operation| arithmetic::ints(operation, &a, &b, site, cx.dialect());
                Int(match function {
                    Function::Plus => ints(Operation::Plus)?,
                    Function::Minus => ints(Operation::Minus)?,
                    Function::Multiply => ints(Operation::Multiply)?,
                    Function::And => compare::and(&a, &b),
                    Function::Or => compare::or(&a, &b),
                    _ => panic_on_wrong_operand(function),
                })
            }
            (Real(a), Real(b)) => match function {
                Function::Plus => Real(arithmetic::reals(Operation::Plus, &a, &b)?),
                Function::Minus => Real(arithmetic::reals(Operation::Minus, &a, &b)?),
                Function::Multiply => Real(arithmetic::reals(Operation::Multiply, &a, &b)?),
                Function::Divide => Real(arithmetic::divide(&a, &b, cx)?),
                _ => panic_on_wrong_operand(function),
            },
            (Bytes(a), Bytes(b)) if function == Function::Strcmp => {
                Int(compare::strcmp(&a, &b, site.collation))
            }
            _ => panic_on_wrong_operand(function),
        },
    })
}

/// Panics because `function` received an operand of the wrong kind. That would be a bug in
/// [`Program::compile`], which converts every operand to the kind that the signature requires.
fn panic_on_wrong_operand(function: Function) -> ! {
    unreachable!("operand kind does not match the compiled signature of {function:?}")
}
