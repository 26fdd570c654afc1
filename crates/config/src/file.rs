//! Parses a TOML configuration file into a flat list of entries with their source locations.
//!
//! This module does not interpret setting names, except to check which settings take a table as
//! their value.

use std::collections::BTreeMap;

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};
use types::Code;

use super::{File, Input, Location, Origin, Problem, load::find, value::ValueKind};

/// A `name = value` pair from a configuration file.
pub(crate) struct Entry {
    /// The dotted name, including the section.
    pub(crate) name: String,
    pub(crate) input: Input,
    /// The location of the key in the file.
    pub(crate) location: Location,
}

/// Returns all entries in file order.
///
/// # Errors
/// Returns every syntax error if the file is not valid TOML.
pub(crate) fn entries(file: &File) -> Result<Vec<Entry>, Vec<Problem>> {
    let (table, errors) = DeTable::parse_recoverable(&file.text);
    if !errors.is_empty() {
        let mut problems = Vec::new();
        for problem in errors.iter().map(|error| syntax_problem(file, error)) {
            // One lookalike character can cause several syntax errors.
            if !problems.contains(&problem) {
                problems.push(problem);
            }
        }
        return Err(problems);
    }
    let mut entries = Vec::new();
    collect(file, "", table.get_ref(), &mut entries);
    entries.sort_unstable_by_key(|entry| (entry.location.line, entry.location.column));
    Ok(entries)
}

fn syntax_problem(file: &File, error: &toml::de::Error) -> Problem {
    let offset = error.span().map_or(0, |span| span.start);
    lookalike_problem(file, offset).unwrap_or_else(|| Problem {
        code: Code::InvalidSetting,
        origin: Some(Origin::File(Location::of(&file.name, &file.text, offset))),
        message: error.message().replace('\n', ", "),
        remedy: Some("run `tinykv config sample` to see a valid configuration file".to_owned()),
    })
}

/// Names a character that only looks like TOML syntax in the line at `offset`. Such characters come
/// with text that is copied from a web page or a word processor.
fn lookalike_problem(file: &File, offset: usize) -> Option<Problem> {
    let start = file.text.get(..offset)?.rfind('\n').map_or(0, |newline| newline + 1);
    let line = file.text[start..].lines().next()?;

    syntax_characters(line).into_iter().find_map(|(at, character)| {
        let (name, remedy) = match character {
            '\u{a0}' | '\u{202f}' => ("no-break space", "replace it with an ordinary space"),
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
                ("invisible character", "delete it")
            }
            '\u{2010}'..='\u{2015}' | '\u{2212}' => ("typographic dash", "replace it with -"),
            '\u{2018}'..='\u{201f}' => ("typographic quote", "replace it with \""),
            _ if character.is_whitespace() && !character.is_ascii() => {
                ("non-ASCII space", "replace it with an ordinary space")
            }
            _ => return None,
        };
        Some(Problem {
            code: Code::InvalidSetting,
            origin: Some(Origin::File(Location::of(&file.name, &file.text, start + at))),
            message: format!("unexpected {name} (U+{:04X})", u32::from(character)),
            remedy: Some(remedy.to_owned()),
        })
    })
}

/// Returns the characters of `line` that are outside strings and comments, with their offsets.
fn syntax_characters(line: &str) -> Vec<(usize, char)> {
    let mut found = Vec::new();
    let mut quote = None;
    let mut characters = line.char_indices();
    while let Some((at, character)) = characters.next() {
        match (quote, character) {
            (None, '#') => break,
            (None, '"' | '\'') => quote = Some(character),
            (None, _) => found.push((at, character)),
            (Some('"'), '\\') => _ = characters.next(),
            (Some(opening), _) if character == opening => quote = None,
            (Some(_), _) => {}
        }
    }
    found
}

fn collect(file: &File, prefix: &str, table: &DeTable<'_>, entries: &mut Vec<Entry>) {
    for (key, value) in table {
        let key_text: &str = key.get_ref();
        let name =
            if prefix.is_empty() { key_text.to_owned() } else { format!("{prefix}.{key_text}") };
        if let DeValue::Table(inner) = value.get_ref() {
            let takes_table = find(&name).is_some_and(|setting| setting.kind == ValueKind::Table)
                || name == super::foreign::LABELS;
            if !takes_table {
                collect(file, &name, inner, entries);
                continue;
            }
        }
        let location = Location::of(&file.name, &file.text, key.span().start);
        entries.push(Entry { name, input: input(value), location });
    }
}

fn input(value: &Spanned<DeValue<'_>>) -> Input {
    match value.get_ref() {
        DeValue::String(text) => Input::Text(text.clone().into_owned()),
        DeValue::Integer(n) => match i64::from_str_radix(n.as_str(), n.radix()) {
            Ok(n) => Input::Integer(n),
            Err(_) => Input::Other("an integer that exceeds 64 bits"),
        },
        DeValue::Boolean(value) => Input::Boolean(*value),
        DeValue::Array(items) => match items.iter().map(text).collect() {
            Some(items) => Input::List(items),
            None => Input::Other("a list with non-string items"),
        },
        DeValue::Table(table) => {
            let mut pairs = BTreeMap::new();
            for (key, value) in table {
                let Some(value) = text(value) else {
                    return Input::Other("a table with non-string values");
                };
                pairs.insert(key.get_ref().clone().into_owned(), value);
            }
            Input::Table(pairs)
        }
        DeValue::Float(x) => match x.as_str().replace('_', "").parse() {
            Ok(x) => Input::Float(x),
            Err(_) => Input::Other("an invalid number"),
        },
        DeValue::Datetime(_) => Input::Other("a date"),
    }
}

fn text(value: &Spanned<DeValue<'_>>) -> Option<String> {
    match value.get_ref() {
        DeValue::String(text) => Some(text.clone().into_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(text: &str) -> Vec<String> {
        let problems = entries(&File { name: "f".into(), text: text.to_owned() }).err();
        problems.iter().flatten().map(Problem::to_string).collect()
    }

    #[test]
    fn lookalike_characters_are_named() {
        for (text, expected) in [
            ("[log]\nlevel =\u{a0}\"info\"", "f:2:8 unexpected no-break space (U+00A0)"),
            ("a = 'b'\u{3000}\n", "f:1:8 unexpected non-ASCII space (U+3000)"),
            ("a\u{200b} = 1", "f:1:2 unexpected invisible character (U+200B)"),
            ("a = “b”", "f:1:5 unexpected typographic quote (U+201C)"),
        ] {
            assert_eq!(errors(text), [expected]);
        }
    }

    #[test]
    fn strings_and_comments_may_hold_any_character() {
        let errors = errors("a = \"\\\"\u{a0}\" b # “c”");
        assert!(!errors.is_empty() && !errors.concat().contains("U+"), "{errors:?}");
    }
}
