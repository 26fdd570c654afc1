//! Formats sizes, durations, counts and keys for people.

mod printable;

use std::{sync::LazyLock, time::Duration};

use self::printable::Cluster;

/// The number of bytes that [`escape`] checks at once, with vector instructions.
const BLOCK_BYTES: usize = 16;

/// The text of each byte that is not part of a printable non-ASCII character, and its length. A fixed
/// size lets [`escape`] copy the text without a branch, which binary data would often mispredict.
static BYTE_TEXTS: LazyLock<[([u8; 4], usize); 256]> = LazyLock::new(|| {
    std::array::from_fn(|byte| {
        let mut text = [0; 4];
        let mut len = 0;
        // Quotes lose their backslash.
        let is_quote = matches!(byte as u8, b'"' | b'\'');
        for part in (byte as u8).escape_ascii().skip(usize::from(is_quote)) {
            text[len] = part;
            len += 1;
        }
        (text, len)
    })
});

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

/// Formats the size that a region has reported, in which 0 means unknown and 1 means empty.
pub fn region_size(size: u64) -> Option<String> {
    match size {
        0 => None,
        1 => Some("empty".to_owned()),
        _ => Some(bytes(size)),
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
/// back. Text in any script stays as it is, except for characters that could mislead.
pub fn escape(bytes: &[u8]) -> String {
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    if bytes.starts_with(b"0x") {
        out.extend_from_slice(b"\\x30"); // so the key is not parsed back as hexadecimal
        at = 1;
    }

    let texts = &*BYTE_TEXTS;
    let mut cluster = Cluster::default();
    while at < bytes.len() {
        let (blocks, _) = bytes[at..].as_chunks();
        let plain = BLOCK_BYTES * blocks.iter().take_while(|block| is_plain_ascii(block)).count();
        out.extend_from_slice(&bytes[at..at + plain]);
        at += plain;

        let end = bytes.len().min(at + BLOCK_BYTES);
        while at < end {
            if let Some(len) = cluster.show(bytes, at) {
                out.extend_from_slice(&bytes[at..at + len]);
                at += len;
            } else {
                let (text, len) = texts[usize::from(bytes[at])];
                out.extend_from_slice(&text);
                out.truncate(out.len() - (text.len() - len));
                at += 1;
            }
        }
    }
    String::from_utf8(out).expect("only whole characters should be copied")
}

fn is_plain_ascii(block: &[u8; BLOCK_BYTES]) -> bool {
    // An early exit would prevent vectorization.
    block.iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~') & (*byte != b'\\'))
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
    fn text_in_any_script_stays_as_typed() {
        let texts = [
            "हिन्दी/कुंजी",
            "ผู้ใช้/1",
            "தமிழ்",
            "বাংলা",
            "བསྒྲུབས",
            "မြို့",
            "שָׁלוֹם",
            "مُحَمَّد",
            "می\u{200c}خواهم",
            "ශ්\u{200d}රී",
            "Vie\u{323}\u{302}t",
            "か\u{3099}",
            "❤\u{fe0f}\u{200d}🔥",
            "👩🏽\u{200d}💻",
        ];
        for text in texts {
            // A mark may be in another block than its base.
            for offset in 0..=2 * BLOCK_BYTES {
                let text = "a".repeat(offset) + text;
                assert_eq!(escape(text.as_bytes()), text);
            }
        }
    }

    #[test]
    fn marks_that_could_hide_or_mislead_are_escaped() {
        let cases = [
            ("\u{301}a", r"\xcc\x81a"),
            ("a=\u{338}", r"a=\xcc\xb8"),
            ("\n\u{301}", r"\n\xcc\x81"),
            ("é\u{202e}\u{301}", r"é\xe2\x80\xae\xcc\x81"),
            ("a\u{200d}b", r"a\xe2\x80\x8db"),
            ("é\u{200c}é", r"é\xe2\x80\x8cé"),
            ("ب\u{200c}", r"ب\xe2\x80\x8c"),
            ("😀\u{200d}", r"😀\xe2\x80\x8d"),
            ("1\u{fe0f}", r"1\xef\xb8\x8f"),
            ("a\u{34f}", r"a\xcd\x8f"),
            ("日\u{e0100}", r"日\xf3\xa0\x84\x80"),
        ];
        for (text, expected) in cases {
            assert_eq!(escape(text.as_bytes()), expected);
            assert_eq!(parse::bytes::key(expected).as_deref(), Ok(text.as_bytes()));
        }

        let tower = |marks| "a".to_owned() + &"\u{301}".repeat(marks);
        assert_eq!(escape(tower(8).as_bytes()), tower(6) + r"\xcc\x81\xcc\x81");
    }

    #[test]
    fn each_character_has_the_same_escape_at_any_offset() {
        let wide = (0x300..=0x10_ffff).step_by(251).chain([0x202e, 0xe000, 0xfeff, 0x1_f600]);
        for c in (0..0x300).chain(wide).filter_map(char::from_u32) {
            let expected = match c {
                '\\' | '\n' | '\r' | '\t' => c.escape_debug().to_string(),
                _ if matches!(c, '"' | '\'') || c.escape_debug().len() == 1 => c.to_string(),
                _ => c.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect(),
            };
            for offset in [0, 1, 15, 16, 17, 40] {
                let plain = "/".repeat(offset);
                let text = format!("{plain}{c}{plain}{c}");
                let escaped = format!("{plain}{expected}{plain}{expected}");
                assert_eq!(escape(text.as_bytes()), escaped);
                assert_eq!(escape(&[text.as_bytes(), b"\xff"].concat()), escaped + "\\xff");
            }
        }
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
