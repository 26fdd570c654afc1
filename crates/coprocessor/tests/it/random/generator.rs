//! A seeded generator of random test data.

use fastrand::Rng;
use sql_oracle::value::{BIT, Kind, Value, YEAR};

pub(crate) struct Generator {
    pub(super) rng: Rng,
    /// Whether to generate occasional extreme values, which often cause overflows.
    pub(super) use_extremes: bool,
}

/// Sample strings, including near-duplicates, valid numbers and malformed numbers.
const TEXTS: [&str; 24] = [
    "",
    "a",
    "b",
    "ab",
    "a\0",
    "A",
    "é",
    "aaaaaaaa",
    "aaaaaaab",
    "aaaaaaaaa",
    "0",
    "1",
    "-3",
    "12",
    " 7 ",
    "1e2",
    "2.5",
    "12ab",
    "1e",
    ".",
    "inf",
    "nan",
    "0x10",
    "1e999",
];

impl Generator {
    pub(super) fn new(seed: u64) -> Generator {
        let mut rng = Rng::with_seed(seed);
        let use_extremes = rng.u8(..) < 70;
        Generator { rng, use_extremes }
    }

    /// Creates a generator that produces no extreme values.
    pub(crate) fn without_extremes(seed: u64) -> Generator {
        Generator { rng: Rng::with_seed(seed), use_extremes: false }
    }

    /// Returns true with the given probability in percent.
    pub(super) fn percent(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }

    pub(super) fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[self.rng.usize(..choices.len())]
    }

    /// Generates a valid value for a column of this type.
    pub(super) fn value(&mut self, tp: i32, kind: Kind) -> Value {
        match kind {
            Kind::Int | Kind::Uint => Value::Int(self.int(tp, kind == Kind::Uint)),
            Kind::Real if tp == 4 => match self.real() {
                real if real.abs() < 1e30 => Value::Real(f64::from(real as f32)),
                _ => Value::Real(f32::MAX.into()),
            },
            Kind::Real => Value::Real(self.real()),
            Kind::Text if self.percent(3) => Value::Text(vec![255; self.rng.usize(..400)]),
            Kind::Text => {
                // The strings after the first 17 are malformed or out-of-range numbers. Converting
                // them can raise warnings, so use them only when extreme values are enabled.
                let strings = if self.use_extremes { &TEXTS[..] } else { &TEXTS[..17] };
                let text = *self.pick(strings);
                Value::text(text)
            }
        }
    }

    fn int(&mut self, tp: i32, is_unsigned: bool) -> i128 {
        let bits = match tp {
            1 => 8,
            2 => 16,
            9 => 24,
            3 => 32,
            YEAR => return self.rng.i32(2000..2010).into(),
            _ => 64,
        };
        let (min, max) = if is_unsigned || tp == BIT {
            (0, (1 << bits) - 1)
        } else {
            (-1 << (bits - 1), (1 << (bits - 1)) - 1)
        };

        let int = match self.rng.u8(..100) {
            0..60 => self.rng.i32(-3..7).into(),
            60..90 => self.rng.i32(-1000..1000).into(),
            _ if !self.use_extremes => self.rng.i32(..).into(),
            _ => *self.pick(&[min, min + 1, max - 1, max, 1 << 53 | 1, 1 << 31]),
        };
        if (min..=max).contains(&int) { int } else { int.rem_euclid(100) }
    }

    fn real(&mut self) -> f64 {
        match self.rng.u8(..100) {
            0..80 => f64::from(self.rng.i32(-20..20)) / 4.0,
            80..90 => f64::from(self.rng.i32(..)) / 8.0,
            _ if !self.use_extremes => 0.5,
            _ => *self.pick(&[f64::MAX, f64::MIN, 1e200, -1e-200, 5e-324, 0.1, -0.3]),
        }
    }
}
