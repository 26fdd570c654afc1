//! Parses and formats byte sizes such as `256MiB`, `1GiB` and `96MB`.
//!
//! All units are powers of 1024, so `MB` means MiB. This matches TiKV, so that a TiKV configuration
//! file has the same meaning in tinykv.

use std::{fmt, str::FromStr};

/// A size in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(pub u64);

/// The bit shift and the accepted lowercase spellings of each unit, from largest to smallest.
const UNITS: [(u32, &[&str]); 6] = [
    (50, &["pib", "pb", "p", "pi"]),
    (40, &["tib", "tb", "t", "ti"]),
    (30, &["gib", "gb", "g", "gi"]),
    (20, &["mib", "mb", "m", "mi"]),
    (10, &["kib", "kb", "k", "ki"]),
    (0, &["b", ""]),
];

impl ByteSize {
    /// Returns a size of `n` KiB.
    pub const fn kib(n: u64) -> ByteSize {
        ByteSize(n << 10)
    }

    /// Returns a size of `n` MiB.
    pub const fn mib(n: u64) -> ByteSize {
        ByteSize(n << 20)
    }

    /// Returns a size of `n` GiB.
    pub const fn gib(n: u64) -> ByteSize {
        ByteSize(n << 30)
    }

    /// Returns the number of bytes.
    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// Returns `numerator / denominator` of this size, rounded down.
    pub const fn share(self, numerator: u64, denominator: u64) -> ByteSize {
        // Scale the quotient and the remainder separately. This is exact and avoids overflowing on
        // `self.0 * numerator`.
        ByteSize(self.0 / denominator * numerator + self.0 % denominator * numerator / denominator)
    }
}

/// Uses the largest unit that divides the size exactly, so that the output parses back to the same
/// value.
impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DISPLAY_UNITS: [(u32, &str); 5] =
            [(50, "PiB"), (40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
        for (shift, unit) in DISPLAY_UNITS {
            if self.0 != 0 && self.0.is_multiple_of(1 << shift) {
                return write!(f, "{}{unit}", self.0 >> shift);
            }
        }
        write!(f, "{}B", self.0)
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteSize, String> {
        let invalid =
            || format!("\"{text}\" is not a size: write a number and a unit, such as 256MiB");
        let trimmed = text.trim();
        let digits =
            trimmed.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(trimmed.len());
        let (number, unit) = trimmed.split_at(digits);
        let unit = unit.trim().to_ascii_lowercase();
        let (shift, _) =
            UNITS.iter().find(|(_, names)| names.contains(&unit.as_str())).ok_or_else(invalid)?;

        let too_large = || format!("\"{text}\" is too large for a 64-bit size");
        let Some((whole, fraction)) = number.split_once('.') else {
            let n: u64 = number.parse().map_err(|_| invalid())?;
            return n.checked_mul(1 << shift).map(ByteSize).ok_or_else(too_large);
        };
        // Parse fractions such as "1.5GiB" with integer arithmetic, allowing up to six decimals.
        if whole.is_empty() || fraction.is_empty() || fraction.len() > 6 {
            return Err(invalid());
        }
        let n: u128 = format!("{whole}{fraction}").parse().map_err(|_| invalid())?;
        let scale = 10u128.pow(u32::try_from(fraction.len()).map_err(|_| invalid())?);
        let bytes = n.checked_mul(1 << shift).ok_or_else(too_large)? / scale;
        u64::try_from(bytes).map(ByteSize).map_err(|_| too_large())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unit_is_a_power_of_1024() {
        for (text, bytes) in [
            ("0", 0),
            ("512", 512),
            ("512B", 512),
            ("1KB", 1 << 10),
            ("1 KiB", 1 << 10),
            ("96MB", 96 << 20),
            ("96mib", 96 << 20),
            ("2g", 2 << 30),
            ("1.5GiB", 3 << 29),
            ("0.5k", 512),
            ("1TB", 1 << 40),
            (" 3 PiB ", 3 << 50),
            ("512Mi", 512 << 20),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_sizes() {
        for text in [
            "",
            "MiB",
            "12XB",
            "-1",
            "1.2.3MB",
            ".5k",
            "1.",
            "1e3",
            "17179869184GiB",
            "18446744073709551616",
        ] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn formatted_sizes_round_trip() {
        for bytes in
            [0, 1, 1023, 1024, 1025, 256 << 20, (256 << 20) + 1, 1 << 30, 3 << 29, u64::MAX]
        {
            let size = ByteSize(bytes);
            assert_eq!(size.to_string().parse(), Ok(size));
        }
        assert_eq!(ByteSize::mib(256).to_string(), "256MiB");
        assert_eq!(ByteSize::mib(1536).to_string(), "1536MiB");
        assert_eq!(ByteSize::gib(2).to_string(), "2GiB");
    }

    #[test]
    fn shares_never_overflow() {
        assert_eq!(ByteSize(u64::MAX).share(3, 8), ByteSize(u64::MAX / 8 * 3 + 7 * 3 / 8));
        assert_eq!(ByteSize::mib(256).share(3, 8), ByteSize::mib(96));
    }
}
