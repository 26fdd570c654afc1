//! Compiles an encoded expression into a [`Program`].
//!
//! The compiler is not recursive. Calls with pending operands are kept on an explicit stack of
//! bounded depth.

use std::cell::OnceCell;

use mysql_types::collation::Collation;
use proto::tipb::{ExprType, ScalarFuncSig};
use types::limits::EXPRESSION_DEPTH_MAX;

use super::convert::{can_convert, convert_exactly};
use super::kernel::{CallSite, Form, Input, Kernel, Mode, Origin, When};
use super::list::List;
use super::operands::{self, in_plan_order};
use super::vector::{Items, Vector};
use super::{Program, Step, constant, functions};
use crate::context::{Context, Dialect};
use crate::plan::node::{Declared, Node, next_child};
use crate::rows::Schema;
use crate::value::{self, FieldType, Kind, SqlType, Type};
use crate::{Error, Result};

/// A compiled subexpression whose steps have been emitted.
struct Operand {
    field_type: FieldType,
    /// Whether evaluating the operand can raise an error or a warning.
    can_fail: bool,
    has_columns: bool,
    is_quotient: bool,
}

/// A function call whose operands are still being compiled.
struct Call<'p> {
    kernel: Kernel,
    signature: ScalarFuncSig,
    /// The result type declared in the plan.
    declared: Declared,
    /// The collation in which the function compares strings. Set by the first operand.
    collation: Collation,
    mode: Mode,
    children: Vec<&'p [u8]>,
    /// The indices of the children in the order of evaluation.
    order: Vec<usize>,
    is_in_union: bool,
    /// Whether the call's string operands become numbers first. See [`Call::cast_branches`].
    casts_branches: bool,
    /// The number of operands compiled so far.
    operands: usize,
    /// The types of these operands, except for the members of `IN (...)`.
    types: Vec<FieldType>,
    origins: Vec<Origin>,
    can_fail: bool,
    has_columns: bool,
    has_quotient: bool,
    has_null_constant: bool,
    /// The number of operands, from the first one evaluated, at whose NULL TiDB stops evaluating.
    null_stops: usize,
    /// The index of the [`Step::Try`] that precedes the current operand, if any.
    try_step: Option<usize>,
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
        Program::compile_for(expression, false, schema, cx)
    }

    /// Like [`compile`](Program::compile). `is_summed` tells whether the expression is the argument
    /// of SUM or AVG.
    pub(crate) fn compile_for(
        expression: &'p [u8],
        is_summed: bool,
        schema: &Schema,
        cx: &mut Context<'_>,
    ) -> Result<Program<'p>> {
        let mut mode = Mode::Vectorised;
        let mut steps = Vec::new();
        let mut columns = Vec::new();
        let mut calls = Vec::<Call<'p>>::new();
        let mut next = expression;

        // Walk the tree with an explicit stack of open calls, and emit the steps in postfix order.
        let root = 'whole: loop {
            cx.grow(size_of::<Step<'_>>())?;
            let node = Node::read(next, cx)?;
            if node.is_distinct || node.mode != 0 {
                let what = "DISTINCT or an aggregate mode in a scalar expression";
                return Err(Error::Unsupported(what.into()));
            }

            // A function opens a call. A column or a constant is a complete operand.
            let mut compiled = None;
            if node.tp == ExprType::ScalarFunc as i32 {
                if calls.len() == EXPRESSION_DEPTH_MAX {
                    let message = format!(
                        "expression exceeds the maximum nesting depth of {EXPRESSION_DEPTH_MAX}"
                    );
                    return Err(Error::Invalid(message));
                }

                let mut call =
                    Call::open(&node, calls.last().map_or(mode, |c| c.operand_mode(cx)), cx)?;
                // One function without a vectorised form changes the mode of the whole expression.
                if operands::is_row_wise(call.signature)
                    && (mode, cx.dialect()) == (Mode::Vectorised, Dialect::Tidb)
                {
                    mode = Mode::RowWise;
                    next = expression;
                    steps = Vec::new();
                    calls = Vec::new();
                    continue;
                }

                let is_cast = match calls.last() {
                    Some(parent) => parent.casts_operand(),
                    None => is_summed && cx.dialect() == Dialect::Tidb,
                };
                if is_cast {
                    call.cast_branches(cx)?;
                }
                calls.push(call);
            } else {
                compiled = Some(compile_leaf(&node, schema, &mut steps, &mut columns, cx)?);
            }

            // Pass the operand to its call, and close calls until one needs another operand.
            next = loop {
                let Some(call) = calls.last_mut() else {
                    break 'whole compiled
                        .expect("root operand must be compiled when the call stack is empty");
                };
                if let Some(operand) = compiled.take() {
                    call.accept(operand, &mut steps, cx)?;
                }
                if let Some(child) = call.order.get(call.operands).map(|nth| call.children[*nth]) {
                    call.expect_operand(&mut steps, cx.dialect());
                    break child;
                }
                if let Some(call) = calls.pop() {
                    compiled = Some(call.close(&mut steps, cx)?);
                }
            };
        };

        // TiDB computes with doubles, but keeps a FLOAT result in four bytes.
        if (cx.dialect(), root.field_type.sql_type) == (Dialect::Tidb, SqlType::Float)
            && steps.len() > 1
        {
            steps.push(Step::RoundToFloat);
        }

        columns.sort_unstable();
        columns.dedup();
        cx.grow(size_of::<Program<'_>>())?;
        Ok(Program { steps, field_type: root.field_type, columns })
    }

    /// Returns the program with its result converted to kind `to`.
    ///
    /// # Errors
    /// Returns `Unsupported` if there is no such implicit conversion.
    pub(crate) fn converted(mut self, to: Kind, cx: &mut Context<'_>) -> Result<Program<'p>> {
        let mut result = self.result();
        result.convert(to, &mut self.steps, cx)?;
        Ok(Program { field_type: result.field_type, ..self })
    }

    /// Returns a program whose result is an integer with the truth value of this program's result.
    pub(crate) fn into_condition(mut self, cx: &mut Context<'_>) -> Result<Program<'p>> {
        // TiDB does not keep the value of a condition.
        self.steps.pop_if(|step| matches!(step, Step::RoundToFloat));
        let mut result = self.result();
        result.convert_to_truth(&mut self.steps, cx)?;
        Ok(Program { field_type: result.field_type, ..self })
    }

    fn result(&self) -> Operand {
        let has_columns = !self.columns.is_empty();
        Operand {
            field_type: self.field_type.clone(),
            can_fail: false,
            has_columns,
            is_quotient: false,
        }
    }
}

impl Operand {
    /// Converts the operand, which must be the most recently emitted one, to kind `to`.
    fn convert(&mut self, to: Kind, steps: &mut Vec<Step<'_>>, cx: &mut Context<'_>) -> Result<()> {
        let from = &self.field_type;
        if from.ty.kind() == to {
            return Ok(());
        }

        // If the last step is a constant, the whole operand is constant and can be converted now. A
        // conversion that would raise a warning is deferred to run time, so that the warning is
        // raised for each row.
        if let Some(Step::Constant(constant)) = steps.last_mut()
            && constant.is_null(0)
        {
            *constant = Vector::null(to);
        } else if !can_convert(from.ty, to) {
            let from = from.sql_type;
            let to = to.with_signedness(false).sql_type();
            return Err(Error::Unsupported(format!("implicit conversion from {from} to {to}")));
        } else if let Some(Step::Constant(constant)) = steps.last_mut()
            && let Some(converted) = convert_exactly(constant, from, to)
        {
            *constant = converted;
        } else {
            cx.grow(size_of::<Step<'_>>() + size_of::<FieldType>())?;
            steps.push(Step::Convert(Box::new(from.clone()), to));
            self.can_fail |= matches!(from.ty, Type::Bytes | Type::Json);
        }

        let collation_id = from.collation_id;
        self.field_type = FieldType { collation_id, ..FieldType::of(to.with_signedness(false)) };
        Ok(())
    }

    /// Like [`convert`](Operand::convert), but converts the operand to its truth value.
    fn convert_to_truth(&mut self, steps: &mut Vec<Step<'_>>, cx: &mut Context<'_>) -> Result<()> {
        let ty = self.field_type.ty;
        if ty.kind() == Kind::Int
            || (cx.dialect() == Dialect::TinySql && can_convert(ty, Kind::Int))
        {
            return self.convert(Kind::Int, steps, cx);
        }
        steps.push(Step::Truth);
        self.can_fail |= ty == Type::Bytes;
        self.field_type = FieldType::of(Type::Int);
        Ok(())
    }
}

impl<'p> Call<'p> {
    fn open(node: &Node<'p>, mode: Mode, cx: &mut Context<'_>) -> Result<Call<'p>> {
        let signature = ScalarFuncSig::try_from(node.signature)
            .map_err(|_| Error::Unsupported(format!("function {}", node.signature)))?;
        let name = signature.as_str_name();
        let kernel = functions::lookup(signature)
            .ok_or_else(|| Error::Unsupported(format!("function {name}")))?;

        let is_in_union = match node.value {
            [] => false,
            // A cast carries a `tipb::InUnionMetadata`, whose only field is a boolean.
            [8, is_in_union @ (0 | 1)] if name.starts_with("Cast") => *is_in_union == 1,
            _ => return Err(Error::Unsupported(format!("function {name} with field Expr.val"))),
        };

        let mut fields = node.children();
        let mut children = Vec::new();
        while let Some(child) = next_child(&mut fields)? {
            cx.grow(size_of::<(&[u8], usize)>())?;
            children.push(child);
        }
        let arity = children.len();
        if !kernel.shape.takes(arity) {
            return Err(Error::Invalid(format!("wrong number of arguments for {name}: {arity}")));
        }

        Ok(Call {
            can_fail: kernel.can_fail,
            kernel,
            signature,
            declared: node.declared.clone(),
            collation: Collation::Binary,
            mode,
            children,
            order: operands::order(signature, mode, arity),
            is_in_union,
            casts_branches: false,
            operands: 0,
            types: Vec::new(),
            origins: Vec::new(),
            has_columns: false,
            has_quotient: false,
            has_null_constant: false,
            null_stops: 0,
            try_step: None,
            narrow_step: None,
            list: None,
        })
    }

    /// Prepares a call whose result will be cast to a number. If IF, CASE or ELT has an ENUM or SET
    /// branch, TiDB casts each branch instead, so that such a value counts as its number.
    fn cast_branches(&mut self, cx: &mut Context<'_>) -> Result<()> {
        use ScalarFuncSig::{CaseWhenString, Elt, IfString};
        if matches!(self.signature, IfString | CaseWhenString | Elt) {
            for (nth, child) in self.children.iter().enumerate() {
                let ty = Node::read(child, cx)?.declared.ty();
                self.casts_branches |= self.input(nth) == Input::Of(Kind::Bytes)
                    && matches!(ty, Some(Type::Enum | Type::Set));
            }
        }
        Ok(())
    }

    /// Returns whether the next operand is a branch that becomes a number.
    fn casts_operand(&self) -> bool {
        self.casts_branches && self.input(self.operands) == Input::Of(Kind::Bytes)
    }

    /// Returns the form in which the function takes the `nth` operand that it evaluates.
    fn input(&self, nth: usize) -> Input {
        let is_condition = nth.is_multiple_of(2) && nth + 1 < self.children.len();
        match self.kernel.form {
            Form::Case if is_condition => Input::Truth,
            _ => self.kernel.shape.input(self.order[nth]),
        }
    }

    /// Returns the mode in which TiDB evaluates the next operand.
    fn operand_mode(&self, cx: &Context<'_>) -> Mode {
        // IF and IFNULL are the forms of CASE and COALESCE that have no repeated operands.
        let is_first = self.operands == 0 && self.kernel.shape.repeated.is_empty();
        let short_circuits =
            matches!(self.kernel.form, Form::Case | Form::Coalesce(_) | Form::Guarded(..));
        match (self.mode, cx.dialect()) {
            (Mode::Vectorised, Dialect::Tidb) if short_circuits && !is_first => Mode::Fallback,
            (mode, _) => mode,
        }
    }

    /// Emits the steps that must precede the next operand.
    fn expect_operand(&mut self, steps: &mut Vec<Step<'p>>, dialect: Dialect) {
        if let Some(when) = self.guard(steps, dialect) {
            self.narrow_step = Some(steps.len());
            steps.push(Step::Narrow(when));
        }
        if let Some(catch) = operands::catch(self.signature, self.mode, self.order[self.operands]) {
            self.try_step = Some(steps.len());
            steps.push(Step::Try(catch));
        }
    }

    /// Returns the rows in which the next operand may raise errors or warnings, unless it may in
    /// all. Emits the steps that this condition needs.
    fn guard(&mut self, steps: &mut Vec<Step<'p>>, dialect: Dialect) -> Option<When> {
        let int = |value| Step::Constant(Vector::Int(Items::of(vec![value])));
        match (self.kernel.form, self.operands) {
            (Form::Case, 0) => {
                steps.extend([Step::Constant(Vector::null(self.kernel.result.kind())), int(1)]);
                None
            }
            (_, 0) => None,
            (Form::Strict(_), nth) => {
                if let Some((last, is_valid)) = self.kernel.stop
                    && last + 1 == nth
                    && self.mode != Mode::Vectorised
                {
                    return Some(When::Valid(nth, is_valid));
                }
                if operands::stops_at_match(self.signature) && self.mode != Mode::Vectorised {
                    return Some(When::NotFound(nth, self.collation));
                }

                let is_lazy = self.mode != Mode::Vectorised
                    || (self.has_null_constant && operands::is_regexp(self.signature));
                (is_lazy && self.null_stops > 0)
                    .then_some(When::NotNull { operands: nth, leading: self.null_stops })
            }
            (Form::Guarded(_, when), _) => Some(when),
            (Form::Indexed(_), nth) => Some(When::Selected(nth)),
            (Form::Coalesce(_), _) => Some(When::Null),
            (Form::Case, nth) => {
                // `ELSE` is a branch whose condition is true.
                if nth.is_multiple_of(2) && nth + 1 == self.children.len() {
                    steps.extend([int(1), Step::Branch]);
                }
                Some(When::True)
            }
            (Form::In, nth) => {
                // The top of the stack records whether an earlier member matched.
                if nth == 1 {
                    steps.push(int(0));
                    self.begin_list(steps);
                }
                match (dialect, self.mode) {
                    (Dialect::TinySql, _) => Some(When::NotTrue),
                    (Dialect::Tidb, Mode::Vectorised) => None,
                    (Dialect::Tidb, _) => Some(When::Unmatched),
                }
            }
        }
    }

    /// Records an operand whose steps have just been emitted, converting it if necessary.
    fn accept(
        &mut self,
        mut operand: Operand,
        steps: &mut Vec<Step<'p>>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let is_constant = matches!(steps.last(), Some(Step::Constant(_)));
        self.has_null_constant |= matches!(steps.last(), Some(Step::Constant(c)) if c.is_null(0));
        let Operand { has_columns, is_quotient, .. } = operand;
        let origin = Origin {
            field_type: operand.field_type.clone(),
            is_constant,
            has_columns,
            is_quotient,
        };

        // Convert the operand to the kind that the function expects.
        if self.casts_operand() {
            operand.convert(Kind::Real, steps, cx)?;
        }
        let input = self.input(self.operands);
        match input {
            Input::Of(kind) => operand.convert(kind, steps, cx)?,
            Input::Truth => operand.convert_to_truth(steps, cx)?,
            Input::Any => {}
        }

        self.end_try(&operand, steps);
        let Operand { field_type, can_fail, .. } = operand;

        let ty = field_type.ty;
        // TiDB declares the collation of a comparison in the type of its result.
        if self.operands == 0 {
            match value::collation(self.declared.collation_id.unwrap_or(field_type.collation_id)) {
                Ok(collation) => self.collation = collation,
                Err(error) if self.kernel.is_collated => return Err(error),
                // The function does not use the collation.
                Err(_) => {}
            }
        }
        let is_member = matches!(self.kernel.form, Form::In) && self.operands > 0;

        // A constant member of IN moves into the list, and needs no steps of its own.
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
            if is_member {
                steps.push(Step::Match([self.types[0].ty, ty], self.collation));
                // Put later constants in a new list, which is searched after this operand is
                // evaluated. If they were searched first, a match would skip this operand and hide
                // its error. TiDB does search all constants first.
                if can_fail && cx.dialect() == Dialect::TinySql {
                    self.end_list(steps);
                    self.begin_list(steps);
                }
            }
        }

        match self.kernel.form {
            Form::Coalesce(_) if self.operands > 0 => steps.push(Step::IfNull),
            Form::Case if input == Input::Truth => steps.push(Step::Branch),
            Form::Case => steps.push(Step::Choose),
            _ => {}
        }

        if !is_member {
            cx.grow(size_of::<FieldType>() + size_of::<Origin>() + 5 * size_of::<Step<'_>>())?;
            self.types.push(field_type);
            self.origins.push(origin);
        }

        let nth = self.order[self.operands];
        let stops = operands::stops_at_null(self.signature, nth, nth < self.kernel.shape.strict);
        self.null_stops += usize::from(stops && self.null_stops == self.operands);
        self.operands += 1;
        self.has_columns |= has_columns;
        self.has_quotient |= is_quotient;
        self.can_fail |= can_fail;
        Ok(())
    }

    /// Closes the operand's error scope, if it has one. An infallible operand needs no scope.
    fn end_try(&mut self, operand: &Operand, steps: &mut Vec<Step<'p>>) {
        let Some(try_step) = self.try_step.take() else { return };
        if !operand.can_fail {
            steps[try_step] = Step::Noop;
            return;
        }

        if let [Step::Try(catch), .., Step::Call(_, site)] = &mut steps[try_step..] {
            *catch = catch.for_call(site.signature);
        }
        steps.push(Step::EndTry);
    }

    /// Starts a new list for the next constants of `IN (...)`, and reserves a step for the lookup
    /// in that list.
    fn begin_list(&mut self, steps: &mut Vec<Step<'p>>) {
        self.list = List::new(self.types[0].ty, self.collation).map(|list| (steps.len(), list));
        steps.push(Step::Noop);
    }

    fn end_list(&mut self, steps: &mut [Step<'p>]) {
        if let Some((at, list)) = self.list.take().filter(|(_, list)| !list.is_empty()) {
            steps[at] = Step::Find(list);
        }
    }

    /// Checks the result type and emits the call.
    fn close(mut self, steps: &mut Vec<Step<'p>>, cx: &mut Context<'_>) -> Result<Operand> {
        let name = self.signature.as_str_name();
        if !self.order.is_sorted() {
            self.types = in_plan_order(self.types, &self.order);
            self.origins = in_plan_order(self.origins, &self.order);
            steps.push(Step::Reorder(std::mem::take(&mut self.order).into()));
        }

        let implied = match self.kernel.implied_type {
            Some(implied_type) => implied_type(&self.types),
            None => FieldType::of(self.kernel.result),
        };
        // TiDB decodes a result by its declared type, so it would misread a value of another kind.
        if cx.dialect() == Dialect::Tidb
            && let Some(declared) = self.declared.ty()
            && declared.kind() != implied.ty.kind()
        {
            let declared = declared.sql_type();
            return Err(Error::Unsupported(format!("function {name} with result type {declared}")));
        }
        let result = self.declared.refine(implied);

        match self.kernel.form {
            Form::Strict(run)
            | Form::Guarded(run, _)
            | Form::Indexed(run)
            | Form::Coalesce(Some(run)) => {
                if let Form::Coalesce(_) = self.kernel.form {
                    self.types = vec![result.clone()];
                }
                cx.grow(size_of::<CallSite>())?;
                let site = CallSite {
                    signature: self.signature,
                    mode: self.mode,
                    operands: self.types,
                    origins: self.origins,
                    result: result.clone(),
                    collation: self.collation,
                    is_in_union: self.is_in_union,
                    state: OnceCell::new(),
                };
                if let Some(check) = self.kernel.check {
                    check(&site)?;
                }
                steps.push(Step::Call(run, Box::new(site)));
            }
            Form::In => {
                self.end_list(steps);
                steps.push(Step::Nip);
            }
            Form::Case => steps.push(Step::Pop),
            Form::Coalesce(None) => {}
        }

        let is_quotient = self.signature == ScalarFuncSig::DivideDecimal
            || (self.has_quotient && self.signature != ScalarFuncSig::MultiplyDecimal);
        Ok(Operand {
            field_type: result,
            can_fail: self.can_fail,
            has_columns: self.has_columns,
            is_quotient,
        })
    }
}

/// Emits the step for a column or a constant. Adds a column's index to `columns`.
fn compile_leaf<'p>(
    node: &Node<'p>,
    schema: &Schema,
    steps: &mut Vec<Step<'p>>,
    columns: &mut Vec<usize>,
    cx: &mut Context<'_>,
) -> Result<Operand> {
    let (step, field_type) = leaf(node, schema, cx)?;
    if let Step::Column(index) = step {
        columns.push(index);
    }

    let has_columns = matches!(step, Step::Column(_));
    steps.push(step);
    Ok(Operand { field_type, can_fail: false, has_columns, is_quotient: false })
}

/// Compiles a column reference or a constant.
fn leaf<'p>(node: &Node<'p>, schema: &Schema, cx: &Context<'_>) -> Result<(Step<'p>, FieldType)> {
    let tp = ExprType::try_from(node.tp)
        .map_err(|_| Error::Unsupported(format!("expression type {}", node.tp)))?;
    let leaf = if tp == ExprType::ColumnRef {
        let offset = usize::try_from(constant::ordered_int(node.value)?).ok();
        let column = offset.and_then(|offset| Some((offset, schema.columns.get(offset)?)));
        let (offset, column) =
            column.ok_or_else(|| Error::Invalid("column reference is out of range".into()))?;
        (Step::Column(offset), node.declared.refine(column.supported_type()?.clone()))
    } else {
        let (value, field_type) = constant::decode(tp, node, cx)?;
        (Step::Constant(value), field_type)
    };
    if node.has_children {
        return Err(Error::Invalid(format!("expression type {} has operands", tp.as_str_name())));
    }
    Ok(leaf)
}
