//! What a kernel knows about one call in a plan.

use std::any::Any;
use std::cell::OnceCell;
use std::rc::Rc;

use mysql_types::collation::Collation;
use proto::tipb::ScalarFuncSig;

use crate::Result;
use crate::value::{FieldType, Type};

/// A function call in a plan. It lives as long as the request.
#[derive(Debug)]
pub(crate) struct CallSite {
    pub(crate) signature: ScalarFuncSig,
    pub(crate) mode: Mode,
    /// The types of the operands, after any implicit conversion.
    pub(crate) operands: Vec<FieldType>,
    /// The operands as the plan gives them.
    pub(crate) origins: Vec<Origin>,
    pub(crate) result: FieldType,
    /// The collation in which the function compares strings. TiDB declares it in the result type.
    /// A kernel that reads it must be [`collated`](super::Kernel::collated).
    pub(crate) collation: Collation,
    /// Whether the call is a cast for a `UNION`, which clamps negative values to an unsigned zero.
    pub(crate) is_in_union: bool,
    pub(in crate::expr) state: OnceCell<Rc<dyn Any>>,
}

/// The way in which TiDB would evaluate a call. Most of its functions have a vectorised and a
/// row-wise form, and some pairs differ in their warnings and errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Vectorised,
    /// Vectorised, but repeated row by row after any warning or error. Functions that short-circuit
    /// evaluate their operands in this way.
    Fallback,
    /// Row by row, because some function in the expression has no vectorised form.
    RowWise,
}

/// An operand before its implicit conversion.
#[derive(Debug)]
pub(crate) struct Origin {
    /// The original type, which tells for example whether a string came from an ENUM, SET or BIT.
    pub(crate) field_type: FieldType,
    pub(crate) is_constant: bool,
    /// Whether the operand reads a column. TiDB does not fold a call of constants that fails.
    pub(crate) has_columns: bool,
    /// Whether a decimal division may have set the operand's scale.
    pub(crate) is_quotient: bool,
}

impl CallSite {
    /// Returns the evaluation types of the first two operands.
    pub(crate) fn types(&self) -> [Type; 2] {
        [self.operands[0].ty, self.operands[1].ty]
    }

    /// Returns whether the `nth` operand has the same value in every row. An omitted operand does.
    pub(crate) fn is_constant(&self, nth: usize) -> bool {
        self.origins.get(nth).is_none_or(|origin| origin.is_constant)
    }

    /// Returns state that depends only on the operands at `inputs`, such as a compiled pattern. If
    /// these operands are constant, `prepare` runs until it first succeeds and its result is
    /// reused. Otherwise it runs on every call. A call site keeps one such state.
    pub(crate) fn prepared<T: 'static>(
        &self,
        inputs: &[usize],
        prepare: impl FnOnce() -> Result<T>,
    ) -> Result<Rc<T>> {
        if !inputs.iter().all(|nth| self.is_constant(*nth)) {
            return prepare().map(Rc::new);
        }
        if let Some(state) = self.state.get() {
            return Ok(state.clone().downcast().expect("call site must keep one type of state"));
        }
        let state = Rc::new(prepare()?);
        self.state.get_or_init(|| state.clone());
        Ok(state)
    }
}
