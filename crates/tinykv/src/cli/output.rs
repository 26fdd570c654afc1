//! Output formatting: output formats, colours, tables, and the text encoding of keys and values.
//!
//! Every printed key can be passed back as an argument. Printable characters appear as text and all
//! other bytes as `\xNN`. [`parse::bytes::key`] parses this form, as well as a whole key in
//! hexadecimal (`0x…`).
//!
//! JSON strings have their own escapes, so JSON output uses a different rule. A key that is valid
//! UTF-8 goes in the field `key`. Any other key goes in the field `key_hex`, in the `0x…` form.
//! Values follow the same rules as keys.
//!
//! By default, colours are used only on terminals, and setting `NO_COLOR` disables colours.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use clap::ValueEnum;
use comfy_table::{CellAlignment, Table, presets};
use types::parse;

pub(crate) use health::format::{bytes, count, duration, escape};

/// The output format of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text and tables.
    #[default]
    Table,
    /// One JSON object, or one object per line for lists. Later versions may add fields.
    Json,
    /// Tab-separated columns without headings.
    Plain,
}

/// When to use colours.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Color {
    /// Use colours on terminals, unless `NO_COLOR` is set.
    #[default]
    Auto,
    /// Always use colours.
    Always,
    /// Never use colours.
    Never,
}

impl Color {
    /// Returns the style to use for stderr.
    pub fn stderr(self) -> Style {
        self.style(io::stderr().is_terminal())
    }

    /// Returns the style to use for stdout.
    pub fn stdout(self) -> Style {
        self.style(io::stdout().is_terminal())
    }

    fn style(self, is_terminal: bool) -> Style {
        let coloured = match self {
            Color::Auto => {
                is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
            }
            Color::Always => true,
            Color::Never => false,
        };
        if coloured { Style::Coloured } else { Style::Plain }
    }
}

/// Whether output includes ANSI colour codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Text with ANSI colour codes.
    Coloured,
    /// Text without colour codes.
    Plain,
}

impl Style {
    /// Styles `text` as an error label (bold red).
    pub fn error(self, text: &str) -> String {
        self.paint("1;31", text)
    }

    /// Styles `text` as a warning (yellow).
    pub fn warning(self, text: &str) -> String {
        self.paint("33", text)
    }

    /// Styles `text` as a healthy state (green).
    pub fn good(self, text: &str) -> String {
        self.paint("32", text)
    }

    /// Styles `text` as a field label (dim).
    pub fn label(self, text: &str) -> String {
        self.paint("2", text)
    }

    fn paint(self, colour: &str, text: &str) -> String {
        match self {
            Style::Coloured => format!("\u{1b}[{colour}m{text}\u{1b}[0m"),
            Style::Plain => text.to_owned(),
        }
    }
}

/// Parses a timeout or TTL argument.
///
/// # Errors
/// Returns an error if `text` is not a valid duration or is zero.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match parse::duration(text)? {
        Duration::ZERO => Err("must be greater than zero".to_owned()),
        duration => Ok(duration),
    }
}

/// Parses a `KEY=VALUE` argument. The value may be empty.
pub(crate) fn parse_assignment(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE"),
    }
}

/// Prints a warning to standard error.
pub(crate) fn warn(global: &super::Global, message: &str) {
    eprintln!("{}: {message}", global.color.stderr().warning("warning"));
}

/// Inserts a key or value into a JSON object. Valid UTF-8 is stored as a string in the field
/// `name`. Other bytes are stored as `0x…` in a field with the suffix `_hex`.
pub(crate) fn json_bytes(
    object: &mut serde_json::Map<String, serde_json::Value>,
    name: &str,
    bytes: &[u8],
) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_hex"), format!("0x{}", hex::encode(bytes)).into()),
    };
}

/// The alignment of a table column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Align {
    /// Left-aligned, for text.
    Left,
    /// Right-aligned, for numbers.
    Right,
}

/// Renders a borderless table with two spaces between columns. The heading row is omitted if all
/// headings are empty.
///
/// The last column is always left-aligned and is not padded, so its cells can hold arbitrarily long
/// values.
pub(crate) fn table(
    columns: &[(&str, Align)],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    format_table(columns, &mut rows.into_iter())
}

fn format_table(columns: &[(&str, Align)], rows: &mut dyn Iterator<Item = Vec<String>>) -> String {
    let Some((last, others)) = columns.split_last() else { return String::new() };
    let mut table = Table::new();
    table.load_style(presets::NOTHING);

    let mut last_cells = Vec::new();
    if columns.iter().any(|(heading, _)| !heading.is_empty()) {
        table.set_header(others.iter().map(|(heading, _)| *heading));
        last_cells.push(last.0.to_owned());
    }
    for mut row in rows {
        last_cells.push(row.pop().unwrap_or_default());
        table.add_row(row);
    }

    for (column, (_, align)) in table.column_iter_mut().zip(others) {
        column.set_padding((0, 2));
        column.set_cell_alignment(match align {
            Align::Left => CellAlignment::Left,
            Align::Right => CellAlignment::Right,
        });
    }

    // Append the last column here, because the table would pad its cells.
    let mut lines: Box<dyn Iterator<Item = String>> =
        if others.is_empty() { Box::new(std::iter::empty()) } else { Box::new(table.lines()) };
    let mut out = String::new();
    for cell in last_cells {
        let line = lines.next().unwrap_or_default() + &cell;
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_arguments_must_be_positive() {
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert!(parse_duration("0s").is_err(), "a zero duration should be rejected");
    }

    #[test]
    fn json_uses_hex_field_for_binary_data() {
        let mut object = serde_json::Map::new();
        json_bytes(&mut object, "key", b"a\"\n");
        json_bytes(&mut object, "value", b"\x00\xff");
        insta::assert_snapshot!(serde_json::Value::Object(object), @r#"{"key":"a\"\n","value_hex":"0x00ff"}"#);
    }

    #[test]
    fn tables_align_without_trailing_spaces() {
        let rows =
            vec![vec!["1".to_owned(), "up".to_owned()], vec!["12".to_owned(), "日本".to_owned()]];
        let columns = [("STORE", Align::Right), ("STATE", Align::Left)];
        insta::assert_snapshot!(table(&columns, rows), @r"
        STORE  STATE
            1  up
           12  日本
        ");
        let long = "x".repeat(200_000);
        let rows = vec![vec!["日".to_owned(), long.clone()], vec!["ab".to_owned(), String::new()]];
        assert_eq!(
            table(&[("", Align::Left), ("", Align::Left)], rows),
            format!("日  {long}\nab\n")
        );
        assert_eq!(table(&[("KEY", Align::Left)], vec![vec!["a".to_owned()]]), "KEY\na\n");
    }

    #[test]
    fn colour_follows_option_and_terminal() {
        assert_eq!(Color::Never.style(true), Style::Plain);
        assert_eq!(Color::Always.style(false), Style::Coloured);
        assert_eq!(Color::Auto.style(false), Style::Plain);
    }
}
