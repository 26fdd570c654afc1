//! Generates random expressions that cover every pushed-down function. The expressions have the
//! types that TinySQL would give them.

use proto::tipb::{Expr, FieldType, ScalarFuncSig as Sig};
use sql_oracle::{
    plan::{call, column, constant, kind_of},
    value::{BIT, Kind, Value},
};

use super::generator::Generator;

/// The integer, float and string signatures of one function.
type Overloads = [Sig; 3];

const COMPARISONS: [Overloads; 6] = [
    [Sig::LtInt, Sig::LtReal, Sig::LtString],
    [Sig::LeInt, Sig::LeReal, Sig::LeString],
    [Sig::GtInt, Sig::GtReal, Sig::GtString],
    [Sig::GeInt, Sig::GeReal, Sig::GeString],
    [Sig::EqInt, Sig::EqReal, Sig::EqString],
    [Sig::NeInt, Sig::NeReal, Sig::NeString],
];
const IN: Overloads = [Sig::InInt, Sig::InReal, Sig::InString];
const IS_NULL: Overloads = [Sig::IntIsNull, Sig::RealIsNull, Sig::StringIsNull];
const IF_NULL: Overloads = [Sig::IfNullInt, Sig::IfNullReal, Sig::IfNullString];
const IF: Overloads = [Sig::IfInt, Sig::IfReal, Sig::IfString];

fn signature_for(signatures: Overloads, kind: Kind) -> Sig {
    match kind {
        Kind::Int | Kind::Uint => signatures[0],
        Kind::Real => signatures[1],
        Kind::Text => signatures[2],
    }
}

impl Generator {
    pub(super) fn kind(&mut self) -> Kind {
        *self.pick(&[Kind::Int, Kind::Int, Kind::Uint, Kind::Real, Kind::Text])
    }

    /// Generates an expression of the given kind over input columns of the given types.
    pub(super) fn expr(&mut self, kind: Kind, columns: &[FieldType], depth: u32) -> Expr {
        if depth == 0 || self.percent(25) {
            return self.leaf(kind, columns);
        }

        let depth = depth - 1;
        match kind {
            _ if self.percent(12) => {
                let args = vec![self.expr(kind, columns, depth), self.expr(kind, columns, depth)];
                call(signature_for(IF_NULL, kind), kind, args)
            }
            _ if self.percent(12) => {
                let condition = self.expr(Kind::Int, columns, depth);
                let mut other = kind;
                if kind == Kind::Int && self.percent(5) {
                    other = Kind::Uint;
                }
                let args = vec![
                    condition,
                    self.expr(kind, columns, depth),
                    self.expr(other, columns, depth),
                ];
                call(signature_for(IF, kind), kind, args)
            }
            Kind::Int => self.int_function(columns, depth),
            Kind::Uint => {
                let mut args =
                    vec![self.expr(Kind::Uint, columns, depth), self.integer(columns, depth)];
                self.rng.shuffle(&mut args);
                let sig = *self.pick(&[Sig::PlusInt, Sig::MinusInt, Sig::MultiplyIntUnsigned]);
                call(sig, kind, args)
            }
            Kind::Real if self.percent(10) => {
                call(Sig::UnaryMinusReal, kind, vec![self.expr(kind, columns, depth)])
            }
            Kind::Real => {
                let sigs = [Sig::PlusReal, Sig::MinusReal, Sig::MultiplyReal, Sig::DivideReal];
                let sig = *self.pick(&sigs);
                call(sig, kind, vec![self.number(columns, depth), self.number(columns, depth)])
            }
            Kind::Text => self.leaf(kind, columns),
        }
    }

    fn int_function(&mut self, columns: &[FieldType], depth: u32) -> Expr {
        let kind = Kind::Int;
        let one = |generator: &mut Generator, kind| generator.expr(kind, columns, depth);
        match self.rng.u8(..100) {
            0..40 => {
                let signatures = *self.pick(&COMPARISONS);
                let (sig, args) = self.signature_and_args(signatures, columns, depth, 2);
                call(sig, kind, args)
            }
            40..50 => {
                let count = self.rng.usize(2..6);
                let (sig, args) = self.signature_and_args(IN, columns, depth, count);
                call(sig, kind, args)
            }
            50..65 => {
                let sig = *self.pick(&[Sig::LogicalAnd, Sig::LogicalOr]);
                call(sig, kind, vec![one(self, kind), one(self, kind)])
            }
            65..80 => {
                let sig = *self.pick(&[Sig::PlusInt, Sig::MinusInt, Sig::MultiplyInt]);
                call(sig, kind, vec![one(self, kind), one(self, kind)])
            }
            80..86 => {
                let of_kind = self.kind();
                call(signature_for(IS_NULL, of_kind), kind, vec![one(self, of_kind)])
            }
            86..90 => call(Sig::UnaryNotInt, kind, vec![one(self, kind)]),
            90..92 => call(Sig::UnaryNotReal, kind, vec![self.number(columns, depth)]),
            92..94 => call(Sig::UnaryMinusInt, kind, vec![self.integer(columns, depth)]),
            94..97 => call(Sig::Length, kind, vec![one(self, Kind::Text)]),
            _ => call(Sig::Strcmp, kind, vec![one(self, Kind::Text), one(self, Kind::Text)]),
        }
    }

    /// Picks one of `signatures` and generates `count` arguments that are all integers, all numbers
    /// or all strings.
    fn signature_and_args(
        &mut self,
        signatures: Overloads,
        columns: &[FieldType],
        depth: u32,
        count: usize,
    ) -> (Sig, Vec<Expr>) {
        let kind = self.kind();
        let mut arg = || match kind {
            Kind::Int | Kind::Uint => self.integer(columns, depth),
            Kind::Real => self.number(columns, depth),
            Kind::Text => self.expr(kind, columns, depth),
        };
        (signature_for(signatures, kind), (0..count).map(|_| arg()).collect())
    }

    fn integer(&mut self, columns: &[FieldType], depth: u32) -> Expr {
        let kind = if self.percent(70) { Kind::Int } else { Kind::Uint };
        self.expr(kind, columns, depth)
    }

    /// Generates an argument for a float parameter. The argument may be of any kind, because
    /// TinySQL inserts no casts.
    fn number(&mut self, columns: &[FieldType], depth: u32) -> Expr {
        let kinds = [Kind::Real, Kind::Real, Kind::Real, Kind::Real, Kind::Int, Kind::Uint];
        let kind = if self.percent(6) { Kind::Text } else { *self.pick(&kinds) };
        self.expr(kind, columns, depth)
    }

    fn leaf(&mut self, kind: Kind, columns: &[FieldType]) -> Expr {
        let all = columns.iter().cloned().enumerate();
        let all = all.map(|(at, field_type)| column(at, field_type));
        let of_kind = |expr: &Expr| {
            kind_of(expr) == Some(kind) && expr.field_type.as_ref().unwrap().tp() != BIT
        };
        let fitting: Vec<Expr> = all.filter(of_kind).collect();
        if !fitting.is_empty() && self.percent(75) {
            return self.pick(&fitting).clone();
        }
        let tp = if kind == Kind::Real { 5 } else { 8 };
        let value = if self.percent(5) { Value::Null } else { self.value(tp, kind) };
        constant(&value, kind)
    }
}
