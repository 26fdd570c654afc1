//! Parses durations such as `90s`, `500ms`, `1.5h`, `1h30m` and `1d`.

use std::time::Duration;

/// Parses a duration given as numbers with units. Only zero may omit its unit, because `7` can mean
/// seven seconds as well as seven days.
///
/// # Errors
/// Returns a message that shows the expected syntax.
pub fn duration(text: &str) -> Result<Duration, String> {
    let trimmed = text.trim();
    if trimmed.contains('M') {
        // humantime parses `M` as months, but the user may have meant minutes.
        return Err(format!("\"{text}\" could mean minutes or months: write 30m or 30months"));
    }
    match trimmed.parse::<f64>() {
        Ok(0.0) => return Ok(Duration::ZERO),
        Ok(number) if number.is_finite() && number > 0.0 => {
            return Err(format!(
                "{trimmed} needs a unit, as in {trimmed}s, {trimmed}h or {trimmed}d"
            ));
        }
        _ => {}
    }
    humantime::parse_duration(trimmed).map_err(|_| {
        format!("\"{text}\" is not a duration: write a number and a unit, such as 90s or 1h30m")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_simple_and_compound_units() {
        for (text, millis) in [
            ("0", 0),
            ("0.0", 0),
            ("0s", 0),
            ("90s", 90_000),
            ("1.5s", 1_500),
            ("250ms", 250),
            ("2m", 120_000),
            ("1.5h", 5_400_000),
            ("1h30m", 5_400_000),
            (" 1h 30min ", 5_400_000),
            ("1d", 86_400_000),
            ("1d2h3m4s5ms", 93_784_005),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn number_needs_a_unit() {
        for text in ["7", " 90 ", "1.5"] {
            assert!(duration(text).unwrap_err().contains("needs a unit"), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_durations() {
        for text in [
            "",
            " ",
            ".",
            "s",
            "-1s",
            "10x",
            "1h30",
            "1e3s",
            "inf",
            "99999999999999999999999h",
            "30M",
        ] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
