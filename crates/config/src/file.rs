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
        return Err(errors.iter().map(|error| syntax_problem(file, error)).collect());
    }
    let mut entries = Vec::new();
    collect(file, "", table.get_ref(), &mut entries);
    entries.sort_unstable_by_key(|entry| (entry.location.line, entry.location.column));
    Ok(entries)
}

fn syntax_problem(file: &File, error: &toml::de::Error) -> Problem {
    let offset = error.span().map_or(0, |span| span.start);
    Problem {
        code: Code::InvalidSetting,
        origin: Some(Origin::File(Location::of(&file.name, &file.text, offset))),
        message: error.message().replace('\n', ", "),
        remedy: Some("run `tinykv config sample` to see a valid configuration file".to_owned()),
    }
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
    fn characters_that_only_look_like_syntax_are_errors_on_their_line() {
        for line in ["a =\u{a0}\"b\"", "a = 'b'\u{3000}", "a\u{200b} = 1", "a = “b”"] {
            let errors = errors(&format!("[log]\n{line}\n"));
            assert!(errors.first().is_some_and(|it| it.starts_with("f:2:")), "{line}: {errors:?}");
        }
    }
}
