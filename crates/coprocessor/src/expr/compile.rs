//! Compiles an encoded expression into a [`Program`].
//!
//! The compiler is not recursive. Calls with pending operands are kept on an explicit stack of
//! bounded depth.

use std::borrow::Cow;

use proto::tipb::{ExprType, ScalarFuncSig};
use types::limits::EXPRESSION_DEPTH_MAX;

use super::convert::convert_exactly;
use super::function::{self, Function};
use super::list::List;
use super::vector::{Items, Vector};
use super::{Program, Step};
use crate::codec::row;
use crate::context::Context;
use crate::plan::wire::{Fields, Node, next_child};
use crate::rows::{Schema, unsupported};
use crate::value::{self, Kind, Type};
use crate::{Error, Result};

/// A compiled subexpression whose steps have been emitted.
struct Operand {
    ty: Type,
    /// Whether evaluating the operand can raise an error or a warning.
    can_fail: bool,
}

/// A function call whose operands are still being compiled.
struct Call<'p> {
    function: Function,
    kind: Kind,
    signature: ScalarFuncSig,
    /// The flags of the result type declared in the plan.
    type_flag: Option<u32>,
    children: Fields<'p>,
    /// The number of operands compiled so far.
    operands: usize,
    /// The types of the first two operands.
    types: [Type; 2],
    can_fail: bool,
    /// The index of the [`Step::Narrow`] that guards the current operand, if any.
    narrow_step: Option<usize>,
    /// For `IN (...)`, the index of the step reserved for the lookup, and the constants collected
    /// for that lookup.
    list: Option<(usize, List<'p>)>,
}

impl<'p> Program<'p> {
    /// Compiles an encoded `tipb::Expr` against `schema`.
    pub(crate) fn compile(
        expression: &'p [u8],
        schema: &Schema,
        cx: &mut Context<'_>,
    ) -> Result<Program<'p>> {
        let (mut steps, mut columns, mut calls) = (Vec::new(), Vec::new(), Vec::<Call<'p>>::new());
        let mut next = expression;
        let root = 'whole: loop {
            cx.grow(size_of::<Step<'_>>())?;
            let node = Node::read(next)?;
            let mut compiled = None;
            if node.tp == ExprType::ScalarFunc as i32 {
                if calls.len() == EXPRESSION_DEPTH_MAX {
                    let message = format!(
                        "expression exceeds the maximum nesting depth of {EXPRESSION_DEPTH_MAX}"
                    );
                    return Err(Error::Invalid(message));
                }
                calls.push(Call::open(&node)?);
            } else {
                let (step, ty) = leaf(&node, schema)?;
                if let Step::Column(index) = step {
                    columns.push(index);
                }
                steps.push(step);
                compiled = Some(Operand { ty, can_fail: false });
            }
            next = loop {
                let Some(call) = calls.last_mut() else {
                    break 'whole compiled
                        .expect("root operand must be compiled when the call stack is empty");
                };
                if let Some(operand) = compiled.take() {
                    call.accept(operand, &mut steps);
                }
                if let Some(child) = next_child(&mut call.children)? {
                    call.expect_operand(&mut steps);
                    break child;
                }
                if let Some(call) = calls.pop() {
                    compiled = Some(call.close(&mut steps)?);
                }
            };
        };
        columns.sort_unstable();
        columns.dedup();
        Ok(Program { steps, ty: root.ty, columns })
    }

    /// Returns the program with its result converted to kind `to`.
    pub(crate) fn converted(mut self, to: Kind) -> Program<'p> {
        convert_last(&mut self.steps, self.ty, to);
        if self.ty.kind() != to {
            self.ty = to.with_signedness(false);
        }
        self
    }
}

impl<'p> Call<'p> {
    fn open(node: &Node<'p>) -> Result<Call<'p>> {
        let signature = ScalarFuncSig::try_from(node.signature)
            .map_err(|_| Error::Unsupported(format!("function {}", node.signature)))?;
        let (function, kind) = function::of_signature(signature)
            .ok_or_else(|| Error::Unsupported(format!("function {}", signature.as_str_name())))?;
        Ok(Call {
            function,
            kind,
            signature,
            type_flag: node.field_type.1,
            children: node.children(),
            operands: 0,
            types: [Type::Int; 2],
            can_fail: function.can_fail(),
            narrow_step: None,
            list: None,
        })
    }

    /// Emits the steps that must precede the next operand.
    fn expect_operand(&mut self, steps: &mut Vec<Step<'p>>) {
        if self.function == Function::In && self.operands == 1 {
            steps.push(Step::Constant(Vector::Int(Items::of(vec![0]))));
            self.begin_list(steps);
        }
        if let Some((depth, when)) = self.function.guard(self.operands) {
            self.narrow_step = Some(steps.len());
            steps.push(Step::Narrow(depth, when));
        }
    }

    /// Records an operand whose steps have just been emitted, converting it if necessary.
    fn accept(&mut self, operand: Operand, steps: &mut Vec<Step<'p>>) {
        let kind = self.function.operand(self.operands, self.kind);
        let may_warn = convert_last(steps, operand.ty, kind);
        let can_fail = operand.can_fail || may_warn;
        let ty = if operand.ty.kind() == kind { operand.ty } else { kind.with_signedness(false) };

        if let (Some((_, list)), Some(Step::Constant(_))) = (&mut self.list, steps.last()) {
            if let Some(Step::Constant(constant)) = steps.pop() {
                list.add(constant, ty);
            }
            steps.truncate(self.narrow_step.take().unwrap_or(steps.len()));
        } else {
            match self.narrow_step.take() {
                Some(_) if can_fail => steps.push(Step::Restore),
                Some(narrow_step) => steps[narrow_step] = Step::Noop,
                None => {}
            }
            if self.list.is_some() {
                steps.push(Step::Match([self.types[0], ty]));
                // Put later constants in a new list, which is searched after this operand is
                // evaluated. If they were searched first, a match would skip this operand and hide
                // its error.
                if can_fail {
                    self.end_list(steps);
                    self.begin_list(steps);
                }
            }
        }
        if let Some(slot) = self.types.get_mut(self.operands) {
            *slot = ty;
        }
        self.operands += 1;
        self.can_fail |= can_fail;
    }

    /// Starts a new list for the next constants of `IN (...)`, and reserves a step for the lookup
    /// in that list.
    fn begin_list(&mut self, steps: &mut Vec<Step<'p>>) {
        self.list = Some((steps.len(), List::new(self.types[0])));
        steps.push(Step::Noop);
    }

    fn end_list(&mut self, steps: &mut [Step<'p>]) {
        if let Some((at, list)) = self.list.take().filter(|(_, list)| !list.is_empty()) {
            steps[at] = Step::Find(list);
        }
    }

    /// Checks the operand count and emits the call.
    fn close(mut self, steps: &mut Vec<Step<'p>>) -> Result<Operand> {
        if !self.function.takes(self.operands) {
            let name = self.signature.as_str_name();
            return Err(Error::Invalid(format!(
                "wrong number of arguments for {name}: {}",
                self.operands
            )));
        }
        if self.function == Function::In {
            self.end_list(steps);
            steps.push(Step::Nip);
        } else {
            steps.push(Step::Call(self.function, self.types));
        }
        let result = self.function.result(self.kind, self.types);
        let is_unsigned = self.type_flag.map_or(result == Type::Uint, value::is_unsigned);
        Ok(Operand { ty: result.kind().with_signedness(is_unsigned), can_fail: self.can_fail })
    }
}

/// Converts the most recently emitted operand to kind `to`. Returns whether the conversion can
/// raise warnings.
fn convert_last(steps: &mut Vec<Step<'_>>, from: Type, to: Kind) -> bool {
    if from.kind() == to {
        return false;
    }
    // If the last step is a constant, the whole operand is constant and can be converted now. A
    // conversion that would raise a warning is deferred to run time, so that the warning is raised
    // for each row.
    if let Some(Step::Constant(constant)) = steps.last_mut()
        && let Some(converted) = convert_exactly(constant, from, to)
    {
        *constant = converted;
        return false;
    }
    steps.push(Step::Convert(from, to));
    from == Type::Bytes
}

/// Compiles a column reference or a constant.
fn leaf<'p>(node: &Node<'p>, schema: &Schema) -> Result<(Step<'p>, Type)> {
    let tp = ExprType::try_from(node.tp)
        .map_err(|_| Error::Unsupported(format!("expression type {}", node.tp)))?;
    let (step, ty) = match tp {
        ExprType::ColumnRef => {
            let offset = usize::try_from(ordered_int(node.value)?).ok();
            let column = offset.and_then(|offset| Some((offset, schema.columns.get(offset)?)));
            let (offset, column) =
                column.ok_or_else(|| Error::Invalid("column reference is out of range".into()))?;
            (Step::Column(offset), column.ty.map_err(unsupported)?)
        }
        ExprType::Null => {
            let null = Items { values: Cow::Owned(vec![0]), nulls: Cow::Owned(vec![true]) };
            (Step::Constant(Vector::Int(null)), Type::Int)
        }
        ExprType::Int64 => {
            let value = ordered_int(node.value)?;
            (Step::Constant(Vector::Int(Items::of(vec![value]))), Type::Int)
        }
        ExprType::Uint64 => {
            let value = u64::from_be_bytes(number(node.value)?) as i64;
            (Step::Constant(Vector::Int(Items::of(vec![value]))), Type::Uint)
        }
        ExprType::Float32 | ExprType::Float64 => {
            let value = row::real(&number(node.value)?)
                .map_err(|error| Error::Invalid(format!("cannot decode constant: {error}")))?;
            (Step::Constant(Vector::Real(Items::of(vec![value]))), Type::Real)
        }
        ExprType::String | ExprType::Bytes => {
            let value = Cow::Borrowed(node.value);
            (Step::Constant(Vector::Bytes(Items::of(vec![value]))), Type::Bytes)
        }
        _ => {
            let name = tp.as_str_name();
            return Err(Error::Unsupported(format!("expression type {name}")));
        }
    };
    let is_unsigned = node.field_type.1.map_or(ty == Type::Uint, value::is_unsigned);
    Ok((step, ty.kind().with_signedness(is_unsigned)))
}

fn number(value: &[u8]) -> Result<[u8; 8]> {
    let invalid = |_| Error::Invalid("numeric value in expression is not 8 bytes long".into());
    value.try_into().map_err(invalid)
}

/// Decodes a memcomparable signed integer (big-endian, sign bit flipped).
fn ordered_int(value: &[u8]) -> Result<i64> {
    Ok(i64::from_be_bytes(number(value)?) ^ i64::MIN)
}
