//! Prints the results of data commands.
//!
//! A single value is printed verbatim, followed by a newline, so piping `tinykv get` yields the
//! stored bytes. Scans escape keys and values, so that each line holds exactly one pair. JSON
//! output uses separate `_hex` fields for bytes that are not valid UTF-8 (see `output.rs`).

use std::io::{self, Write};

use client::{Pair, Scanner};
use serde_json::{Map, Value, json};
use types::{Code, limits};

use crate::cli::{
    CliError, Format,
    output::{self, Align, escape, json_bytes},
};

/// Prints a scan in blocks, so that memory use and time to first output do not grow with the range.
/// Returns the number of pairs printed.
pub(super) async fn print_scan(
    mut scanner: Scanner,
    keys_only: bool,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    let mut printed = 0;
    loop {
        // A table aligns the rows of one block, so join the small first pages.
        let mut block = Vec::new();
        let mut bytes = 0;
        while block.len() < limits::CLIENT_SCAN_PAGE
            && bytes < limits::CLIENT_BATCH_BYTES_MAX
            && let Some(page) = scanner.next_page().await?
        {
            bytes += page.iter().map(|pair| pair.value.len()).sum::<usize>();
            block.extend(page);
        }
        if block.is_empty() {
            return Ok(printed);
        }

        write_pairs(out, format, &block, keys_only, printed == 0)?;
        out.flush()?;
        printed += block.len();
    }
}

pub(super) fn not_found(key: &[u8]) -> CliError {
    CliError::new(Code::KeyNotFound, format!("key not found: {}", escape(key)))
}

/// Prints the outcome of a compare-and-swap, and turns a mismatch into an error.
pub(super) fn report_swap(
    out: &mut impl Write,
    format: Format,
    key: &[u8],
    swapped: bool,
    previous: Option<&[u8]>,
) -> Result<usize, CliError> {
    if format == Format::Json {
        write_swap(out, swapped, previous)?;
    }
    if swapped { Ok(1) } else { Err(cas_mismatch(key, previous)) }
}

/// Builds the error for a failed compare-and-swap. The message omits the values, because errors are
/// often logged and values may be sensitive.
fn cas_mismatch(key: &[u8], previous: Option<&[u8]>) -> CliError {
    let cause = match previous {
        Some(_) => "The key's current value differs from the expected value.",
        None => "The key does not exist.",
    };
    CliError::new(Code::CasMismatch, format!("compare-and-swap failed for key {}", escape(key)))
        .with_cause(cause)
}

pub(super) fn write_value(
    out: &mut impl Write,
    format: Format,
    key: &[u8],
    value: &[u8],
    bare: bool,
) -> io::Result<()> {
    match format {
        Format::Table | Format::Plain => {
            out.write_all(value)?;
            if bare { Ok(()) } else { out.write_all(b"\n") }
        }
        Format::Json => {
            let mut object = Map::new();
            json_bytes(&mut object, "key", key);
            json_bytes(&mut object, "value", value);
            writeln!(out, "{}", Value::Object(object))
        }
    }
}

pub(super) fn write_ttl(
    out: &mut impl Write,
    format: Format,
    key: &[u8],
    seconds: Option<u64>,
) -> io::Result<()> {
    match (format, seconds) {
        (Format::Json, seconds) => {
            let mut object = Map::new();
            json_bytes(&mut object, "key", key);
            object.insert("ttl_seconds".to_owned(), json!(seconds));
            writeln!(out, "{}", Value::Object(object))
        }
        (Format::Table, Some(seconds)) => writeln!(out, "{seconds} s"),
        (Format::Plain, Some(seconds)) => writeln!(out, "{seconds}"),
        (Format::Table | Format::Plain, None) => writeln!(out, "never expires"),
    }
}

fn write_swap(out: &mut impl Write, swapped: bool, previous: Option<&[u8]>) -> io::Result<()> {
    let mut object = Map::new();
    object.insert("swapped".to_owned(), swapped.into());
    match previous {
        Some(previous) => json_bytes(&mut object, "previous", previous),
        None => {
            object.insert("previous".to_owned(), Value::Null);
        }
    }
    writeln!(out, "{}", Value::Object(object))
}

/// Like [`escape`], but keeps a leading `0x`, which means hexadecimal only in a key argument.
pub(in crate::cli) fn escape_value(value: &[u8]) -> String {
    match value {
        [b'0', b'x', ..] => format!("0{}", escape(&value[1..])),
        _ => escape(value),
    }
}

fn write_pairs(
    out: &mut impl Write,
    format: Format,
    pairs: &[Pair],
    keys_only: bool,
    is_first_page: bool,
) -> io::Result<()> {
    match format {
        Format::Json => {
            for pair in pairs {
                let mut object = Map::new();
                json_bytes(&mut object, "key", &pair.key);
                if !keys_only {
                    json_bytes(&mut object, "value", &pair.value);
                }
                writeln!(out, "{}", Value::Object(object))?;
            }
            Ok(())
        }
        Format::Plain => {
            for pair in pairs {
                if keys_only {
                    writeln!(out, "{}", escape(&pair.key))?
                } else {
                    writeln!(out, "{}\t{}", escape(&pair.key), escape_value(&pair.value))?
                }
            }
            Ok(())
        }
        Format::Table if pairs.is_empty() => Ok(()),
        Format::Table => {
            let heading = |text| if is_first_page { text } else { "" };
            let columns = [(heading("KEY"), Align::Left), (heading("VALUE"), Align::Left)];
            let columns = if keys_only { &columns[..1] } else { &columns[..] };
            let row = |pair: &Pair| {
                if keys_only {
                    vec![escape(&pair.key)]
                } else {
                    vec![escape(&pair.key), escape_value(&pair.value)]
                }
            };
            out.write_all(output::table(columns, pairs.iter().map(row)).as_bytes())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::Style;

    fn text(write: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> String {
        let mut out = Vec::new();
        write(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn pairs() -> Vec<Pair> {
        vec![
            Pair::new("user/1", "{\"name\":\"ada\"}"),
            Pair::new("user/22", "two\nlines"),
            Pair::new(&b"user/\x00\xff"[..], &b"\xff"[..]),
        ]
    }

    #[test]
    fn value_is_printed_verbatim() {
        let mut out = Vec::new();
        write_value(&mut out, Format::Table, b"k", b"a\n\xff", false).unwrap();
        assert_eq!(out, b"a\n\xff\n");
        let json = text(|out| write_value(out, Format::Json, b"k", b"v", false));
        assert_eq!(json, "{\"key\":\"k\",\"value\":\"v\"}\n");
        let json = text(|out| write_value(out, Format::Json, b"\xff", b"\x00\xff", false));
        assert_eq!(json, "{\"key_hex\":\"0xff\",\"value_hex\":\"0x00ff\"}\n");
    }

    #[test]
    fn scan_output_in_each_format() {
        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Table, &pairs(), false, true)), @r#"
        KEY            VALUE
        user/1         {"name":"ada"}
        user/22        two\nlines
        user/\x00\xff  \xff
        "#);
        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Table, &pairs(), true, false)), @r"
        user/1
        user/22
        user/\x00\xff
        ");

        let plain = text(|out| write_pairs(out, Format::Plain, &pairs(), false, true));
        assert_eq!(
            plain,
            "user/1\t{\"name\":\"ada\"}\nuser/22\ttwo\\nlines\nuser/\\x00\\xff\t\\xff\n"
        );

        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Json, &pairs(), false, true)), @r#"
        {"key":"user/1","value":"{\"name\":\"ada\"}"}
        {"key":"user/22","value":"two\nlines"}
        {"key_hex":"0x757365722f00ff","value_hex":"0xff"}
        "#);

        assert_eq!(
            text(|out| write_pairs(out, Format::Table, &[], false, true)),
            "",
            "an empty scan should print no heading"
        );
    }

    #[test]
    fn ttl_and_cas_output_formats() {
        assert_eq!(text(|out| write_ttl(out, Format::Table, b"k", Some(7))), "7 s\n");
        assert_eq!(text(|out| write_ttl(out, Format::Plain, b"k", None)), "never expires\n");
        assert_eq!(
            text(|out| write_ttl(out, Format::Json, b"k", None)),
            "{\"key\":\"k\",\"ttl_seconds\":null}\n"
        );
        assert_eq!(
            text(|out| write_swap(out, false, Some(b"x"))),
            "{\"previous\":\"x\",\"swapped\":false}\n"
        );
        assert_eq!(
            text(|out| write_swap(out, true, None)),
            "{\"previous\":null,\"swapped\":true}\n"
        );
    }

    #[test]
    fn errors_include_key_but_not_value() {
        insta::assert_snapshot!(not_found(b"a\x00").to_text(Style::Plain), @r"
        error[TK4001]: key not found: a\x00
          cause  The key was never written, was deleted, or has expired.
          try    run `tinykv scan` to list keys
        ");
        insta::assert_snapshot!(cas_mismatch(b"k", Some(b"secret")).to_text(Style::Plain), @r"
        error[TK4002]: compare-and-swap failed for key k
          cause  The key's current value differs from the expected value.
          try    read the current value, and retry if the update still applies
        ");
    }
}
