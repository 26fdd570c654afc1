//! Formats sizes, durations, counts and keys for people.

use std::{fmt::Write as _, time::Duration};

/// Formats a duration with about three significant digits and a unit, e.g. `1.9 ms`.
pub fn duration(duration: Duration) -> String {
    let micros = duration.as_secs_f64() * 1e6;
    let (value, unit) = match micros {
        m if m < 999.5 => (m, "µs"),
        m if m < 999.5e3 => (m / 1e3, "ms"),
        m if m < 120e6 => (m / 1e6, "s"),
        m => (m / 60e6, "min"),
    };
    let digits = match value {
        v if v >= 99.95 || unit == "µs" => 0,
        _ => 1,
    };
    format!("{value:.digits$} {unit}")
}

/// Formats a byte count with a binary unit, e.g. `1.2 GiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 || value >= 99.95 {
        format!("{value:.0} {}", UNITS[unit])
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

/// Formats a duration using its two largest units, e.g. `3h 20m`.
pub fn age(seconds: u64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m {}s", seconds % 60),
        (0, _, _) => format!("{hours}h {}m", minutes % 60),
        _ => format!("{days}d {}h", hours % 24),
    }
}

/// Formats a count with a singular or plural noun, e.g. `1 key` or `2 keys`.
pub fn count(n: usize, noun: &str) -> String {
    format!("{n} {noun}{}", if n == 1 { "" } else { "s" })
}

/// Escapes a key or value as a single line of text. `types::parse::bytes::key` parses the result
/// back.
pub fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    let mut rest = bytes;
    if rest.starts_with(b"0x") {
        out.push_str("\\x30"); // so the key is not parsed back as hexadecimal
        rest = &rest[1..];
    }

    for chunk in rest.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                // Print quotes unescaped. For other characters, `escape_debug` detects the
                // unprintable ones: control characters, bidirectional marks and private-use code
                // points.
                '"' | '\'' => out.push(c),
                c if c.escape_debug().len() == 1 => out.push(c),
                c => {
                    for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                        push_byte(&mut out, byte);
                    }
                }
            }
        }
        for &byte in chunk.invalid() {
            push_byte(&mut out, byte);
        }
    }
    out
}

fn push_byte(out: &mut String, byte: u8) {
    write!(out, "\\x{byte:02x}").expect("writing to a string cannot fail");
}

#[cfg(test)]
mod tests {
    use types::parse;

    use super::*;

    #[test]
    fn escaped_keys_round_trip() {
        let keys: [&[u8]; 12] = [
            b"",
            b"user/1",
            b"a b",
            b"\x00\x01\xff",
            b"0x41",
            b"0x",
            b"\\x41",
            b"tab\tnewline\n",
            "grün/日本".as_bytes(),
            "\u{202e}reversed".as_bytes(),
            b"half \xe6\x97",
            b"\"quoted' \\",
        ];

        for key in keys {
            let text = escape(key);
            assert!(!text.contains(['\n', '\t', '\u{202e}', '\0']), "{text:?}");
            assert_eq!(parse::bytes::key(&text).as_deref(), Ok(key), "{text}");
        }
        assert_eq!(escape("grün".as_bytes()), "grün");
        assert_eq!(escape(b"\x00a"), "\\x00a");
    }

    #[test]
    fn formats_durations() {
        let formatted: Vec<String> =
            [812, 1_900, 99_960, 250_000, 1_200_000, 61_000_000, 7_200_000_000]
                .map(|us| duration(Duration::from_micros(us)))
                .into();
        assert_eq!(
            formatted,
            ["812 µs", "1.9 ms", "100 ms", "250 ms", "1.2 s", "61.0 s", "120 min"]
        );
    }

    #[test]
    fn formats_sizes_in_binary_units() {
        let formatted: Vec<String> =
            [0, 1023, 1024, 1_288_490_189, 80 << 30, u64::MAX].map(bytes).into();
        assert_eq!(formatted, ["0 B", "1023 B", "1.0 KiB", "1.2 GiB", "80.0 GiB", "16384 PiB"]);
    }
}
