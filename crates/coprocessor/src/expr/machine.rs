//! Runs the steps of a [`Program`](super::Program) over a stack of vectors.

use std::mem;

use super::compare::{self, Comparison};
use super::kernel::When;
use super::operands::{Catch, in_plan_order};
use super::vector::{Vector, for_items};
use super::{RowError, Step, convert};
use crate::Error;
use crate::batch::{Batch, Positions};
use crate::context::Context;
use crate::value::Type;

/// The number of steps between budget checks.
const STEPS_PER_CHECK: usize = 256;

/// The state of one evaluation.
pub(super) struct Machine<'a> {
    batch: &'a Batch,
    /// The active rows.
    positions: Positions<'a>,
    /// For each open [`Step::Narrow`], the rows that were active before it and the indices of those
    /// that it kept. `None` if it kept all rows.
    saved: Vec<Option<(Positions<'a>, Vec<u32>)>>,
    stack: Stack<'a>,
    scopes: Vec<Scope>,
}

/// An open [`Step::Try`].
struct Scope {
    catch: Catch,
    /// The index of the step.
    start: usize,
    stack_len: usize,
    saved_len: usize,
}

impl<'a> Machine<'a> {
    pub(super) fn new(batch: &'a Batch, positions: Positions<'a>) -> Machine<'a> {
        Machine { batch, positions, saved: Vec::new(), stack: Stack::default(), scopes: Vec::new() }
    }

    /// Runs steps that push one vector, and returns that vector.
    pub(super) fn run(
        mut self,
        steps: &'a [Step<'_>],
        cx: &mut Context<'_>,
    ) -> Result<Vector<'a>, RowError> {
        let base_bytes = cx.added_bytes();
        let mut at = 0;
        while let Some(step) = steps.get(at) {
            if at % STEPS_PER_CHECK == STEPS_PER_CHECK - 1 {
                cx.check()?;
            }

            let bytes_before = self.stack.bytes;
            if let Err(row_error) = self.step(step, at, cx) {
                at = self.catch(row_error, steps, cx)?;
            }
            at += 1;

            // The step has freed its operands and its temporary data.
            cx.set_added_bytes(base_bytes + self.stack.bytes);
            cx.work(self.stack.bytes.saturating_sub(bytes_before))?;
        }

        let result = self.stack.pop();
        // A caller that keeps the result charges for the elements, but not for the data they own.
        cx.set_added_bytes(cx.added_bytes().saturating_sub(result.memory()));
        Ok(result)
    }

    fn step(
        &mut self,
        step: &'a Step<'_>,
        at: usize,
        cx: &mut Context<'_>,
    ) -> Result<(), RowError> {
        let Machine { batch, positions, saved, stack, scopes } = self;
        let to_batch_position = |row_error: RowError| RowError {
            position: positions.get(row_error.position),
            ..row_error
        };

        match step {
            Step::Column(index) => {
                stack.push_borrowed(Vector::of_column(batch.column(*index), positions));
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
            Step::RoundToFloat => {
                let Vector::Real(mut items) = stack.pop() else {
                    unreachable!("FLOAT must be a vector of floats")
                };

                for value in items.values.to_mut().iter_mut() {
                    *value = f64::from(*value as f32);
                }
                stack.push(Vector::Real(items));
            }
            Step::Call(run, site) => {
                let operands = stack.pop_many(site.operands.len());
                let result = run(operands, positions.len(), site, cx);
                stack.push(result.map_err(to_batch_position)?);
            }
            Step::IfNull => {
                let b = stack.pop();
                let a = stack.pop();
                stack.push(for_items!(a, b, a, b as wrap => wrap(compare::if_null(a, b))));
            }
            Step::Branch => {
                let condition = stack.pop().into_ints();
                let unmatched = stack.pop().into_ints();
                let (unmatched, matched) = compare::branch(unmatched, &condition);
                stack.push(Vector::Int(unmatched));
                stack.push(Vector::Int(matched));
            }
            Step::Choose => {
                let value = stack.pop();
                let matched = stack.pop().into_ints();
                let unmatched = stack.pop();
                let result = stack.pop();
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
            Step::Reorder(order) => stack.reorder(order),
            Step::Narrow(when) => match when.rows(stack, cx)? {
                Some(indices) => {
                    let narrowed = positions.pick(&indices);
                    saved.push(Some((mem::replace(positions, narrowed), indices)));
                }
                None => saved.push(None),
            },
            Step::Restore => {
                let narrowed = saved.pop().expect("Restore step must follow a Narrow step");
                if let Some((all, indices)) = narrowed {
                    stack.scatter(&indices, all.len());
                    *positions = all;
                }
            }
            Step::Try(catch) => {
                let stack_len = stack.vectors.len();
                let saved_len = saved.len();
                scopes.push(Scope { catch: *catch, start: at, stack_len, saved_len });
            }
            Step::EndTry => drop(scopes.pop()),
            Step::Noop => {}
        }
        Ok(())
    }

    /// Passes an error to the open scopes, innermost first. If one of them replaces its operand,
    /// pushes the replacement and returns the index of the scope's last step.
    #[cold]
    fn catch(
        &mut self,
        mut row_error: RowError,
        steps: &'a [Step<'_>],
        cx: &mut Context<'_>,
    ) -> Result<usize, RowError> {
        // Find the innermost scope that handles the error. Only value errors can be caught.
        let (scope, mut operand) = loop {
            let Some(scope) = self.scopes.pop() else { return Err(row_error) };
            let Error::Value { code, message } = &row_error.error else { return Err(row_error) };
            match scope.catch.handle(*code, message) {
                Ok(replacement) => break (scope, replacement),
                Err(error) => row_error.error = error,
            }
        };

        // Unwind the stack and the row selection to the start of that scope.
        self.stack.pop_many(self.stack.vectors.len() - scope.stack_len);
        if let Some((all, _)) = self.saved.drain(scope.saved_len..).flatten().next() {
            self.positions = all;
        }

        let steps = &steps[scope.start..];
        let steps = &steps[..scope_len(steps)];
        cx.work(size_of_val(steps))?;

        // Any other row may fail too. A machine for a single row does not recurse further.
        if self.positions.len() > 1 {
            operand = operand.scatter(&[], 0);
            for nth in 0..self.positions.len() as u32 {
                let row = Machine::new(self.batch, self.positions.pick(&[nth])).run(steps, cx)?;
                for_items!(&mut operand, &row, operand, row => operand.push(row.get(0)));
            }
        }

        self.stack.push(operand);
        Ok(scope.start + steps.len() - 1)
    }
}

/// Returns the number of steps from a leading [`Step::Try`] to its [`Step::EndTry`].
fn scope_len(steps: &[Step<'_>]) -> usize {
    let mut depth = 0;
    let is_end = |step: &Step<'_>| {
        depth += i32::from(matches!(step, Step::Try(_))) - i32::from(matches!(step, Step::EndTry));
        depth == 0
    };
    1 + steps.iter().position(is_end).expect("Try step must have an EndTry step")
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

    /// Returns the top `count` vectors, in the order in which they were pushed.
    fn top_many(&self, count: usize) -> impl Iterator<Item = &Vector<'a>> + Clone {
        self.vectors[self.vectors.len() - count..].iter().map(|(vector, _)| vector)
    }

    /// Sorts the top vectors by their indices in `order`.
    fn reorder(&mut self, order: &[usize]) {
        let top = self.vectors.split_off(self.vectors.len() - order.len());
        self.vectors.extend(in_plan_order(top, order));
    }

    fn scatter(&mut self, positions: &[u32], len: usize) {
        let part = self.pop();
        self.push(part.scatter(positions, len));
    }
}

impl When {
    /// Returns the indices of the rows that meet the condition, or `None` if all rows do.
    fn rows(self, stack: &Stack<'_>, cx: &mut Context<'_>) -> crate::Result<Option<Vec<u32>>> {
        let below_top = |depth| stack.top_many(depth + 1).next().expect("count must be positive");
        let top = stack.top();
        let len = stack.top().len();

        Ok(match self {
            When::Null => select(len, |nth| top.is_null(nth)),
            When::True => select(len, |nth| int(top, nth).is_some_and(|truth| truth != 0)),
            When::NotTrue => select(len, |nth| int(top, nth).is_none_or(|truth| truth == 0)),
            When::NotFalse => select(len, |nth| int(top, nth) != Some(0)),
            When::Unmatched => {
                let probe = below_top(1);
                select(len, |nth| !probe.is_null(nth) && int(top, nth) != Some(1))
            }
            When::Selected(operand) => {
                let index = below_top(operand - 1);
                select(len, |nth| int(index, nth) == Some(operand as i64))
            }
            When::Valid(operands, is_valid) => {
                let has_null = |nth| stack.top_many(operands).any(|vector| vector.is_null(nth));
                select(len, |nth| !has_null(nth) && is_valid(cx, top, nth))
            }
            When::NotFound(operands, collation) => {
                cx.work(operands * len)?;
                let needle = below_top(operands - 1);
                let mut is_open: Vec<_> = (0..len).map(|nth| !needle.is_null(nth)).collect();
                for member in stack.top_many(operands - 1) {
                    // FIELD ignores the signedness of integers.
                    let types = [Type::Int; 2];
                    let equal = compare::vectors(Comparison::Eq, needle, member, types, collation);
                    for (is_open, equal) in is_open.iter_mut().zip(equal.iter()) {
                        *is_open &= equal != Some(&1);
                    }
                }
                select(len, |nth| is_open[nth])
            }
            When::NotNull { operands, leading } => {
                let nulls = stack.top_many(operands).take(leading).map(Vector::nulls);
                let nulls: Vec<_> = nulls.filter(|nulls| !nulls.is_empty()).collect();
                cx.work(leading + nulls.len() * len)?;
                if nulls.is_empty() {
                    return Ok(None);
                }
                select(len, |nth| nulls.iter().all(|nulls| nulls.get(nth) != Some(&true)))
            }
        })
    }
}

fn select(len: usize, mut is_selected: impl FnMut(usize) -> bool) -> Option<Vec<u32>> {
    let indices: Vec<_> = (0..len).filter(|nth| is_selected(*nth)).map(|nth| nth as u32).collect();
    (indices.len() < len).then_some(indices)
}

#[inline]
fn int(vector: &Vector<'_>, nth: usize) -> Option<i64> {
    match vector {
        Vector::Int(items) => items.get(nth).copied(),
        _ => unreachable!("condition must be an integer vector"),
    }
}
