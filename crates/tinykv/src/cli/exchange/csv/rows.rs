//! Parses the data rows of a CSV file into key-value pairs.

use std::{
    collections::VecDeque,
    io::{self, Read},
};

use client::ExpiringPair;
use csv::{ErrorKind, Reader, ReaderBuilder, StringRecord};
use types::{Bytes, parse};

use super::header::{Header, column_name};
use crate::cli::exchange::import::{
    BadRecord, NOT_UTF8, RECORD_BYTES_MAX, Records, Warnings, excerpt, names_expiry, parse_expiry,
    unknown_expiry,
};

/// Options for parsing CSV cells.
#[derive(Clone, Copy, Debug, Default)]
pub(in super::super) struct Options {
    /// The meaning of backslashes, if the user has stated it.
    pub(in super::super) backslashes: Option<Backslashes>,
    /// Whether the cluster accepts the empty key.
    pub(in super::super) allows_empty_key: bool,
}

/// The meaning of a backslash in a cell.
#[derive(Clone, Copy, Debug)]
pub(in super::super) enum Backslashes {
    Literal,
    Escapes,
}

/// A streaming reader for the pairs in a CSV file.
pub(super) struct Rows<R> {
    reader: Reader<Scanner<R>>,
    header: Header,
    options: Options,
    row: StringRecord,
}

impl<R: Read> Rows<R> {
    /// Creates a reader for the data rows. `input` is the part of the file that follows the
    /// header's last cell, so it begins with the line break that ends the header row.
    pub(super) fn new(header: Header, input: R, options: Options) -> Rows<R> {
        let mut builder = ReaderBuilder::new();
        // Allow rows of different lengths, because spreadsheets omit empty cells at the end of a
        // row.
        builder.delimiter(header.delimiter).has_headers(false).flexible(true);
        let reader = builder.from_reader(Scanner::new(input, &header));
        Rows { reader, header, options, row: StringRecord::new() }
    }

    /// Parses the current row into a pair. Returns `None` if the row should be skipped.
    fn pair(&self, line: u64, warnings: &mut Warnings) -> Result<Option<ExpiringPair>, String> {
        let Rows { header, row, .. } = self;
        if self.is_blank(line) {
            return Ok(None);
        }

        if row.iter().map(column_name).eq(header.names.iter().map(String::as_str)) {
            warnings.add(line, "skipped a repeated header row");
            return Ok(None);
        }

        self.check_extra_cells(line, warnings)?;
        let key = self.decode_cell(header.key)?;
        let value = self.decode_cell(header.value)?;
        if key.is_empty() && !self.may_have_empty_key(line) {
            return Err("key must not be empty".to_owned());
        }
        let expire_at_ms = self.expiry()?;
        Ok(Some(ExpiringPair { key, value, expire_at_ms }))
    }

    /// Returns the expiry time of the current row. A column such as `expires` states no unit, so a
    /// value in it is an error.
    fn expiry(&self) -> Result<Option<u64>, String> {
        let Rows { header, row, .. } = self;
        if let Some(column) = header.expiry {
            return parse_expiry(row.get(column).unwrap_or_default());
        }

        let mut cells = header.names.iter().zip(row);
        match cells.find(|(name, cell)| names_expiry(name) && !cell.trim().is_empty()) {
            None => Ok(None),
            Some((name, _)) => Err(unknown_expiry(name)),
        }
    }

    /// Warns about the cells that the import ignores, and rejects a cell that may be the rest of an
    /// unquoted value.
    fn check_extra_cells(&self, line: u64, warnings: &mut Warnings) -> Result<(), String> {
        let Rows { header, row, .. } = self;
        for (column, cell) in row.iter().enumerate() {
            if cell.trim().is_empty()
                || [Some(header.key), Some(header.value), header.expiry].contains(&Some(column))
            {
                continue;
            }

            let name = match header.names.get(column) {
                Some(name) if header.expiry.is_none() && names_expiry(name) => continue,
                Some(name) if !name.is_empty() => excerpt(name),
                Some(_) if column != header.value + 1 => (column + 1).to_string(),
                _ => {
                    return Err(format!(
                        "cell {} has no name in the header; put quotes around a cell that \
                         contains {:?}",
                        column + 1,
                        char::from(header.delimiter)
                    ));
                }
            };
            warnings.add(line, &format!("ignored column {name}"));
        }
        Ok(())
    }

    /// Returns the bytes of the current row's cell in `column`, without padding or escapes.
    fn decode_cell(&self, column: usize) -> Result<Bytes, String> {
        let Rows { header, options, row, .. } = self;
        let Some(mut cell) = row.get(column) else {
            let name = &header.names[column];
            return Err(format!("the row has no {name} cell: {}", excerpt(&row[0])));
        };

        if header.is_padded && column != 0 {
            cell = cell.trim_start_matches(' ');
            if cell.starts_with('"') {
                let reason =
                    "a space precedes an opening quote; remove the spaces after the delimiters";
                return Err(reason.to_owned());
            }
        }
        let backslashes = match options.backslashes {
            _ if !cell.contains('\\') => Backslashes::Literal,
            Some(stated) => stated,
            None => self.meaning_of_backslashes(cell)?,
        };
        match backslashes {
            Backslashes::Literal => Ok(Bytes::copy_from_slice(cell.as_bytes())),
            Backslashes::Escapes => Ok(parse::bytes::unescape(cell)?.into()),
        }
    }

    /// Derives the meaning of backslashes from the header. Fails if `cell` contradicts the header.
    fn meaning_of_backslashes(&self, cell: &str) -> Result<Backslashes, String> {
        let letters: Vec<_> = cell
            .split(r"\\")
            .flat_map(|part| part.split('\\').skip(1))
            .map(|rest| rest.chars().next())
            .collect();
        let may_be_exported = parse::bytes::unescape(cell).is_ok()
            && letters.iter().all(|letter| matches!(letter, Some('n' | 'r' | 't' | 'x')));

        match (self.header.expiry, may_be_exported) {
            (Some(_), true) => Ok(Backslashes::Escapes),
            (None, false) => Ok(Backslashes::Literal),
            // With `\xNN`, the file may be an export that has lost its last column.
            (None, true) if !letters.contains(&Some('x')) => Ok(Backslashes::Literal),
            _ => Err(format!(
                "the backslashes in {} are ambiguous; pass --literal to keep them, or --escaped to \
                 decode them",
                excerpt(cell)
            )),
        }
    }

    /// Returns whether the row on `line` can hold the empty key of an export. That key sorts first.
    fn may_have_empty_key(&self, line: u64) -> bool {
        self.options.allows_empty_key
            && self.header.expiry.is_some()
            && line == self.header.line + 1
    }

    fn is_blank(&self, line: u64) -> bool {
        let Rows { header, row, .. } = self;
        // In a file written by `tinykv export`, a row that looks blank can still be real data. The
        // key may consist of spaces, or it may be the empty key.
        let may_be_exported = header.is_export
            && row.len() == header.names.len()
            && (!row[0].is_empty() || self.may_have_empty_key(line));
        // Some Windows programs end a file with Ctrl-Z.
        !may_be_exported && row.iter().all(|cell| matches!(cell.trim(), "" | "\x1a"))
    }
}

impl<R: Read> Records for Rows<R> {
    fn next(&mut self, warnings: &mut Warnings) -> Result<Option<(u64, ExpiringPair)>, BadRecord> {
        loop {
            let read = self.reader.read_record(&mut self.row);
            let scanner = self.reader.get_mut();
            let ScannedRow { line, quoting_error } = scanner
                .rows
                .pop_front()
                .unwrap_or(ScannedRow { line: scanner.line, quoting_error: None });

            let reject = |reason: &str| Err(BadRecord::new(line, reason));
            match (read, quoting_error) {
                (_, Some(quoting_error)) => return reject(quoting_error),
                (Err(error), _) if matches!(error.kind(), ErrorKind::Utf8 { .. }) => {
                    return reject(NOT_UTF8);
                }
                (Err(error), _) => return reject(&error.to_string()),
                (Ok(false), _) => return Ok(None),
                (Ok(true), _) => {}
            }

            if let Some(pair) =
                self.pair(line, warnings).map_err(|reason| BadRecord::new(line, reason))?
            {
                return Ok(Some((line, pair)));
            }
        }
    }
}

/// Wraps the CSV parser's input, and records the line number and any quoting error of each row.
///
/// The `csv` crate cannot provide this information: it accepts malformed quoting, and miscounts
/// lines after empty lines and carriage returns. The scanner also limits the row size, because the
/// crate buffers rows of any size.
struct Scanner<R> {
    input: R,
    delimiter: u8,
    state: State,
    line: u64,
    previous: u8,
    /// The length of the current row so far, in bytes.
    row_bytes: usize,
    /// The rows that the scanner has seen but the parser has not returned yet.
    rows: VecDeque<ScannedRow>,
}

struct ScannedRow {
    line: u64,
    quoting_error: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    RowStart,
    CellStart,
    Unquoted,
    Quoted,
    /// The previous byte was a quote inside a quoted cell. That quote either closes the cell or
    /// starts an escaped quote (`""`).
    Quote,
}

impl<R> Scanner<R> {
    fn new(input: R, header: &Header) -> Scanner<R> {
        let Header { delimiter, line, .. } = *header;
        Scanner {
            input,
            delimiter,
            state: State::RowStart,
            line,
            previous: 0,
            row_bytes: 0,
            rows: VecDeque::new(),
        }
    }

    fn scan(&mut self, byte: u8) {
        let is_newline = byte == b'\r' || byte == b'\n';
        if self.state == State::RowStart {
            self.row_bytes = 0;
            if !is_newline {
                self.rows.push_back(ScannedRow { line: self.line, quoting_error: None });
            }
        }

        self.state = match (self.state, byte) {
            (State::Quoted, b'"') => State::Quote,
            (State::RowStart | State::CellStart | State::Quote, b'"') | (State::Quoted, _) => {
                State::Quoted
            }
            _ if is_newline => State::RowStart,
            _ if byte == self.delimiter => State::CellStart,
            (State::Quote, _) => {
                self.record_error(
                    "the row has text after a closing quote; write \"\" for a quote inside a cell",
                );
                State::Unquoted
            }
            _ => State::Unquoted,
        };

        // A CR LF pair is one line break.
        self.line += u64::from(is_newline && (self.previous, byte) != (b'\r', b'\n'));
        self.previous = byte;
        self.row_bytes += 1;
    }

    fn record_error(&mut self, quoting_error: &'static str) {
        if let Some(row) = self.rows.back_mut() {
            row.quoting_error.get_or_insert(quoting_error);
        }
    }
}

impl<R: Read> Read for Scanner<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.row_bytes > RECORD_BYTES_MAX {
            return Err(io::Error::other(
                "the row exceeds the maximum record size; is a quote missing?",
            ));
        }

        let read = self.input.read(buffer)?;
        for &byte in &buffer[..read] {
            self.scan(byte);
        }
        if read == 0 && !buffer.is_empty() && self.state == State::Quoted {
            self.record_error("a quote in this row is never closed");
        }
        Ok(read)
    }
}
