//! Conversions between times and numbers of the form `YYYYMMDDhhmmss.ffffff`, and to durations.

use super::rules::{DateRules, Fields};
use super::{Fsp, Time, TimeKind};
use crate::{Decimal, Duration, Error, Result};

impl Time {
    /// Reads `YYMMDD`, `YYYYMMDD`, `YYMMDDhhmmss` or `YYYYMMDDhhmmss`. Zero is the zero time.
    pub fn from_number(
        number: i64,
        kind: TimeKind,
        fsp: Fsp,
        rules: DateRules<'_>,
    ) -> Result<Self> {
        if number == 0 {
            return Ok(Self::zero(kind, Fsp::MIN));
        }
        Fields::from(Self::infer_from_i64(number, rules)?).validate(kind, fsp, rules)
    }

    /// Like [`Self::from_number`], but returns a DATE or a DATETIME as the digits suggest.
    pub fn infer_from_i64(number: i64, rules: DateRules<'_>) -> Result<Self> {
        const DAY: i64 = 1_000_000;
        let incorrect = || Error::incorrect("time", number);

        // The number is `[YY]YYMMDD[hhmmss]`. Two-digit years range from 1970 to 2069.
        let (digits, kind) = match number {
            0 => (0, TimeKind::Date),
            101..=691_231 => ((20_000_000 + number) * DAY, TimeKind::Date),
            700_101..=991_231 => ((19_000_000 + number) * DAY, TimeKind::Date),
            991_232..=99_991_231 => (number * DAY, TimeKind::Date),
            101_000_000..=691_231_235_959 => (20_000_000 * DAY + number, TimeKind::DateTime),
            700_101_000_000..=991_231_235_959 => (19_000_000 * DAY + number, TimeKind::DateTime),
            991_231_235_960.. => (number, TimeKind::DateTime),
            _ => return Err(incorrect()),
        };

        let mut whole = [5, 4, 3, 2, 1, 0].map(|pairs| digits as u64 / 100u64.pow(pairs));
        for field in &mut whole[1..] {
            *field %= 100;
        }

        let fields = Fields { whole, microsecond: 0 };
        if !fields.is_representable() {
            return Err(incorrect());
        }
        fields.validate(kind, Fsp::MIN, rules)
    }

    /// Like [`Self::infer_from_i64`]. A DATETIME gets the rounded fraction, but a precision of 0.
    pub fn infer_from_f64(number: f64, rules: DateRules<'_>) -> Result<Self> {
        let microsecond = (number.fract() * 1e6).round() as u32;
        Ok(Self::infer_from_i64(number as i64, rules)?.with_microsecond(microsecond))
    }

    /// Like [`Self::infer_from_i64`]. A DATETIME gets up to six digits of the fraction.
    pub fn infer_from_decimal(number: Decimal, rules: DateRules<'_>) -> Result<Self> {
        let whole = number.to_i64().in_range().ok_or_else(|| Error::incorrect("time", number))?;
        let fraction = (number - Decimal::from(whole)).value();
        let microsecond = fraction.shift(6).value().to_u64().value() as u32;
        let time = Self::infer_from_i64(whole, rules)?;
        Ok(time.with_microsecond(microsecond).with_fsp(Fsp::new(number.scale().into())))
    }

    /// Returns `YYYYMMDD` for a DATE and `YYYYMMDDhhmmss` otherwise. Drops the fraction.
    pub fn to_i64(self) -> i64 {
        let count = if self.kind == TimeKind::Date { 3 } else { 6 };
        Fields::from(self).whole[..count].iter().fold(0, |high, field| high * 100 + field) as i64
    }

    /// Returns [`Self::to_i64`] with the printed digits of the fraction.
    pub fn to_decimal(self) -> Decimal {
        if self.is_zero() || self.kind == TimeKind::Date {
            return self.to_i64().into();
        }
        self.fsp.join(self.to_i64(), self.parts().microsecond)
    }

    /// Returns the time of day.
    pub fn to_duration(self) -> Duration {
        if self.is_zero() {
            return Duration::default();
        }
        let micros = i64::from(self.second_of_day()) * 1_000_000;
        let fsp = if self.kind == TimeKind::Date { Fsp::MIN } else { self.fsp };
        Duration::from_nanos((micros + i64::from(self.parts().microsecond)) * 1000, fsp)
    }

    /// Sets the fraction of a time that has none.
    fn with_microsecond(self, microsecond: u32) -> Self {
        match self.kind {
            TimeKind::Date => self,
            _ => Self { packed: self.packed | u64::from(microsecond.min(999_999)), ..self },
        }
    }
}
