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

use std::io::{self, Write};

use client::ExpiringPair;
use csv::{Terminator, WriterBuilder};

use super::import::EXPIRE_AT_MS;
use crate::cli::output::escape;

pub(super) use header::Header;
pub(super) use rows::{Backslashes, Options, Rows};

const COLUMN_NAMES: [&str; 3] = ["key", "value", EXPIRE_AT_MS];

/// The characters that start a spreadsheet formula. The last four are full-width variants, which
/// some East Asian input methods produce.
const FORMULA_PREFIXES: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// Writes a CSV header row, followed by one row per pair.
pub(super) struct Writer<W: Write>(csv::Writer<W>);

impl<W: Write> Writer<W> {
    pub(super) fn new(out: W) -> io::Result<Writer<W>> {
        let mut writer = WriterBuilder::new().terminator(Terminator::CRLF).from_writer(out);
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
    escape(bytes).split(';').map(escape_formula).collect::<Vec<_>>().join(";")
}

fn escape_formula(text: &str) -> String {
    let (whitespace, rest) = text.split_at(text.len() - text.trim_start().len());
    let Some(first) = rest.chars().next().filter(|first| FORMULA_PREFIXES.contains(first)) else {
        return text.to_owned();
    };

    let is_number = rest.bytes().all(|byte| byte.is_ascii_digit() || b"+-.".contains(&byte))
        && rest.parse::<f64>().is_ok();
    if is_number {
        return text.to_owned();
    }

    let mut buffer = [0; 4];
    let escaped = first.encode_utf8(&mut buffer).bytes().map(|byte| format!("\\x{byte:02x}"));
    whitespace.to_owned() + &escaped.collect::<String>() + &rest[first.len_utf8()..]
}

#[cfg(test)]
mod tests;
