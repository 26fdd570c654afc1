//! Row-at-a-time expression evaluation for the oracle.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use proto::tipb::{Expr, ExprType, ScalarFuncSig as Sig};

use super::{
    plan::kind_of,
    value::{Kind, Value, from_comparable},
};

/// The protocol names of all functions that TinySQL pushes down, plus three more that the
/// coprocessor supports.
pub const SIGNATURES: &str = "
    LTInt LTReal LTString LEInt LEReal LEString GTInt GTReal GTString GEInt GEReal GEString
    EQInt EQReal EQString NEInt NEReal NEString PlusReal PlusInt MinusReal MinusInt MultiplyReal
    MultiplyInt MultiplyIntUnsigned DivideReal LogicalAnd LogicalOr UnaryNotInt UnaryNotReal
    RealIsNull StringIsNull IntIsNull InInt InReal InString IfNullInt IfNullReal IfNullString
    IfInt IfReal IfString Length UnaryMinusInt UnaryMinusReal Strcmp";

/// The comparison predicates, indexed by the tens digit of the signature number. For example, LT is
/// 100 and LE is 110.
const COMPARISONS: [fn(Ordering) -> bool; 6] = [
    Ordering::is_lt,
    Ordering::is_le,
    Ordering::is_gt,
    Ordering::is_ge,
    Ordering::is_eq,
    Ordering::is_ne,
];

/// MySQL error code for a result that is out of range for its type.
pub const OUT_OF_RANGE: i32 = 1690;
/// MySQL error code for division by zero.
pub const DIVISION_BY_ZERO: i32 = 1365;
/// MySQL error code for a string that is not a valid number.
pub const TRUNCATED: i32 = 1292;

/// The reason why the oracle cannot produce a result.
#[derive(Clone, Debug, PartialEq)]
pub enum Failure {
    /// A MySQL error with this code.
    Value(i32),
    /// A key that the plan must read is locked.
    Locked,
    /// The plan is invalid.
    Invalid(String),
    /// The result is implementation-defined, for the given reason.
    Unspecified(&'static str),
}

/// The warnings and function coverage recorded during evaluation.
#[derive(Clone, Debug, Default)]
pub struct SideEffects {
    /// The number of required warnings per error code.
    pub warnings: BTreeMap<i32, usize>,
    /// The number of additional, optional warnings per error code.
    pub optional_warnings: BTreeMap<i32, usize>,
    /// The functions that were evaluated successfully, for coverage checks.
    pub covered_functions: BTreeSet<Sig>,
}

/// Evaluates expressions over rows whose column types are `kinds`.
pub struct Eval<'a> {
    pub kinds: &'a [Kind],
    pub flags: u64,
    pub side_effects: &'a mut SideEffects,
    /// Whether an implementation may skip the expression being evaluated.
    pub optional: bool,
}

type Result<T> = std::result::Result<T, Failure>;

/// The operand type of a function. Most functions have one signature each for integers, floats and
/// strings.
#[derive(Clone, Copy, PartialEq)]
enum ArgType {
    Int,
    Real,
    Text,
}

fn invalid(message: impl Into<String>) -> Failure {
    Failure::Invalid(message.into())
}

/// Validates an expression's argument counts and column references, independently of any rows.
pub fn check(expr: &Expr, kinds: &[Kind]) -> Result<()> {
    let args = expr.children.len();
    let expected = match expr.sig() {
        Sig::Unspecified if expr.tp() == ExprType::ColumnRef => {
            return column(expr, kinds).map(drop);
        }
        Sig::Unspecified => return Ok(()),
        Sig::UnaryNotInt | Sig::UnaryNotReal | Sig::UnaryMinusInt | Sig::UnaryMinusReal => 1,
        Sig::IntIsNull | Sig::RealIsNull | Sig::StringIsNull | Sig::Length => 1,
        Sig::IfInt | Sig::IfReal | Sig::IfString => 3,
        Sig::InInt | Sig::InReal | Sig::InString => args.max(2),
        _ => 2,
    };
    if args != expected {
        return Err(invalid(format!("wrong number of arguments for {:?}: {args}", expr.sig())));
    }

    check_all(&expr.children, kinds)
}

/// Calls [`check`] for each expression.
pub(crate) fn check_all(exprs: &[Expr], kinds: &[Kind]) -> Result<()> {
    for expr in exprs {
        check(expr, kinds)?;
    }
    Ok(())
}

/// Returns the offset of a column reference. Fails if the offset is out of range or the column has
/// the wrong type.
fn column(expr: &Expr, kinds: &[Kind]) -> Result<usize> {
    let at = <[u8; 8]>::try_from(expr.val()).map(|val| i64::from_be_bytes(val) ^ i64::MIN);
    let at = at.ok().and_then(|at| usize::try_from(at).ok());
    let at = at.filter(|&at| at < kinds.len() && kind_of(expr) == Some(kinds[at]));
    at.ok_or_else(|| invalid("column reference is out of range or has the wrong type"))
}

impl Eval<'_> {
    pub fn values(&mut self, exprs: &[Expr], row: &[Value]) -> Result<Vec<Value>> {
        exprs.iter().map(|expr| self.value(expr, row)).collect()
    }

    /// Evaluates an expression and converts the result to a float.
    pub fn real(&mut self, expr: &Expr, row: &[Value]) -> Result<Value> {
        self.read(ArgType::Real, expr, row)
    }

    pub fn value(&mut self, expr: &Expr, row: &[Value]) -> Result<Value> {
        let val = expr.val();
        let eight = || {
            <[u8; 8]>::try_from(val).map_err(|_| invalid("numeric constant is not 8 bytes long"))
        };

        Ok(match expr.tp() {
            ExprType::Null => Value::Null,
            ExprType::Int64 => Value::Int((i64::from_be_bytes(eight()?) ^ i64::MIN).into()),
            ExprType::Uint64 => Value::Int(u64::from_be_bytes(eight()?).into()),
            ExprType::Float32 | ExprType::Float64 => {
                Value::Real(from_comparable(u64::from_be_bytes(eight()?)))
            }
            ExprType::String | ExprType::Bytes => Value::Text(val.to_vec()),
            ExprType::ColumnRef => row[column(expr, self.kinds)?].clone(),
            ExprType::ScalarFunc => {
                let value = self.call(expr, &expr.children, row)?;
                self.side_effects.covered_functions.insert(expr.sig());
                value
            }
            other => return Err(invalid(format!("unsupported expression type {other:?}"))),
        })
    }

    fn call(&mut self, expr: &Expr, args: &[Expr], row: &[Value]) -> Result<Value> {
        match expr.sig() {
            sig if (100..160).contains(&(sig as i32)) => {
                // A comparison's last digit gives the operand type, and its tens give the operator.
                let arg_type = match sig as i32 % 10 {
                    0 => ArgType::Int,
                    1 => ArgType::Real,
                    3 => ArgType::Text,
                    _ => return Err(invalid(format!("{sig:?} is not pushed down"))),
                };
                let is_true = COMPARISONS[sig as usize / 10 - 10];
                let both = self.eval_pair(arg_type, args, row)?;
                Ok(both.map_or(Value::Null, |(a, b)| truth(is_true(a.order(&b)))))
            }
            Sig::Strcmp => {
                let both = self.eval_pair(ArgType::Text, args, row)?;
                Ok(both.map_or(Value::Null, |(a, b)| Value::Int(a.order(&b) as i128)))
            }
            sig @ (Sig::PlusInt | Sig::MinusInt | Sig::MultiplyInt | Sig::MultiplyIntUnsigned) => {
                self.int_arithmetic(sig, args, row)
            }
            sig @ (Sig::PlusReal | Sig::MinusReal | Sig::MultiplyReal | Sig::DivideReal) => {
                self.real_arithmetic(sig, args, row)
            }
            Sig::LogicalAnd => self.logical(args, row, false),
            Sig::LogicalOr => self.logical(args, row, true),
            Sig::UnaryNotInt => Ok(self.truth(&args[0], row)?.map_or(Value::Null, |is| truth(!is))),
            Sig::UnaryNotReal => Ok(match self.read(ArgType::Real, &args[0], row)? {
                Value::Null => Value::Null,
                value => truth(value == Value::Real(0.0)),
            }),
            Sig::UnaryMinusInt => match self.read(ArgType::Int, &args[0], row)? {
                Value::Int(int) if !Kind::Int.can_hold(-int) => Err(Failure::Value(OUT_OF_RANGE)),
                Value::Int(int) => Ok(Value::Int(-int)),
                value => Ok(value),
            },
            Sig::UnaryMinusReal => match self.read(ArgType::Real, &args[0], row)? {
                Value::Real(real) => Ok(Value::Real(-real)),
                value => Ok(value),
            },
            Sig::IntIsNull | Sig::RealIsNull | Sig::StringIsNull => {
                Ok(truth(self.value(&args[0], row)? == Value::Null))
            }
            Sig::InInt => self.is_in(ArgType::Int, args, row),
            Sig::InReal => self.is_in(ArgType::Real, args, row),
            Sig::InString => self.is_in(ArgType::Text, args, row),
            Sig::IfNullInt => self.if_null(ArgType::Int, expr, args, row),
            Sig::IfNullReal => self.if_null(ArgType::Real, expr, args, row),
            Sig::IfNullString => self.if_null(ArgType::Text, expr, args, row),
            Sig::IfInt => self.choose(ArgType::Int, expr, args, row),
            Sig::IfReal => self.choose(ArgType::Real, expr, args, row),
            Sig::IfString => self.choose(ArgType::Text, expr, args, row),
            Sig::Length => Ok(match self.read(ArgType::Text, &args[0], row)? {
                Value::Text(text) => Value::Int(text.len() as i128),
                value => value,
            }),
            other => Err(invalid(format!("{other:?} is not pushed down"))),
        }
    }

    fn int_arithmetic(&mut self, sig: Sig, args: &[Expr], row: &[Value]) -> Result<Value> {
        let is_unsigned = args.iter().any(|arg| kind_of(arg) == Some(Kind::Uint));
        let Some(operands) = self.eval_pair(ArgType::Int, args, row)? else {
            return Ok(Value::Null);
        };
        let (Value::Int(a), Value::Int(b)) = operands else { unreachable!("operands must be Int") };

        let result = match sig {
            Sig::PlusInt => a.checked_add(b),
            Sig::MinusInt => a.checked_sub(b),
            _ => a.checked_mul(b),
        };

        let kind = if is_unsigned { Kind::Uint } else { Kind::Int };
        match result {
            Some(result) if kind.can_hold(result) => Ok(Value::Int(result)),
            _ => Err(Failure::Value(OUT_OF_RANGE)),
        }
    }

    fn real_arithmetic(&mut self, sig: Sig, args: &[Expr], row: &[Value]) -> Result<Value> {
        let Some(operands) = self.eval_pair(ArgType::Real, args, row)? else {
            return Ok(Value::Null);
        };
        let (Value::Real(a), Value::Real(b)) = operands else {
            unreachable!("operands must be Real")
        };

        finite(match sig {
            Sig::PlusReal => a + b,
            Sig::MinusReal => a - b,
            Sig::MultiplyReal => a * b,
            _ if b == 0.0 => {
                self.warn(DIVISION_BY_ZERO);
                return Ok(Value::Null);
            }
            _ => a / b,
        })
    }

    /// Evaluates two arguments, returning `None` if either is NULL. An implementation may skip the
    /// second argument if the first is NULL.
    fn eval_pair(
        &mut self,
        arg_type: ArgType,
        args: &[Expr],
        row: &[Value],
    ) -> Result<Option<(Value, Value)>> {
        let first = self.read(arg_type, &args[0], row)?;
        if first == Value::Null {
            self.eval_optional(arg_type, &args[1..], row)?;
            return Ok(None);
        }
        let second = self.read(arg_type, &args[1], row)?;
        Ok((second != Value::Null).then_some((first, second)))
    }

    /// Evaluates AND (`decisive` is false) or OR (`decisive` is true). If the first argument equals
    /// `decisive`, the second argument is not evaluated.
    fn logical(&mut self, args: &[Expr], row: &[Value], decisive: bool) -> Result<Value> {
        let first = self.truth(&args[0], row)?;
        if first == Some(decisive) {
            return Ok(truth(decisive));
        }
        let second = self.truth(&args[1], row)?;
        Ok(match (first, second) {
            (_, Some(is)) if is == decisive => truth(decisive),
            (Some(_), Some(_)) => truth(!decisive),
            _ => Value::Null,
        })
    }

    fn is_in(&mut self, arg_type: ArgType, args: &[Expr], row: &[Value]) -> Result<Value> {
        let probe = self.read(arg_type, &args[0], row)?;
        if probe == Value::Null {
            return self.eval_optional(arg_type, &args[1..], row).map(|()| Value::Null);
        }
        let mut otherwise = truth(false);
        for (at, arg) in args.iter().enumerate().skip(1) {
            let value = self.read(arg_type, arg, row)?;
            if value == probe {
                return self.eval_optional(arg_type, &args[at + 1..], row).map(|()| truth(true));
            }
            if value == Value::Null {
                otherwise = Value::Null;
            }
        }
        Ok(otherwise)
    }

    fn if_null(
        &mut self,
        arg_type: ArgType,
        expr: &Expr,
        args: &[Expr],
        row: &[Value],
    ) -> Result<Value> {
        match self.read(arg_type, &args[0], row)? {
            Value::Null => self
                .read(arg_type, &args[1], row)
                .and_then(|value| check_declared_type(expr, value)),
            value => check_declared_type(expr, value),
        }
    }

    fn choose(
        &mut self,
        arg_type: ArgType,
        expr: &Expr,
        args: &[Expr],
        row: &[Value],
    ) -> Result<Value> {
        let value = if self.truth(&args[0], row)? == Some(true) {
            self.read(arg_type, &args[1], row)?
        } else {
            // MySQL skips the THEN branch here, but TinySQL evaluates it.
            self.eval_optional(arg_type, &args[1..2], row)?;
            self.read(arg_type, &args[2], row)?
        };
        check_declared_type(expr, value)
    }

    /// Evaluates arguments that an implementation may skip. Their warnings are optional.
    fn eval_optional(&mut self, arg_type: ArgType, exprs: &[Expr], row: &[Value]) -> Result<()> {
        let before = std::mem::replace(&mut self.optional, true);
        let result = exprs.iter().try_for_each(|expr| self.read(arg_type, expr, row).map(drop));
        self.optional = before;
        result.map_err(|failure| match failure {
            Failure::Value(_) => Failure::Unspecified("error in an operand that may be skipped"),
            other => other,
        })
    }

    fn warn(&mut self, code: i32) {
        let warnings = if self.optional {
            &mut self.side_effects.optional_warnings
        } else {
            &mut self.side_effects.warnings
        };
        *warnings.entry(code).or_default() += 1;
    }

    /// Evaluates an argument and converts it to the function's operand type. TinySQL inserts no
    /// casts, so the evaluator must convert.
    fn read(&mut self, arg_type: ArgType, expr: &Expr, row: &[Value]) -> Result<Value> {
        match (arg_type, self.value(expr, row)?) {
            (_, Value::Null) => Ok(Value::Null),
            (ArgType::Int, value @ Value::Int(_)) => Ok(value),
            (ArgType::Real, value @ Value::Real(_)) => Ok(value),
            (ArgType::Text, value @ Value::Text(_)) => Ok(value),
            (ArgType::Real, Value::Int(int)) => Ok(Value::Real(int as f64)),
            (ArgType::Real, Value::Text(text)) => {
                let number = self.number(expr, &text)?;
                let real: f64 = number.parse().expect("numeric prefix must parse");
                Ok(Value::Real(real.clamp(f64::MIN, f64::MAX)))
            }
            (ArgType::Int, Value::Text(text)) => {
                let number = self.number(expr, &text)?;
                let int = number.parse().ok().filter(|&int| Kind::Int.can_hold(int));
                int.map(Value::Int).ok_or(Failure::Unspecified("string to integer conversion"))
            }
            (ArgType::Int, Value::Real(_)) => {
                Err(Failure::Unspecified("float to integer conversion"))
            }
            (ArgType::Text, _) => Err(Failure::Unspecified("number to string conversion")),
        }
    }

    /// Evaluates the truth value of an argument to a logical function.
    fn truth(&mut self, expr: &Expr, row: &[Value]) -> Result<Option<bool>> {
        let value = self.value(expr, row)?;
        let real = match value {
            Value::Null => return Ok(None),
            Value::Int(int) => return Ok(Some(int != 0)),
            Value::Real(real) => real,
            Value::Text(text) => {
                self.number(expr, &text)?.parse().expect("numeric prefix must parse")
            }
        };
        // For a magnitude between 0 and 1, the truth value depends on whether the implementation
        // rounds to an integer first.
        match real.abs() {
            0.0 => Ok(Some(false)),
            1.0..1e18 => Ok(Some(true)),
            _ => Err(Failure::Unspecified("truth value of a fractional or huge float")),
        }
    }

    /// Evaluates a filter condition for a row. Float conditions are rounded to an integer first.
    pub fn passes(&mut self, condition: &Expr, row: &[Value]) -> Result<Option<bool>> {
        match kind_of(condition) {
            Some(Kind::Real) => Ok(match self.value(condition, row)? {
                Value::Real(real) => Some(real.abs() >= 0.5),
                _ => None,
            }),
            _ => self.truth(condition, row),
        }
    }

    /// Returns the numeric prefix of a string. Trailing characters raise a warning or an error,
    /// depending on the flags.
    fn number(&mut self, expr: &Expr, text: &[u8]) -> Result<String> {
        let text = String::from_utf8_lossy(text).trim().to_owned();
        let number = &text[..number_len(text.as_bytes())];
        let overflows = number.parse::<f64>().is_ok_and(f64::is_infinite);
        if (number.len() < text.len() || overflows) && self.flags & 1 == 0 {
            if self.flags & 2 == 0 {
                return Err(Failure::Value(TRUNCATED));
            }
            // A constant may be converted once or once per row, so its warnings are optional.
            let before = self.optional;
            self.optional |= expr.tp() != ExprType::ColumnRef;
            self.warn(TRUNCATED);
            self.optional = before;
        }
        Ok(if number.is_empty() { "0".into() } else { number.into() })
    }
}

/// Returns the length of the numeric prefix of `text`.
fn number_len(text: &[u8]) -> usize {
    let digits = |from: usize| text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let sign = |at: usize| usize::from(matches!(text.get(at), Some(b'+' | b'-')));

    let whole = digits(sign(0));
    let mut len = sign(0) + whole;
    let mut all = whole;
    if text.get(len) == Some(&b'.') {
        let fraction = digits(len + 1);
        all += fraction;
        len += 1 + fraction;
    }
    if all == 0 {
        return 0;
    }

    // An exponent counts only if it has digits.
    if matches!(text.get(len), Some(b'e' | b'E')) {
        let from = len + 1 + sign(len + 1);
        let exponent = text.get(from..).map_or(0, |_| digits(from));
        len = if exponent == 0 { len } else { from + exponent };
    }
    len
}

fn truth(is: bool) -> Value {
    Value::Int(is.into())
}

fn finite(real: f64) -> Result<Value> {
    if real.is_finite() { Ok(Value::Real(real)) } else { Err(Failure::Value(OUT_OF_RANGE)) }
}

/// Checks that the result of IF or IFNULL fits the declared result type. The result can be out of
/// range if one branch is signed and the other is unsigned.
fn check_declared_type(expr: &Expr, value: Value) -> Result<Value> {
    match (&value, kind_of(expr)) {
        (Value::Int(int), Some(kind)) if !kind.can_hold(*int) => {
            Err(Failure::Unspecified("integer out of range for its declared type"))
        }
        _ => Ok(value),
    }
}
