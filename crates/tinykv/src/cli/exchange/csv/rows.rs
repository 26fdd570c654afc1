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
    BadRecord, NOT_UTF8, RECORD_BYTES_MAX, Records, Warnings, excerpt, parse_expiry,
};

/// The number of digits in a present-day Unix timestamp in milliseconds.
const EXPIRY_DIGITS: usize = 13;

/// Options for parsing CSV cells.
#[derive(Clone, Copy, Debug, Default)]
pub(in super::super) struct Options {
    /// Whether backslashes are literal text instead of the start of an escape.
    pub(in super::super) is_literal: bool,
    /// Whether the cluster accepts the empty key.
    pub(in super::super) allows_empty_key: bool,
}

/// A streaming reader for the pairs in a CSV file.
pub(in super::super) struct Rows<R> {
    reader: Reader<Scanner<R>>,
    header: Header,
    options: Options,
    row: StringRecord,
}

impl<R: Read> Rows<R> {
    /// Creates a reader for the data rows. `input` is the part of the file that follows the
    /// header's last cell, so it begins with the line break that ends the header row.
    pub(in super::super) fn new(header: Header, input: R, options: Options) -> Rows<R> {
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

        let is_header = || row.iter().map(column_name).eq(header.names.iter().map(String::as_str));
        if row[0].trim_start_matches('\u{feff}').trim().eq_ignore_ascii_case(&header.names[0])
            && is_header()
        {
            warnings.add(line, "skipped a repeated header row");
            return Ok(None);
        }

        // If the header has only two columns, treat a third cell as `expire_at_ms` only if the cell
        // looks like a timestamp. A short number more likely comes from an unquoted value with a
        // comma, such as `1,500`.
        let is_time = |cell: &str| {
            cell.len() == EXPIRY_DIGITS && cell.bytes().all(|byte| byte.is_ascii_digit())
        };
        let unnamed = (header.names.len() == 2 && row.get(2).is_some_and(is_time)).then_some(2);
        let expiry = header.expiry.or(unnamed);
        self.check_extra_cells(expiry, line, warnings)?;

        let key = self.decode_cell(header.key, line, warnings)?;
        let value = self.decode_cell(header.value, line, warnings)?;
        let expire_at_ms = parse_expiry(expiry.and_then(|column| row.get(column)).unwrap_or(""))?;
        Ok(Some(ExpiringPair { key, value, expire_at_ms }))
    }

    /// Warns about the cells that the import ignores, and rejects a cell that has no column in the
    /// header. `expiry` is the column of the expiry time.
    fn check_extra_cells(
        &self,
        expiry: Option<usize>,
        line: u64,
        warnings: &mut Warnings,
    ) -> Result<(), String> {
        let Rows { header, row, .. } = self;
        for (column, cell) in row.iter().enumerate() {
            if cell.trim().is_empty()
                || [Some(header.key), Some(header.value), expiry].contains(&Some(column))
            {
                continue;
            }

            let name = match header.names.get(column) {
                Some(name) if name.is_empty() => (column + 1).to_string(),
                Some(name) => excerpt(name),
                None => {
                    return Err(format!(
                        "the row has {} cells, but the header has {}; put quotes around a cell \
                         that contains {:?}",
                        row.len(),
                        header.names.len(),
                        char::from(header.delimiter)
                    ));
                }
            };
            warnings.add(line, &format!("ignored column {name}"));
        }
        Ok(())
    }

    /// Returns the bytes of the current row's cell in `column`, without padding or escapes.
    fn decode_cell(
        &self,
        column: usize,
        line: u64,
        warnings: &mut Warnings,
    ) -> Result<Bytes, String> {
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
        if options.is_literal || !cell.contains('\\') {
            return Ok(Bytes::copy_from_slice(cell.as_bytes()));
        }

        let decoded = parse::bytes::unescape(cell)
            .map_err(|reason| format!("{reason}, or use --literal to keep all backslashes"))?;
        warnings.add(
            line,
            "decoded backslash escapes such as \\n; unless tinykv exported this file, you may want \
             --literal",
        );
        Ok(decoded.into())
    }

    fn is_blank(&self, line: u64) -> bool {
        let Rows { header, options, row, .. } = self;
        // In a file written by `tinykv export`, a row that looks blank can still be real data. The
        // key may consist of spaces, or it may be the empty key. The empty key sorts first, so it
        // can only be in the first row.
        let is_first = line == header.line + 1;
        let may_be_exported = header.is_export
            && row.len() == header.names.len()
            && (!row[0].is_empty() || (is_first && options.allows_empty_key));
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
