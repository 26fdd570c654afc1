//! Arithmetic and mathematical functions.

use proto::tipb::ScalarFuncSig as Sig;

use crate::expr::Vector;
use crate::expr::arithmetic::{self, Operation};
use crate::expr::kernel::{Input, Kernel, kernel};
use crate::value::{FieldType, Kind, Type};

const INT: Input = Input::Of(Kind::Int);
const REAL: Input = Input::Of(Kind::Real);

macro_rules! ints {
    ($operation:ident) => {
        Kernel::vectorised(&[INT; 2], Type::Int, |operands, _, site, cx| {
            let [Vector::Int(a), Vector::Int(b)] = &operands[..] else { unreachable!() };
            arithmetic::ints(Operation::$operation, a, b, site, cx.dialect()).map(Vector::Int)
        })
        .fallible()
        .typed(unsigned_if_any)
    };
}

macro_rules! reals {
    ($operation:ident) => {
        Kernel::vectorised(&[REAL; 2], Type::Real, |operands, _, _, _| {
            let [Vector::Real(a), Vector::Real(b)] = &operands[..] else { unreachable!() };
            arithmetic::reals(Operation::$operation, a, b).map(Vector::Real)
        })
        .fallible()
    };
}

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::PlusInt => ints!(Plus),
        Sig::MinusInt => ints!(Minus),
        Sig::MultiplyInt | Sig::MultiplyIntUnsigned => ints!(Multiply),
        Sig::PlusReal => reals!(Plus),
        Sig::MinusReal => reals!(Minus),
        Sig::MultiplyReal => reals!(Multiply),
        Sig::DivideReal => Kernel::vectorised(&[REAL; 2], Type::Real, |operands, _, _, cx| {
            let [Vector::Real(a), Vector::Real(b)] = &operands[..] else { unreachable!() };
            arithmetic::divide(a, b, cx).map(Vector::Real)
        })
        .fallible(),
        Sig::UnaryMinusInt => Kernel::vectorised(&[INT], Type::Int, |operands, _, site, _| {
            let [Vector::Int(a)] = &operands[..] else { unreachable!() };
            arithmetic::negate(a, site.operands[0].ty).map(Vector::Int)
        })
        .fallible(),
        Sig::UnaryMinusReal => kernel!(|value: f64| -value),
        _ => return None,
    })
}

fn unsigned_if_any(operands: &[FieldType]) -> FieldType {
    FieldType::of(
        Kind::Int.with_signedness(operands.iter().any(|operand| operand.ty == Type::Uint)),
    )
}
