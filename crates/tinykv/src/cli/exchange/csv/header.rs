//! Finds the header row of a CSV file. The header determines the delimiter and the meaning of each
//! column.

use csv::ReaderBuilder;

use super::COLUMN_NAMES;
use crate::cli::exchange::import::{BadRecord, EXPIRE_AT_MS, Warnings, excerpt};

/// The delimiters to try, unless a `sep=` line specifies one.
const DELIMITERS: &[u8] = b",;\t|";

/// The maximum number of non-empty lines, such as a title, that may precede the header.
const TITLE_LINES_MAX: usize = 10;

/// The header row of a CSV file.
#[derive(Debug)]
pub(super) struct Header {
    /// The byte offset in the file of the line break that ends the header row.
    pub(super) end: usize,
    pub(super) line: u64,
    pub(super) delimiter: u8,
    /// The column names, trimmed and in lower case.
    pub(super) names: Vec<String>,
    pub(super) key: usize,
    pub(super) value: usize,
    /// The column `expire_at_ms`.
    pub(super) expiry: Option<usize>,
    /// Whether a space follows each delimiter, as in `key, value`.
    pub(super) is_padded: bool,
    /// Whether the header row is identical to the header that `tinykv export` writes.
    pub(super) is_export: bool,
}

impl Header {
    /// Finds the first line of `text` that contains the columns `key` and `value`.
    pub(super) fn find(text: &[u8], warnings: &mut Warnings) -> Result<Header, BadRecord> {
        let mut delimiters = DELIMITERS.to_vec();
        let mut titles = Vec::new();
        let mut start = 0;
        let mut line = 1;

        while start < text.len() && titles.len() <= TITLE_LINES_MAX {
            let length = text[start..].iter().position(|byte| b"\r\n".contains(byte));
            let end = length.map_or(text.len(), |length| start + length);
            let row = String::from_utf8_lossy(&text[start..end]);
            for &delimiter in &delimiters {
                if let Some(header) = Header::parse(&row, delimiter, line, end)? {
                    for (line, title) in titles {
                        warnings.add(line, &format!("skipped {title} above the header row"));
                    }
                    return Ok(header);
                }
            }

            // The row is not the header. It is a `sep=` line, a blank row or a title.
            match row.trim_matches('"').as_bytes() {
                [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter, ..] => {
                    delimiters = vec![*delimiter]
                }
                row if is_blank(row) => {}
                _ => titles.push((line, excerpt(&row))),
            }

            start = end + if text[end..].starts_with(b"\r\n") { 2 } else { 1 };
            line += 1;
        }

        let (line, first) = titles.into_iter().next().unwrap_or((1, "empty".to_owned()));
        let reason = format!(
            "found no header row with the columns key and value; the first row is {first}; save \
             the file as CSV with such a header, or pass --format or --encoding"
        );
        Err(BadRecord::new(line, reason))
    }

    /// Parses `row` as a header with the given delimiter. Returns `None` if the row lacks a `key`
    /// or `value` column.
    fn parse(row: &str, delimiter: u8, line: u64, end: usize) -> Result<Option<Header>, BadRecord> {
        let mut reader = ReaderBuilder::new().delimiter(delimiter).from_reader(row.as_bytes());
        let Ok(cells) = reader.headers() else { return Ok(None) };
        let names: Vec<String> = cells.iter().map(column_name).collect();

        let column = |expected_name: &str| {
            let mut found = (0..names.len()).filter(|&column| names[column] == expected_name);
            match (found.next(), found.next()) {
                (column, None) => Ok(column),
                _ => Err(BadRecord::new(
                    line,
                    format!("the header names the column {expected_name} twice"),
                )),
            }
        };
        let (Some(key), Some(value)) = (column(COLUMN_NAMES[0])?, column(COLUMN_NAMES[1])?) else {
            return Ok(None);
        };

        Ok(Some(Header {
            end,
            line,
            delimiter,
            key,
            value,
            expiry: column(EXPIRE_AT_MS)?,
            is_padded: cells.iter().skip(1).all(|cell| cell.starts_with(' ')),
            is_export: row == COLUMN_NAMES.join(","),
            names,
        }))
    }
}

/// Returns whether `row` consists only of spaces, quotes and delimiters.
fn is_blank(row: &[u8]) -> bool {
    row.iter().all(|byte| b" \"".contains(byte) || DELIMITERS.contains(byte))
}

/// Normalises a header cell for comparison: trims it, converts it to lower case, and replaces
/// spaces and dashes with underscores.
///
/// Joining files with `cat` leaves a byte order mark before each repeated header. Without the
/// trimming, that header would be imported as a pair.
pub(super) fn column_name(cell: &str) -> String {
    cell.trim_matches(|c: char| c.is_whitespace() || c == '"' || c == '\u{feff}')
        .to_lowercase()
        .replace([' ', '-'], "_")
}
