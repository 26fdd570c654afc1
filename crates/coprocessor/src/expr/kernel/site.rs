//! What a kernel knows about one call in a plan.

use std::any::Any;
use std::cell::OnceCell;
use std::rc::Rc;

use mysql_types::collation::Collation;
use proto::tipb::ScalarFuncSig;

use crate::context::TRUNCATED;
use crate::expr::vector::Item;
use crate::value::{FieldType, Type};
use crate::{Error, Result};

/// A function call in a plan. It lives as long as the request.
#[derive(Debug)]
pub(crate) struct CallSite {
    pub(crate) signature: ScalarFuncSig,
    /// The function that takes this call as an operand.
    pub(crate) parent: Option<ScalarFuncSig>,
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

/// An operand before its implicit conversion.
#[derive(Debug)]
pub(crate) struct Origin {
    /// The original type, which tells for example whether a string came from an ENUM, SET or BIT.
    pub(crate) field_type: FieldType,
    pub(crate) is_constant: bool,
}

impl CallSite {
    /// Returns the evaluation types of the first two operands.
    pub(crate) fn types(&self) -> [Type; 2] {
        [self.operands[0].ty, self.operands[1].ty]
    }

    /// Returns the value that replaces an error of this call, or else the error. In TiDB, a few
    /// time functions hide the MySQL errors of their operand, even in strict mode.
    #[cold]
    pub(super) fn recover<T: Item>(&self, error: Error) -> Result<Option<T>> {
        use ScalarFuncSig::*;
        let Error::Value { code, .. } = error else { return Err(error) };
        match self.parent {
            // The placeholder is the zero time, whose Unix time is 0.
            Some(UnixTimestampInt) if code == TRUNCATED && self.result.ty == Type::Time => {
                Ok(Some(T::placeholder()))
            }
            Some(Hour | Minute | Second | MicroSecond | UnixTimestampInt | UnixTimestampDec) => {
                Ok(None)
            }
            _ => Err(error),
        }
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
