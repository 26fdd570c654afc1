//! Prints the results of data commands.
//!
//! A single value is printed verbatim, followed by a newline, so piping `tinykv get` yields the
//! stored bytes. Scans escape keys and values, so that each line holds exactly one pair. JSON
//! output uses separate `_hex` fields for bytes that are not valid UTF-8 (see `output.rs`).

use std::io::{self, Write};

use client::{Scanner, TimeToLive, VersionedPair};
use serde_json::{Map, Value, json};
use types::{Code, TimeStamp, limits};

use crate::cli::{
    CliError, Format,
    output::{self, Align, escape, json_bytes},
};

/// The fields that are printed beside each key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fields {
    pub(super) value: bool,
    /// The version and the expiry time.
    pub(super) version: bool,
}

/// Prints a scan in blocks, so that memory use and time to first output do not grow with the range.
/// Returns the number of pairs printed.
pub(super) async fn print_scan(
    mut scanner: Scanner,
    fields: Fields,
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
            && let Some(page) = next_page(&mut scanner, fields).await?
        {
            bytes += page.iter().map(|pair| pair.value.len()).sum::<usize>();
            block.extend(page);
        }
        if block.is_empty() {
            return Ok(printed);
        }

        write_pairs(out, format, &block, fields, printed == 0)?;
        out.flush()?;
        printed += block.len();
    }
}

/// Reads versions only if they are printed, because a transaction's commit validates them.
async fn next_page(
    scanner: &mut Scanner,
    fields: Fields,
) -> client::Result<Option<Vec<VersionedPair>>> {
    if fields.version {
        return scanner.next_versioned_page().await;
    }
    Ok(scanner.next_page().await?.map(|page| page.into_iter().map(Into::into).collect()))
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
    commit_ts: Option<TimeStamp>,
) -> Result<(), CliError> {
    if format == Format::Json {
        let mut object = Map::new();
        object.insert("swapped".to_owned(), swapped.into());
        match previous {
            Some(previous) => json_bytes(&mut object, "previous", previous),
            None => drop(object.insert("previous".to_owned(), Value::Null)),
        }
        write_json(out, object, commit_ts)?;
    }

    // The error omits the values, because errors are often logged and values may be sensitive.
    match previous {
        _ if swapped => Ok(()),
        Some(_) => Err(mismatch(key, "The key's current value differs from the expected value.")),
        None => Err(mismatch(key, "The key does not exist.")),
    }
}

/// Like [`report_swap`], for a comparison of the version.
pub(super) fn report_version_swap(
    out: &mut impl Write,
    format: Format,
    key: &[u8],
    swapped: bool,
    commit_ts: Option<TimeStamp>,
) -> Result<(), CliError> {
    if format == Format::Json {
        write_json(out, Map::from_iter([("swapped".to_owned(), swapped.into())]), commit_ts)?;
    }
    let cause = "The key has another version, or does not exist.";
    if swapped { Ok(()) } else { Err(mismatch(key, cause)) }
}

fn mismatch(key: &[u8], cause: &str) -> CliError {
    CliError::new(Code::CasMismatch, format!("compare-and-swap failed for key {}", escape(key)))
        .with_cause(cause)
}

/// Prints a commit timestamp. Only JSON output has one.
pub(in crate::cli) fn write_commit(
    out: &mut impl Write,
    format: Format,
    commit_ts: TimeStamp,
) -> io::Result<()> {
    if format == Format::Json { write_json(out, Map::new(), Some(commit_ts)) } else { Ok(()) }
}

/// Prints `object` with `version`, if any. It is a string, because it exceeds the exact range of
/// the numbers in many JSON parsers.
fn write_json(
    out: &mut impl Write,
    mut object: Map<String, Value>,
    version: Option<TimeStamp>,
) -> io::Result<()> {
    object.extend(version.map(|version| ("version".to_owned(), version.to_string().into())));
    writeln!(out, "{}", Value::Object(object))
}

/// Prints the result of `get` or `add`. JSON output always has the version, if the key has one.
pub(super) fn write_value(
    out: &mut impl Write,
    format: Format,
    pair: VersionedPair,
    bare: bool,
    versions: bool,
) -> io::Result<()> {
    if versions || format == Format::Json {
        return write_pairs(out, format, &[pair], Fields { value: true, version: true }, true);
    }
    out.write_all(&pair.value)?;
    if bare { Ok(()) } else { out.write_all(b"\n") }
}

pub(super) fn write_count(out: &mut impl Write, format: Format, count: u64) -> io::Result<()> {
    match format {
        Format::Json => writeln!(out, "{}", json!({ "count": count })),
        Format::Table | Format::Plain => writeln!(out, "{count}"),
    }
}

pub(super) fn report_ttl(
    out: &mut impl Write,
    format: Format,
    key: &[u8],
    ttl: TimeToLive,
) -> Result<(), CliError> {
    let seconds = match ttl {
        TimeToLive::NotFound => return Err(not_found(key)),
        TimeToLive::Forever => None,
        TimeToLive::Seconds(seconds) => Some(seconds),
    };
    Ok(match (format, seconds) {
        (Format::Json, seconds) => {
            let mut object = Map::new();
            json_bytes(&mut object, "key", key);
            object.insert("ttl_seconds".to_owned(), json!(seconds));
            write_json(out, object, None)
        }
        (Format::Table, Some(seconds)) => writeln!(out, "{seconds} s"),
        (Format::Plain, Some(seconds)) => writeln!(out, "{seconds}"),
        (Format::Table | Format::Plain, None) => writeln!(out, "never expires"),
    }?)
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
    pairs: &[VersionedPair],
    fields: Fields,
    is_first_page: bool,
) -> io::Result<()> {
    match format {
        Format::Json => {
            for pair in pairs {
                let mut object = Map::new();
                json_bytes(&mut object, "key", &pair.key);
                if fields.value {
                    json_bytes(&mut object, "value", &pair.value);
                }
                object.extend(pair.deadline.map(|it| ("expire_at_ms".into(), it.unix_ms().into())));
                write_json(out, object, version_of(pair))?;
            }
            Ok(())
        }
        Format::Plain => {
            for pair in pairs {
                writeln!(out, "{}", row(pair, fields, format).join("\t"))?;
            }
            Ok(())
        }
        Format::Table if pairs.is_empty() => Ok(()),
        Format::Table => {
            let mut headings = vec!["KEY"];
            if fields.version {
                headings.extend(["VERSION", "EXPIRES"]);
            }
            headings.extend(fields.value.then_some("VALUE"));

            let column = |heading| (if is_first_page { heading } else { "" }, Align::Left);
            let columns: Vec<_> = headings.into_iter().map(column).collect();
            let rows = pairs.iter().map(|pair| row(pair, fields, format));
            out.write_all(output::table(&columns, rows).as_bytes())
        }
    }
}

fn row(pair: &VersionedPair, fields: Fields, format: Format) -> Vec<String> {
    let mut cells = vec![escape(&pair.key)];
    if fields.version {
        cells.push(version_of(pair).map_or("-".to_owned(), |version| version.to_string()));
        cells.push(match pair.deadline {
            None => "never".to_owned(),
            Some(deadline) if format == Format::Plain => deadline.unix_ms().to_string(),
            Some(deadline) => deadline.to_string(),
        });
    }
    cells.extend(fields.value.then(|| escape_value(&pair.value)));
    cells
}

/// Returns `None` for a raw key or an uncommitted write.
fn version_of(pair: &VersionedPair) -> Option<TimeStamp> {
    (pair.version != TimeStamp::ZERO).then_some(pair.version)
}

#[cfg(test)]
mod tests {
    use client::Pair;
    use types::Deadline;

    use super::*;
    use crate::cli::output::Style;

    const VALUES: Fields = Fields { value: true, version: false };

    fn text<E: std::fmt::Debug>(write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>) -> String {
        let mut out = Vec::new();
        write(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn pair(key: &'static [u8], value: &'static [u8]) -> VersionedPair {
        Pair::new(key, value).into()
    }

    fn pairs() -> Vec<VersionedPair> {
        vec![
            pair(b"user/1", b"{\"name\":\"ada\"}"),
            pair(b"user/22", b"two\nlines"),
            pair(b"user/\x00\xff", b"\xff"),
        ]
    }

    #[test]
    fn value_is_printed_verbatim() {
        let mut out = Vec::new();
        write_value(&mut out, Format::Table, pair(b"k", b"a\n\xff"), false, false).unwrap();
        assert_eq!(out, b"a\n\xff\n");

        let json = |pair| text(|out| write_value(out, Format::Json, pair, false, false));
        assert_eq!(json(pair(b"k", b"v")), "{\"key\":\"k\",\"value\":\"v\"}\n");
        assert_eq!(
            json(pair(b"\xff", b"\x00\xff")),
            "{\"key_hex\":\"0xff\",\"value_hex\":\"0x00ff\"}\n"
        );
    }

    #[test]
    fn scan_output_in_each_format() {
        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Table, &pairs(), VALUES, true)), @r#"
        KEY            VALUE
        user/1         {"name":"ada"}
        user/22        two\nlines
        user/\x00\xff  \xff
        "#);
        let keys = Fields { value: false, version: false };
        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Table, &pairs(), keys, false)), @r"
        user/1
        user/22
        user/\x00\xff
        ");

        let plain = text(|out| write_pairs(out, Format::Plain, &pairs(), VALUES, true));
        assert_eq!(
            plain,
            "user/1\t{\"name\":\"ada\"}\nuser/22\ttwo\\nlines\nuser/\\x00\\xff\t\\xff\n"
        );

        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Json, &pairs(), VALUES, true)), @r#"
        {"key":"user/1","value":"{\"name\":\"ada\"}"}
        {"key":"user/22","value":"two\nlines"}
        {"key_hex":"0x757365722f00ff","value_hex":"0xff"}
        "#);

        assert_eq!(
            text(|out| write_pairs(out, Format::Table, &[], VALUES, true)),
            "",
            "an empty scan should print no heading"
        );
    }

    #[test]
    fn versions_in_each_format() {
        let deadline = Deadline::at_unix_ms(60_000).ok();
        let expiring = VersionedPair { version: TimeStamp(7), deadline, ..pair(b"a", b"1") };
        let pairs = [expiring, pair(b"b", b"2")];
        let fields = Fields { value: true, version: true };
        let show = |format| text(|out| write_pairs(out, format, &pairs, fields, true));

        insta::assert_snapshot!(show(Format::Table), @r"
        KEY  VERSION  EXPIRES               VALUE
        a    7        1970-01-01T00:01:00Z  1
        b    -        never                 2
        ");
        assert_eq!(show(Format::Plain), "a\t7\t60000\t1\nb\t-\tnever\t2\n");
        insta::assert_snapshot!(show(Format::Json), @r#"
        {"expire_at_ms":60000,"key":"a","value":"1","version":"7"}
        {"key":"b","value":"2"}
        "#);
    }

    #[test]
    fn ttl_and_cas_output_formats() {
        let ttl = |format, ttl| text(|out| report_ttl(out, format, b"k", ttl));
        assert_eq!(ttl(Format::Table, TimeToLive::Seconds(7)), "7 s\n");
        assert_eq!(ttl(Format::Plain, TimeToLive::Forever), "never expires\n");
        assert_eq!(
            ttl(Format::Json, TimeToLive::Forever),
            "{\"key\":\"k\",\"ttl_seconds\":null}\n"
        );
        assert_eq!(
            text(|out| report_swap(out, Format::Json, b"k", true, None, Some(TimeStamp(7)))),
            "{\"previous\":null,\"swapped\":true,\"version\":\"7\"}\n"
        );
    }

    #[test]
    fn errors_include_key_but_not_value() {
        insta::assert_snapshot!(not_found(b"a\x00").to_text(Style::Plain), @r"
        error[TK4001]: key not found: a\x00
          cause  The key was never written, was deleted, or has expired.
          try    run `tinykv scan` to list keys
        ");
        let failed =
            report_swap(&mut io::sink(), Format::Table, b"k", false, Some(b"secret"), None);
        insta::assert_snapshot!(failed.unwrap_err().to_text(Style::Plain), @r"
        error[TK4002]: compare-and-swap failed for key k
          cause  The key's current value differs from the expected value.
          try    read the current value, and retry if the update still applies
        ");
    }
}
