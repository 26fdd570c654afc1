//! Kernels, which implement the signatures in the [table](super::functions).
//!
//! [`kernel!`] turns a plain function of one row into a kernel. The function's parameter and return
//! types determine the operand and result kinds, and the compiler converts each operand to its kind.
//!
//! ```text
//! Sig::Ascii => kernel!(ascii),
//! Sig::Strcmp => kernel!(strcmp).collated(),
//! Sig::Sin => kernel!(|x: f64| x.sin()),
//!
//! fn ascii(text: &[u8]) -> i64
//! fn strcmp(site: &CallSite, a: &[u8], b: &[u8]) -> i64
//! fn space(cx: &mut Context<'_>, count: i128) -> Result<Option<Vec<u8>>>
//! fn concat_ws(cx: &mut Context<'_>, separator: &[u8], parts: Rest<'_, &[u8]>) -> Result<Vec<u8>>
//! ```
//!
//! | Parameter | Meaning |
//! |---|---|
//! | `&mut Context<'_>` | Flags, warnings and the budget. Must be the first parameter. |
//! | `&CallSite` | Field types, collation, constants and prepared state. Takes no operand. |
//! | `i64`, `u64` | The bits of an integer of either signedness. |
//! | `i128` | The numeric value of an integer of either signedness. |
//! | `bool` | The truth value of an operand of any kind. |
//! | `f64`, `Decimal`, `&[u8]`, `Time`, `Duration`, `Json<'_>`, `Floats<'_>` | A value. |
//! | [`Value<'_>`](Value) | An operand of any kind, without conversion. |
//! | `Option<T>` | A value or NULL. For a plain `T`, a NULL operand makes the result NULL. |
//! | [`Optional<T>`](Optional) | A trailing operand that the call may omit. |
//! | [`Rest<'_, T>`](Rest), [`Pairs<'_, A, B>`](Pairs) | All remaining operands. |
//!
//! A function returns `i64`, `u64`, `bool`, `f64`, `Decimal`, `Time`, `Duration`, `Vec<u8>`,
//! `String`, `&[u8]`, `&str`, `Cow<[u8]>`, `Json`, `JsonBuf`, `Floats` or `Vec<f32>` with finite
//! elements. It can wrap that type in `Option` for NULL, in `Result`, or in both. An error is
//! attributed to its row. The plan's declared type decides whether an integer result is unsigned.
//!
//! The kernel charges the budget for reading the operands and for keeping the result. A function
//! that can inflate its input calls [`Context::reserve`] or [`Context::reserve_result`] before it
//! allocates. A function that takes more than linear time calls [`Context::work`].

mod operand;
mod output;
mod row;
mod site;

use mysql_types::collation::Collation;

use super::{RowError, Vector};
use crate::Result;
use crate::context::Context;
use crate::value::{FieldType, Kind, Type};

pub(crate) use mysql_types::Vector as Floats;
pub(crate) use operand::{Operand, Optional, Pairs, Rest, Value, borrow};
pub(crate) use output::Output;
pub(crate) use row::{apply, describe};
pub(crate) use site::{CallSite, Mode, Origin};

/// Builds a [`Kernel`] from a function of one row, or from a closure with typed parameters that
/// captures nothing.
macro_rules! kernel {
    ($function:expr) => {
        $crate::expr::kernel::describe($function, |operands, rows, site, cx| {
            let operands = $crate::expr::kernel::borrow(&operands, site);
            $crate::expr::kernel::apply($function, &operands, rows, site, cx)
        })
    };
}

pub(crate) use kernel;

/// Evaluates a function over whole vectors. Receives the operands and their number of rows. The
/// position in an error is an index into the operands.
pub(crate) type Run =
    for<'a> fn(Vec<Vector<'a>>, usize, &CallSite, &mut Context<'_>) -> Result<Vector<'a>, RowError>;

/// Returns whether the `nth` value of an operand is valid. It must not raise warnings.
pub(crate) type IsValid = fn(&mut Context<'_>, &Vector<'_>, usize) -> bool;

/// The implementation of a signature.
#[derive(Clone, Debug)]
pub(crate) struct Kernel {
    pub(super) form: Form,
    pub(super) shape: Shape,
    pub(super) result: Type,
    /// Whether the function can raise an error or a warning.
    pub(super) can_fail: bool,
    pub(super) is_collated: bool,
    pub(super) implied_type: Option<fn(&[FieldType]) -> FieldType>,
    pub(super) check: Option<fn(&CallSite) -> Result<()>>,
    /// See [`Kernel::stopping`].
    pub(super) stop: Option<(usize, IsValid)>,
}

/// The way in which a call evaluates its operands.
#[derive(Clone, Copy, Debug)]
pub(super) enum Form {
    /// Evaluates all operands, and then the function.
    Strict(Run),
    /// Like `Strict`, but evaluates the second operand only where the first meets the condition.
    Guarded(Run, When),
    /// Like `Strict`, but evaluates only the operand whose number is the first operand.
    Indexed(Run),
    /// Searches the other operands for the first.
    In,
    /// Returns the first operand that is not NULL, after passing it through the function, if any.
    Coalesce(Option<Run>),
    /// Returns the operand after the first true condition, or else the unpaired last operand.
    Case,
}

/// A short-circuit condition on an earlier result.
#[derive(Clone, Copy, Debug)]
pub(super) enum When {
    True,
    NotTrue,
    NotFalse,
    Null,
    /// The probe of `IN` is not NULL, and no member has matched it yet.
    Unmatched,
    /// The first operand of a call is the number of this operand.
    Selected(usize),
    /// Of the `operands` that a call has evaluated so far, the `leading` ones are not NULL.
    NotNull {
        operands: usize,
        leading: usize,
    },
    /// The operands that a call has evaluated so far are not NULL, and the last one is valid.
    Valid(usize, IsValid),
    /// The first of the operands that a call has evaluated so far is not NULL, and equals none of
    /// the others.
    NotFound(usize, Collation),
}

/// The form in which a function takes an operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Input {
    /// Converted to a kind.
    Of(Kind),
    /// Converted to an integer that is zero if the operand is false.
    Truth,
    /// Not converted.
    Any,
}

/// The operands that a function takes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shape {
    /// The leading operands.
    pub(super) fixed: Vec<Input>,
    /// The smallest number of operands.
    pub(super) required: usize,
    /// The number of leading operands in which a NULL makes the result NULL.
    pub(super) strict: usize,
    /// A group of operands that follows any number of times.
    pub(super) repeated: Vec<Input>,
}

impl Kernel {
    /// Builds a kernel that works on whole vectors and raises no errors or warnings.
    pub(crate) fn vectorised(operands: &[Input], result: Type, run: Run) -> Kernel {
        Kernel::new(Form::Strict(run), Shape::of(operands, &[]), result)
    }

    pub(super) fn new(form: Form, shape: Shape, result: Type) -> Kernel {
        let can_fail = false;
        let is_collated = false;
        let implied_type = None;
        let check = None;
        let stop = None;
        Kernel { form, shape, result, can_fail, is_collated, implied_type, check, stop }
    }

    /// Declares that a [vectorised](Kernel::vectorised) kernel can raise an error or a warning.
    pub(crate) fn fallible(self) -> Kernel {
        Kernel { can_fail: true, ..self }
    }

    /// Declares that the function reads [`CallSite::collation`]. A plan that calls the function
    /// with an unsupported collation is rejected.
    pub(crate) fn collated(self) -> Kernel {
        Kernel { is_collated: true, ..self }
    }

    /// Requires at least `operands` operands for a variadic function.
    pub(crate) fn at_least(mut self, operands: usize) -> Kernel {
        self.shape.required = operands;
        self
    }

    /// Derives the result type from the operand types. The details that the plan declares take
    /// precedence, so this matters only where a plan omits them.
    pub(crate) fn typed(self, implied_type: fn(&[FieldType]) -> FieldType) -> Kernel {
        Kernel { implied_type: Some(implied_type), ..self }
    }

    /// Evaluates an operand only in the rows in which the first operand is its number.
    pub(crate) fn indexed(self) -> Kernel {
        let Form::Strict(run) = self.form else { unreachable!("row functions are strict") };
        Kernel { form: Form::Indexed(run), ..self }
    }

    /// Declares that TiDB's row-wise form returns after an invalid `nth` operand. The function may
    /// then receive NULL as the next operand.
    pub(crate) fn stopping(self, nth: usize, is_valid: IsValid) -> Kernel {
        Kernel { stop: Some((nth, is_valid)), ..self }
    }

    /// Validates each call site when the plan is compiled.
    pub(crate) fn checked(self, check: fn(&CallSite) -> Result<()>) -> Kernel {
        Kernel { check: Some(check), ..self }
    }
}

impl Shape {
    pub(super) fn of(fixed: &[Input], repeated: &[Input]) -> Shape {
        Shape { fixed: fixed.into(), required: fixed.len(), strict: 0, repeated: repeated.into() }
    }

    /// Returns whether the function accepts this number of operands.
    pub(super) fn takes(&self, operands: usize) -> bool {
        let extra = operands.saturating_sub(self.fixed.len());
        self.required <= operands && extra.is_multiple_of(self.repeated.len())
    }

    /// Returns the form of the `nth` operand of a call that the function [takes](Shape::takes).
    pub(super) fn input(&self, nth: usize) -> Input {
        match nth.checked_sub(self.fixed.len()) {
            None => self.fixed[nth],
            Some(extra) => self.repeated[extra % self.repeated.len()],
        }
    }
}
