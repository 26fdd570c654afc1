//! Maps `tipb::ScalarFuncSig` signatures to functions and operand kinds.
//!
//! TiDB cannot ask a store for its signatures. After a change to [`of_signature`], update the
//! blacklist in `docs/clients/tidb-init.sql`. A test checks that the two agree.

use proto::tipb::ScalarFuncSig;

use crate::value::{FieldType, Kind, Type};

/// A scalar function, independent of its operand kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Function {
    Compare(Comparison),
    Plus,
    Minus,
    Multiply,
    Divide,
    Negate,
    And,
    Or,
    Not,
    IsNull,
    IfNull,
    If,
    In,
    Length,
    Strcmp,
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Lt,
    Le,
    Gt,
    Ge,
    Eq,
    Ne,
}

/// A short-circuit condition. The next operand is evaluated only in rows where an earlier operand
/// meets this condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum When {
    True,
    NotTrue,
    NotFalse,
    Null,
}

/// Returns the function and operand kind of a signature, or `None` if it is unsupported.
pub(crate) fn of_signature(signature: ScalarFuncSig) -> Option<(Function, Kind)> {
    use Comparison::{Eq, Ge, Gt, Le, Lt, Ne};
    use Function::*;
    use Kind::{Bytes, Int, Real};
    use ScalarFuncSig as Sig;

    Some(match signature {
        Sig::LtInt => (Compare(Lt), Int),
        Sig::LtReal => (Compare(Lt), Real),
        Sig::LtString => (Compare(Lt), Bytes),
        Sig::LeInt => (Compare(Le), Int),
        Sig::LeReal => (Compare(Le), Real),
        Sig::LeString => (Compare(Le), Bytes),
        Sig::GtInt => (Compare(Gt), Int),
        Sig::GtReal => (Compare(Gt), Real),
        Sig::GtString => (Compare(Gt), Bytes),
        Sig::GeInt => (Compare(Ge), Int),
        Sig::GeReal => (Compare(Ge), Real),
        Sig::GeString => (Compare(Ge), Bytes),
        Sig::EqInt => (Compare(Eq), Int),
        Sig::EqReal => (Compare(Eq), Real),
        Sig::EqString => (Compare(Eq), Bytes),
        Sig::NeInt => (Compare(Ne), Int),
        Sig::NeReal => (Compare(Ne), Real),
        Sig::NeString => (Compare(Ne), Bytes),

        Sig::PlusInt => (Plus, Int),
        Sig::PlusReal => (Plus, Real),
        Sig::MinusInt => (Minus, Int),
        Sig::MinusReal => (Minus, Real),
        Sig::MultiplyInt | Sig::MultiplyIntUnsigned => (Multiply, Int),
        Sig::MultiplyReal => (Multiply, Real),
        Sig::DivideReal => (Divide, Real),
        Sig::UnaryMinusInt => (Negate, Int),
        Sig::UnaryMinusReal => (Negate, Real),

        Sig::LogicalAnd => (And, Int),
        Sig::LogicalOr => (Or, Int),
        Sig::UnaryNotInt => (Not, Int),
        Sig::UnaryNotReal => (Not, Real),

        Sig::IntIsNull => (IsNull, Int),
        Sig::RealIsNull => (IsNull, Real),
        Sig::StringIsNull => (IsNull, Bytes),
        Sig::IfNullInt => (IfNull, Int),
        Sig::IfNullReal => (IfNull, Real),
        Sig::IfNullString => (IfNull, Bytes),
        Sig::IfInt => (If, Int),
        Sig::IfReal => (If, Real),
        Sig::IfString => (If, Bytes),

        Sig::InInt => (In, Int),
        Sig::InReal => (In, Real),
        Sig::InString => (In, Bytes),

        Sig::Length => (Length, Bytes),
        Sig::Strcmp => (Strcmp, Bytes),
        _ => return None,
    })
}

impl Function {
    /// Returns whether the function accepts this number of operands.
    pub(crate) fn takes(self, operands: usize) -> bool {
        match self {
            Function::Negate | Function::Not | Function::IsNull | Function::Length => operands == 1,
            Function::If => operands == 3,
            Function::In => 2 <= operands,
            _ => operands == 2,
        }
    }

    /// Returns the result type that the signature's `kind` and the operands imply.
    pub(crate) fn result(self, kind: Kind, operands: &[FieldType]) -> FieldType {
        let like = |operand: &FieldType| FieldType {
            collation_id: operand.collation_id,
            ..FieldType::of(kind.with_signedness(operand.ty == Type::Uint))
        };
        match self {
            Function::Plus | Function::Minus | Function::Multiply => {
                let is_unsigned = operands.iter().any(|operand| operand.ty == Type::Uint);
                FieldType::of(kind.with_signedness(is_unsigned))
            }
            Function::Divide | Function::Negate => FieldType::of(kind.with_signedness(false)),
            Function::IfNull => like(&operands[0]),
            Function::If => like(&operands[1]),
            _ => FieldType::of(Type::Int),
        }
    }

    /// Returns whether a signature of kind [`Kind::Bytes`] compares its operands in a collation.
    pub(crate) fn is_collated(self) -> bool {
        matches!(self, Function::Compare(_) | Function::In | Function::Strcmp)
    }

    /// Returns whether only the truth value of the `nth` operand matters.
    pub(crate) fn is_condition(self, nth: usize) -> bool {
        matches!((self, nth), (Function::And | Function::Or, _) | (Function::If, 0))
    }

    /// Returns whether the function can raise an error or a warning.
    pub(crate) fn can_fail(self) -> bool {
        use Function::{Divide, Minus, Multiply, Negate, Plus};
        matches!(self, Plus | Minus | Multiply | Divide | Negate)
    }

    /// Returns the short-circuit guard of the `nth` operand, as the stack depth of an earlier
    /// result and a condition on that result. In rows where the condition does not hold, the
    /// operand must not raise errors or warnings.
    pub(crate) fn guard(self, nth: usize) -> Option<(usize, When)> {
        match (self, nth) {
            (Function::And, 1) => Some((0, When::NotFalse)),
            (Function::Or, 1) => Some((0, When::NotTrue)),
            (Function::If, 1) => Some((0, When::True)),
            (Function::If, 2) => Some((1, When::NotTrue)),
            (Function::IfNull, 1) => Some((0, When::Null)),
            // The top of the stack records whether an earlier list member matched.
            (Function::In, 1..) => Some((0, When::NotTrue)),
            _ => None,
        }
    }
}
