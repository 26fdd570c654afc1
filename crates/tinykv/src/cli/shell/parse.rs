//! The parser for shell commands. It turns one line of text into a [`Command`], and performs no
//! I/O.
//!
//! A line consists of words separated by whitespace. A word that starts with a quote extends to the
//! matching quote. `"…"` supports escapes (`\n`, `\x00`, `\"`), and `'…'` is taken literally.
//!
//! Quotes inside an unquoted word are kept as part of the word, and whitespace between a pair of
//! `"` does not end the word. JSON values therefore need no extra quoting, as in
//! `put user/1 {"name":"ada l."}`.
//!
//! As on the command line, unquoted keys may contain escapes or be written in hexadecimal (`0x…`),
//! and unquoted values are taken literally.

use std::time::Duration;

use bytes::Bytes;
use client::Direction;
use types::{KeyRange, TimeStamp, parse};

use super::super::{
    data::{Op, ReadArgs, parse_delta, parse_new_ttl, parse_timestamp},
    output::{Format, parse_duration},
};

/// A parsed shell command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// Reads or writes data.
    Data(Op),
    /// Shows the region that contains a key.
    Region(Bytes),
    /// Shows the cluster status.
    Status,
    /// Turns command timing on or off. `None` toggles it.
    Time(Option<bool>),
    /// Sets the output format.
    Out(Format),
    /// Switches to the raw API.
    Raw,
    /// Switches to the transactional API.
    Txn,
    /// Begins a transaction.
    Begin(TxnKind),
    /// Commits the open transaction.
    Commit,
    /// Rolls back the open transaction.
    Rollback,
    /// Prints the help text.
    Help,
    /// Exits the shell.
    Quit,
}

/// The command names, for tab completion.
pub(super) const WORDS: [&str; 21] = [
    "get", "put", "delete", "scan", "count", "cas", "add", "ttl", "expire", "begin", "commit",
    "rollback", "\\region", "\\status", "\\time", "\\out", "\\raw", "\\txn", "\\help", "\\?",
    "\\q",
];

/// The shell's help text.
pub(super) const HELP: &str = r#"get KEY [versions] [at TS]         print the value of a key
put KEY VALUE [ttl 10s]            set the value of a key
delete KEY [if-version V]          delete a key
scan [START [END]] [prefix KEY] [limit N] [reverse] [keys] [versions] [at TS]
                                   list keys in order (on a terminal, 100 by default)
count [START [END]] [prefix KEY] [at TS]
                                   print the number of keys
cas KEY EXPECTED NEW [ttl 10s]     set a key only if its value is EXPECTED
cas absent KEY NEW [ttl 10s]       set a key only if it does not exist
cas if-version V KEY NEW [ttl 10s] set a key only if its version is V
add KEY [DELTA] [ttl 10s]          add to a counter and print the sum; ttl applies to a new key
ttl KEY                            print the remaining time to live of a key
expire KEY 10s|never               set or remove the time to live of a key
\region KEY                        show the region that contains a key
\status                            show the health of the cluster
\time [on|off]                     show how long each command takes
\out table|json|plain              set the output format
begin [optimistic|pessimistic]     begin a transaction (by default, a serializable one)
commit  rollback                   commit or roll back the transaction
\raw  \txn                         switch to the raw or the transactional API
\help  \?                          show this help
\q                                 exit the shell

Quote arguments that contain spaces: "with \n, \x00 and \" escapes" or 'literally'.
Unquoted keys may also contain escapes, or be written in hexadecimal as 0x….
"#;

/// The kind of transaction that `begin` starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnKind {
    Optimistic,
    Pessimistic,
    Serializable,
}

/// Parses a line. Returns `None` for a blank line or a comment (`# …`).
///
/// # Errors
/// Returns a message for the user if the line is not a valid command.
pub(super) fn parse(line: &str) -> Result<Option<Command>, String> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }

    let mut words = Words(words(line)?.into());
    let Some(Word::Bare(first)) = words.0.pop_front() else {
        return Err("expected a command name; type \\? to list the commands".to_owned());
    };

    let command = match first.to_ascii_lowercase().as_str() {
        "get" => {
            let key = words.key("get KEY")?;
            let mut read = ReadArgs::default();
            while words.read_option(&mut read)? {}
            Command::Data(Op::Get { key, bare: false, read })
        }
        "delete" | "del" => {
            let key = words.key("delete KEY")?;
            Command::Data(match words.timestamp("if-version")? {
                Some(version) => Op::WriteIfVersion { key, version, new: None, ttl: None },
                None => Op::Delete { key },
            })
        }
        "add" => {
            let key = words.key("add KEY [DELTA] [ttl 10s]")?;
            let delta = if words.peek_option("ttl") { None } else { words.bare() };
            let delta = delta.map_or(Ok(1), |text| parse_delta(&text))?;
            Command::Data(Op::Add { key, delta, ttl: words.ttl()? })
        }
        "expire" => {
            let key = words.key("expire KEY 10s|never")?;
            let ttl = parse_new_ttl(&words.bare().unwrap_or_default())?.0;
            Command::Data(Op::Expire { key, ttl })
        }
        "ttl" => Command::Data(Op::Ttl { key: words.key("ttl KEY")? }),
        "put" | "set" => {
            let usage = "put KEY VALUE [ttl 10s]";
            let key = words.key(usage)?;
            let value = words.value(usage)?;
            Command::Data(Op::Put { key, value, ttl: words.ttl()? })
        }
        "cas" => Command::Data(cas(&mut words)?),
        "scan" => Command::Data(scan(&mut words)?),
        "count" => match scan(&mut words) {
            Ok(Op::Scan { range, limit: None, read: ReadArgs { versions: false, at }, .. }) => {
                Command::Data(Op::Count { range, at })
            }
            _ => return Err("usage: count [START [END]] [prefix KEY] [at TS]".to_owned()),
        },
        "begin" => Command::Begin(match words.bare().as_deref() {
            None | Some("serializable") => TxnKind::Serializable,
            Some("optimistic") => TxnKind::Optimistic,
            Some("pessimistic") => TxnKind::Pessimistic,
            Some(other) => {
                return Err(format!(
                    "invalid argument \"{other}\": begin takes optimistic, pessimistic or \
                     serializable"
                ));
            }
        }),
        "commit" => Command::Commit,
        "rollback" => Command::Rollback,
        "\\txn" => Command::Txn,
        "\\raw" => Command::Raw,
        "\\region" => Command::Region(words.key("\\region KEY")?),
        "\\status" => Command::Status,
        "\\time" => Command::Time(match words.bare().as_deref() {
            None => None,
            Some("on") => Some(true),
            Some("off") => Some(false),
            Some(other) => {
                return Err(format!("invalid argument \"{other}\": \\time takes on or off"));
            }
        }),
        "\\out" => Command::Out(match words.bare().as_deref() {
            Some("table") => Format::Table,
            Some("json") => Format::Json,
            Some("plain") => Format::Plain,
            _ => return Err("\\out takes table, json or plain".to_owned()),
        }),
        "\\help" | "\\?" | "\\h" | "help" | "?" => Command::Help,
        "\\q" | "\\quit" | "quit" | "exit" => Command::Quit,
        _ => return Err(format!("unknown command \"{first}\"; type \\? to list the commands")),
    };

    match words.0.front() {
        None => Ok(Some(command)),
        Some(_) => Err(format!(
            "too many arguments for {first}; quote any argument that contains spaces: '…'"
        )),
    }
}

/// Returns whether `line` starts with a command that writes, even if its arguments are invalid.
pub(super) fn is_write(line: &str) -> bool {
    ["put", "set", "delete", "del", "cas", "add", "expire"].contains(&command_name(line).as_str())
}

/// Returns whether `line` starts with `begin`, even if the rest is invalid.
pub(super) fn is_begin(line: &str) -> bool {
    command_name(line) == "begin"
}

fn command_name(line: &str) -> String {
    line.trim_start()
        .chars()
        .take_while(char::is_ascii_alphabetic)
        .collect::<String>()
        .to_lowercase()
}

fn cas(words: &mut Words) -> Result<Op, String> {
    if let Some(version) = words.timestamp("if-version")? {
        let usage = "cas if-version V KEY NEW";
        let key = words.key(usage)?;
        let new = Some(words.value(usage)?);
        return Ok(Op::WriteIfVersion { key, version, new, ttl: words.ttl()? });
    }

    let usage = "cas KEY EXPECTED NEW, or: cas absent KEY NEW";
    let absent = words.0.len() >= 2 && words.take_option("absent");
    let key = words.key(usage)?;
    let expected = if absent { None } else { Some(words.value(usage)?) };
    Ok(Op::Cas { key, expected, new: words.value(usage)?, ttl: words.ttl()? })
}

fn scan(words: &mut Words) -> Result<Op, String> {
    let usage = "scan [START [END]] [prefix KEY] [limit N] [reverse] [keys] [versions] [at TS]";
    let mut read = ReadArgs::default();
    let mut bounds = Vec::new();
    let mut prefix = None;
    let mut limit = None;
    let mut direction = Direction::Forward;
    let mut keys_only = false;

    while !words.0.is_empty() {
        if words.read_option(&mut read)? {
            continue;
        }
        if words.take_option("limit") {
            let number = words.bare().unwrap_or_default();
            let invalid = |_| format!("invalid limit \"{number}\": expected a number");
            limit = Some(number.parse().map_err(invalid)?);
        } else if words.take_option("prefix") {
            prefix = Some(words.key("prefix KEY")?);
        } else if words.take_option("reverse") {
            direction = Direction::Reverse;
        } else if words.take_option("keys") || words.take_option("keys-only") {
            keys_only = true;
        } else if bounds.len() < 2 {
            bounds.push(words.key(usage)?);
        } else {
            return Err(format!("too many arguments; usage: {usage}"));
        }
    }

    let mut bounds = bounds.into_iter();
    let range = match (prefix, bounds.next()) {
        (Some(_), Some(_)) => return Err("prefix cannot be combined with START or END".to_owned()),
        (Some(prefix), None) => KeyRange::prefix(prefix),
        (None, start) => {
            KeyRange { start: start.unwrap_or_default(), end: bounds.next().unwrap_or_default() }
        }
    };
    Ok(Op::Scan { range, limit, direction, keys_only, read })
}

/// A token of a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Word {
    /// An unquoted word, exactly as typed.
    Bare(String),
    /// The decoded content of a quoted word.
    Quoted(Vec<u8>),
}

/// The words of a line that have not been consumed yet.
struct Words(std::collections::VecDeque<Word>);

impl Words {
    fn key(&mut self, usage: &str) -> Result<Bytes, String> {
        match self.0.pop_front() {
            Some(Word::Bare(word)) => Ok(parse::bytes::key(&word)?.into()),
            Some(Word::Quoted(bytes)) => Ok(bytes.into()),
            None => Err(format!("missing key; usage: {usage}")),
        }
    }

    fn value(&mut self, usage: &str) -> Result<Bytes, String> {
        match self.0.pop_front() {
            Some(Word::Bare(word)) => Ok(word.into()),
            Some(Word::Quoted(bytes)) => Ok(bytes.into()),
            None => Err(format!("missing value; usage: {usage}")),
        }
    }

    fn bare(&mut self) -> Option<String> {
        match self.0.pop_front()? {
            Word::Bare(word) => Some(word),
            Word::Quoted(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        }
    }

    /// Returns whether the next word is the option `name`, with or without a leading `--`. A quoted
    /// word is never an option.
    fn peek_option(&self, name: &str) -> bool {
        matches!(self.0.front(), Some(Word::Bare(word)) if word.trim_start_matches("--") == name)
    }

    fn take_option(&mut self, name: &str) -> bool {
        let found = self.peek_option(name);
        if found {
            self.0.pop_front();
        }
        found
    }

    /// Consumes an option that `get` and `scan` share. Returns false if the next word is none.
    fn read_option(&mut self, read: &mut ReadArgs) -> Result<bool, String> {
        if self.take_option("versions") {
            read.versions = true;
            return Ok(true);
        }
        let at = self.timestamp("at")?;
        read.at = at.or(read.at);
        Ok(at.is_some())
    }

    /// Consumes the option `name` and its timestamp, if that option is next.
    fn timestamp(&mut self, name: &str) -> Result<Option<TimeStamp>, String> {
        if !self.take_option(name) {
            return Ok(None);
        }
        parse_timestamp(&self.bare().unwrap_or_default()).map(Some)
    }

    fn ttl(&mut self) -> Result<Option<Duration>, String> {
        if !self.take_option("ttl") {
            return Ok(None);
        }
        parse_duration(&self.bare().unwrap_or_default()).map(Some)
    }
}

/// Splits a line into words.
fn words(line: &str) -> Result<Vec<Word>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let after = match first {
            '"' | '\'' => {
                let inner = &rest[1..];
                let end = match first {
                    '"' => find_closing_quote(inner),
                    _ => inner.find('\''),
                };
                let end = end.ok_or_else(|| format!("missing closing quote ({first})"))?;
                words.push(Word::Quoted(match first {
                    '"' => parse::bytes::unescape(&inner[..end])?,
                    _ => inner.as_bytes()[..end].to_vec(),
                }));
                &inner[end + 1..]
            }
            _ => {
                let end = bare_end(rest).ok_or("missing closing quote (\")")?;
                words.push(Word::Bare(rest[..end].to_owned()));
                &rest[end..]
            }
        };

        if !after.is_empty() && !after.starts_with(char::is_whitespace) {
            return Err("expected a space after the closing quote".to_owned());
        }
        rest = after.trim_start();
    }
    Ok(words)
}

/// Returns the offset of the first unescaped `"` in `text`.
fn find_closing_quote(text: &str) -> Option<usize> {
    let mut escaped = false;
    text.char_indices().find_map(|(at, c)| {
        let found = c == '"' && !escaped;
        escaped = c == '\\' && !escaped;
        found.then_some(at)
    })
}

/// Returns the end offset of the unquoted word at the start of `text`. The word ends at the first
/// whitespace outside a pair of `"`. Returns `None` if a `"` is not closed.
fn bare_end(text: &str) -> Option<usize> {
    let mut inside = false;
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        if c.is_whitespace() && !inside {
            return Some(at);
        }
        if c == '"' && !(inside && escaped) {
            inside = !inside;
        }
        escaped = c == '\\' && !escaped;
    }
    (!inside).then_some(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(line: &str) -> Op {
        match parse(line) {
            Ok(Some(Command::Data(op))) => op,
            other => panic!("{line}: {other:?}"),
        }
    }

    fn put(line: &str) -> (Bytes, Bytes) {
        match data(line) {
            Op::Put { key, value, ttl: None } => (key, value),
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn parses_quotes_and_escapes() {
        assert_eq!(put("put a b"), ("a".into(), "b".into()));
        assert_eq!(put("  PUT   a\t b  "), ("a".into(), "b".into()));
        assert_eq!(
            put(r#"put user/1 {"name":"ada"}"#),
            ("user/1".into(), r#"{"name":"ada"}"#.into())
        );
        assert_eq!(put(r#"put user/1 {"name":"ada \"l.\""}"#).1, r#"{"name":"ada \"l.\""}"#);
        assert_eq!(put(r#"put "a b\x00\"" 'c "d" \n'"#), ("a b\0\"".into(), r#"c "d" \n"#.into()));
        assert_eq!(put(r#"put "" ''"#), ("".into(), "".into()));
        assert_eq!(
            put(r"put a\x00b c\n"),
            ("a\0b".into(), r"c\n".into()),
            "escapes should be decoded in keys but not in values"
        );
        assert_eq!(
            put(r#"put "0x41" 0x41"#),
            ("0x41".into(), "0x41".into()),
            "a quoted key should not be parsed as hexadecimal"
        );
        assert_eq!(put("put 0x41 it's"), ("A".into(), "it's".into()));
        assert_eq!(put(r"put 'back\' slash\"), (r"back\".into(), r"slash\".into()));
    }

    #[test]
    fn parses_every_command() {
        let key = |key: &'static str| Bytes::from(key);
        let get =
            |versions, at| Op::Get { key: key("a"), bare: false, read: ReadArgs { versions, at } };
        assert_eq!(data("get a"), get(false, None));
        assert_eq!(data("get a at 7 versions"), get(true, Some(TimeStamp(7))));
        assert_eq!(data("count prefix a"), Op::Count { range: KeyRange::new("a", "b"), at: None });
        assert_eq!(data("del a"), Op::Delete { key: key("a") });
        assert_eq!(data("ttl a"), Op::Ttl { key: key("a") });
        let ten = Some(Duration::from_secs(10));
        assert_eq!(data("put a b ttl 10s"), Op::Put { key: key("a"), value: key("b"), ttl: ten });
        assert_eq!(data("add a ttl 10s"), Op::Add { key: key("a"), delta: 1, ttl: ten });
        assert_eq!(data("add a -3"), Op::Add { key: key("a"), delta: -3, ttl: None });
        assert_eq!(data("expire a 10s"), Op::Expire { key: key("a"), ttl: ten });
        assert_eq!(data("expire a never"), Op::Expire { key: key("a"), ttl: None });
        let version = TimeStamp(7);
        let write = |new, ttl| Op::WriteIfVersion { key: key("k"), version, new, ttl };
        assert_eq!(data("cas if-version 7 k new ttl 10s"), write(Some(key("new")), ten));
        assert_eq!(data("delete k if-version 7"), write(None, None));
        let cas = |expected, new| Op::Cas { key: key("k"), expected, new: key(new), ttl: None };
        assert_eq!(data("cas k old new"), cas(Some(key("old")), "new"));
        assert_eq!(data("cas absent k new"), cas(None, "new"));
        assert_eq!(data("cas --absent k new"), cas(None, "new"));
        assert_eq!(parse("\\region a"), Ok(Some(Command::Region(key("a")))));
        assert_eq!(parse("\\time"), Ok(Some(Command::Time(None))));
        assert_eq!(parse("\\time off"), Ok(Some(Command::Time(Some(false)))));
        assert_eq!(parse("\\out json"), Ok(Some(Command::Out(Format::Json))));
        assert_eq!(parse("begin"), Ok(Some(Command::Begin(TxnKind::Serializable))));
        assert_eq!(parse("begin optimistic"), Ok(Some(Command::Begin(TxnKind::Optimistic))));
        assert_eq!(parse("begin pessimistic"), Ok(Some(Command::Begin(TxnKind::Pessimistic))));
        assert_eq!(parse("commit"), Ok(Some(Command::Commit)));
        assert_eq!(parse("\\q"), Ok(Some(Command::Quit)));
        assert_eq!((parse(""), parse("  # a comment")), (Ok(None), Ok(None)));
        for word in WORDS {
            let tried =
                ["", " a", " a 1s", " a b c", " json"].map(|rest| parse(&format!("{word}{rest}")));
            assert!(
                tried.iter().any(Result::is_ok),
                "{word} is offered for completion but does not parse"
            );
            assert!(HELP.contains(word), "{word} is missing from the help text");
        }
    }

    #[test]
    fn scan_accepts_options_in_any_order() {
        let op = |start, end, limit, direction, keys_only| Op::Scan {
            range: KeyRange::new(start, end),
            limit,
            direction,
            keys_only,
            read: ReadArgs::default(),
        };
        assert_eq!(data("scan"), op("", "", None, Direction::Forward, false));
        assert_eq!(data("scan user/ limit 3"), op("user/", "", Some(3), Direction::Forward, false));
        assert_eq!(
            data("scan --reverse a z --limit 3 keys"),
            op("a", "z", Some(3), Direction::Reverse, true)
        );
        assert_eq!(
            data("scan prefix user/"),
            op("user/", "user0", None, Direction::Forward, false)
        );
        assert_eq!(data("scan \"limit\""), op("limit", "", None, Direction::Forward, false));
    }

    #[test]
    fn syntax_errors_have_helpful_messages() {
        let lines = [
            "get",
            "get a b",
            "put a",
            "put a {\"x\": 1, \"y\"",
            "put a [1, 2]",
            "put \"a",
            "put 'a",
            "put \"a\"b c",
            "put \"a\\q\" b",
            "get 0xzz",
            "scan a b c",
            "scan limit x",
            "scan a prefix b",
            "put a b ttl",
            "cas a b",
            "cas if-version 0 a b",
            "add a 1.5",
            "expire a 60",
            "count limit 3",
            "\\out xml",
            "\\time maybe",
            "frobnicate",
            "\"get\" a",
        ];
        let messages: Vec<String> =
            lines.iter().map(|line| format!("{line:24} {}", parse(line).unwrap_err())).collect();
        insta::assert_snapshot!(messages.join("\n"), @r#"
        get                      missing key; usage: get KEY
        get a b                  too many arguments for get; quote any argument that contains spaces: '…'
        put a                    missing value; usage: put KEY VALUE [ttl 10s]
        put a {"x": 1, "y"       too many arguments for put; quote any argument that contains spaces: '…'
        put a [1, 2]             too many arguments for put; quote any argument that contains spaces: '…'
        put "a                   missing closing quote (")
        put 'a                   missing closing quote (')
        put "a"b c               expected a space after the closing quote
        put "a\q" b              unknown escape "\q": write \\ for a literal backslash
        get 0xzz                 "0xzz" is not hexadecimal; to use it as a literal key, write \x30xzz
        scan a b c               too many arguments; usage: scan [START [END]] [prefix KEY] [limit N] [reverse] [keys] [versions] [at TS]
        scan limit x             invalid limit "x": expected a number
        scan a prefix b          prefix cannot be combined with START or END
        put a b ttl              "" is not a duration: write a number and a unit, such as 90s or 1h30m
        cas a b                  missing value; usage: cas KEY EXPECTED NEW, or: cas absent KEY NEW
        cas if-version 0 a b     "0" is not a timestamp: use a version that `get --versions` has printed
        add a 1.5                "1.5" is not a signed 64-bit decimal integer
        expire a 60              60 needs a unit, as in 60s, 60h or 60d; `never` removes the TTL
        count limit 3            usage: count [START [END]] [prefix KEY] [at TS]
        \out xml                 \out takes table, json or plain
        \time maybe              invalid argument "maybe": \time takes on or off
        frobnicate               unknown command "frobnicate"; type \? to list the commands
        "get" a                  expected a command name; type \? to list the commands
        "#);
    }
}
