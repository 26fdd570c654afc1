//! Applies a function of one row to vectors. [`kernel!`](super::kernel) is the entry point.

use super::operand::{Borrowed, Operands, Parameter};
use super::{CallSite, Form, Kernel, Output, Run, Shape};
use crate::context::Context;
use crate::expr::RowError;
use crate::expr::vector::{Item, Vector};

/// A function of one row. `Marker` lists its parameter types, which keeps the implementations for
/// different parameter lists apart.
pub(crate) trait RowFunction<'v, Marker> {
    const USES_CONTEXT: bool;
    type Output: Output;
    type Bound: Copy;

    fn declare(shape: &mut Shape);

    fn bind(operands: Operands<'v>) -> Self::Bound;

    /// Calls the function, unless a NULL operand makes the result NULL.
    fn call(&self, bound: Self::Bound, row: usize, cx: &mut Context<'_>) -> Option<Self::Output>;
}

/// Returns the kernel with the operand and result kinds of a row function.
pub(crate) fn describe<'v, M, F: RowFunction<'v, M>>(_: F, run: Run) -> Kernel {
    let mut shape = Shape::default();
    F::declare(&mut shape);
    let kernel = Kernel::new(Form::Strict(run), shape, F::Output::TYPE);
    Kernel { can_fail: F::USES_CONTEXT || F::Output::CAN_FAIL, ..kernel }
}

/// Calls `function` for each of `rows` rows.
pub(crate) fn apply<'a, 'v, M, F: RowFunction<'v, M>>(
    function: F,
    operands: &'v [Borrowed<'v>],
    rows: usize,
    site: &'v CallSite,
    cx: &mut Context<'_>,
) -> Result<Vector<'a>, RowError> {
    let bound = F::bind(Operands::new(operands, site));
    let has_long_values = operands.iter().any(Borrowed::has_variable_size);

    let mut values = Vec::with_capacity(rows);
    let mut nulls = Vec::new();
    for row in 0..rows {
        let at_row = |error| RowError { position: row, error };
        if has_long_values {
            cx.work(data_len(operands, row))?;
        }

        if let Some(item) = function.call(bound, row, cx).into_item().map_err(at_row)? {
            if item.owned_bytes() != 0 {
                cx.grow(item.owned_bytes())?;
            }
            values.push(item);
        } else {
            nulls.resize(row, false);
            nulls.push(true);
            values.push(Item::placeholder());
        }
    }

    Ok(F::Output::wrap(values, nulls))
}

fn data_len(operands: &[Borrowed<'_>], row: usize) -> usize {
    operands.iter().map(|operand| operand.data_len(row)).sum()
}

macro_rules! row_functions {
    ($($parameter:ident $bound:ident)*) => {
        row_functions!(@one false, (), cx, [], [], $($parameter $bound)*);
        row_functions!(@one true, bool, cx, [&mut Context<'_>,], [cx,], $($parameter $bound)*);
    };
    (
        @one $uses_context:literal, $tag:ty, $cx:ident, [$($context:tt)*], [$($argument:tt)*],
        $($parameter:ident $bound:ident)*
    ) => {
        #[allow(unused, clippy::unused_unit, reason = "a function may have no parameters")]
        impl<'v, Function, R, $($parameter),*> RowFunction<'v, ($tag, R, $($parameter,)*)>
            for Function
        where
            Function: Fn($($context)* $($parameter),*) -> R,
            R: Output,
            $($parameter: Parameter<'v>,)*
        {
            const USES_CONTEXT: bool = $uses_context;
            type Output = R;
            type Bound = ($($parameter::Bound,)*);

            fn declare(shape: &mut Shape) {
                $($parameter::declare(shape);)*
            }

            fn bind(mut operands: Operands<'v>) -> Self::Bound {
                ($($parameter::bind(&mut operands),)*)
            }

            #[inline]
            fn call(&self, bound: Self::Bound, row: usize, $cx: &mut Context<'_>) -> Option<R> {
                let ($($bound,)*) = bound;
                Some(self($($argument)* $($parameter::argument($bound, row)?),*))
            }
        }
    };
}

row_functions!();
row_functions!(A a);
row_functions!(A a B b);
row_functions!(A a B b C c);
row_functions!(A a B b C c D d);
row_functions!(A a B b C c D d E e);
row_functions!(A a B b C c D d E e F f);
row_functions!(A a B b C c D d E e F f G g);
