//! The CSV format for export and import, with one key-value pair per row.
//!
//! Unprintable bytes are escaped as `\xNN`, as in all other command-line output. CSV itself has no
//! escapes, so an import decodes them only under the columns that an export has.
//!
//! Exports also guard against formula injection. A spreadsheet evaluates a cell as a formula if the
//! cell starts with `=`, `+`, `-` or `@`. The export therefore writes such a leading character as
//! `\xNN`, unless the cell is a plain number. An import decodes the escape and restores the
//! original bytes.
//!
//! In locales that use a decimal comma, spreadsheets split CSV rows at semicolons. The export
//! therefore also escapes a formula character that follows a semicolon.

mod header;
mod rows;

use std::{
    borrow::Cow,
    io::{self, Cursor, Read, Write},
};

use client::ExpiringPair;
use csv::{Terminator, WriterBuilder};

use self::{header::Header, rows::Rows};
use super::import::{BadRecord, EXPIRE_AT_MS, Records, Warnings};
use crate::cli::output::escape;

pub(super) use rows::{Backslashes, Options};

/// The number of leading bytes in which the header row must be.
const HEAD_BYTES: u64 = 64 << 10;

/// The writer searches the rest of a quoted cell each time that it has filled its buffer.
const BUFFER_BYTES: usize = 1 << 20;

const COLUMN_NAMES: [&str; 3] = ["key", "value", EXPIRE_AT_MS];

/// The characters that start a spreadsheet formula. The last four are full-width variants, which
/// some East Asian input methods produce.
const FORMULA_PREFIXES: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// Finds the header row of `input`, and returns a reader for the rows below it.
pub(super) fn open<'a>(
    mut input: impl Read + 'a,
    options: Options,
    warnings: &mut Warnings,
) -> Result<Box<dyn Records + 'a>, BadRecord> {
    let mut head = Vec::new();
    let read = input.by_ref().take(HEAD_BYTES).read_to_end(&mut head);
    read.map_err(|error| BadRecord::new(1, error))?;
    if head.trim_ascii().is_empty() && (head.len() as u64) < HEAD_BYTES {
        return Ok(Box::new(BlankFile));
    }

    let header = Header::find(&head, warnings)?;
    let rest = Cursor::new(head.split_off(header.end)).chain(input);
    Ok(Box::new(Rows::new(header, rest, options)))
}

/// A file that has neither a header nor rows.
struct BlankFile;

impl Records for BlankFile {
    fn next(&mut self, _: &mut Warnings) -> Result<Option<(u64, ExpiringPair)>, BadRecord> {
        Ok(None)
    }
}

/// Writes a CSV header row, followed by one row per pair.
pub(super) struct Writer<W: Write>(csv::Writer<W>);

impl<W: Write> Writer<W> {
    pub(super) fn new(out: W) -> io::Result<Writer<W>> {
        let mut writer = WriterBuilder::new()
            .terminator(Terminator::CRLF)
            .buffer_capacity(BUFFER_BYTES)
            .from_writer(out);
        writer.write_record(COLUMN_NAMES)?;
        Ok(Writer(writer))
    }

    pub(super) fn write(&mut self, pair: &ExpiringPair) -> io::Result<()> {
        let expiry = pair.expire_at_ms.map(|at| at.to_string()).unwrap_or_default();
        Ok(self.0.write_record([&cell(&pair.key), &cell(&pair.value), &expiry])?)
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Formats `bytes` as a CSV cell, escaped so that a spreadsheet does not evaluate it as a formula.
fn cell(bytes: &[u8]) -> String {
    let text = escape(bytes);
    if text.split(';').all(|part| matches!(escape_formula(part), Cow::Borrowed(_))) {
        return text;
    }
    text.split(';').map(escape_formula).collect::<Vec<_>>().join(";")
}

fn escape_formula(text: &str) -> Cow<'_, str> {
    let (whitespace, rest) = text.split_at(text.len() - text.trim_start().len());
    let Some(first) = rest.chars().next().filter(|first| FORMULA_PREFIXES.contains(first)) else {
        return text.into();
    };

    let is_number = rest.bytes().all(|byte| byte.is_ascii_digit() || b"+-.".contains(&byte))
        && rest.parse::<f64>().is_ok();
    if is_number {
        return text.into();
    }

    let mut buffer = [0; 4];
    let escaped = first.encode_utf8(&mut buffer).bytes().map(|byte| format!("\\x{byte:02x}"));
    (whitespace.to_owned() + &escaped.collect::<String>() + &rest[first.len_utf8()..]).into()
}

#[cfg(test)]
mod tests;
