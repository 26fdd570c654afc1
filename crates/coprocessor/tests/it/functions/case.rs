//! Parses the line of a case.

use mysql_types::{FieldFlags, FieldType as SqlType};
use proto::tipb::{DagRequest, FieldType, ScalarFuncSig};

use super::literal;

pub(super) type Parsed<T> = Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) call: Call,
    /// The request's options, without executors.
    pub(super) options: DagRequest,
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) signature: ScalarFuncSig,
    pub(super) operands: Vec<Operand>,
    pub(super) result: Option<FieldType>,
    pub(super) is_in_union: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Operand {
    Call(Call),
    /// A column or a constant. The value is an encoded datum, or `None` for NULL.
    Leaf {
        field_type: FieldType,
        value: Option<Vec<u8>>,
        is_constant: bool,
    },
}

/// The statement flags that TiDB sends in its default SQL mode.
pub(super) const STATEMENTS: [(&str, u64); 4] =
    [("select", 482), ("insert", 8), ("update", 16), ("ignore", 1 + 128 + 256)];

const BINARY: i32 = -63;
const UTF8MB4_BIN: i32 = -46;

const COLLATIONS: [(&str, i32); 16] = [
    ("binary", 63),
    ("utf8mb4_bin", 46),
    ("utf8_bin", 83),
    ("latin1_bin", 47),
    ("ascii_bin", 65),
    ("utf8mb4_0900_bin", 309),
    ("utf8mb4_general_ci", 45),
    ("utf8_general_ci", 33),
    ("utf8mb4_unicode_ci", 224),
    ("utf8_unicode_ci", 192),
    ("utf8mb4_0900_ai_ci", 255),
    ("gbk_bin", 87),
    ("gbk_chinese_ci", 28),
    ("gb18030_bin", 249),
    ("gb18030_chinese_ci", 248),
    ("latin1_swedish_ci", 8),
];

const FLAGS: [(&str, FieldFlags); 7] = [
    ("unsigned", FieldFlags::UNSIGNED),
    ("binary_flag", FieldFlags::BINARY),
    ("zerofill", FieldFlags::ZEROFILL),
    ("not_null", FieldFlags::NOT_NULL),
    ("boolean", FieldFlags::BOOLEAN),
    ("parse_to_json", FieldFlags::PARSE_TO_JSON),
    ("enum_as_int", FieldFlags::ENUM_SET_AS_INT),
];

impl Case {
    /// Returns a case of a `SELECT` in UTC.
    pub(super) fn of(call: Call) -> Case {
        let flags = Some(STATEMENTS[0].1);
        let time_zone_name = Some("UTC".into());
        Case { call, options: DagRequest { flags, time_zone_name, ..DagRequest::default() } }
    }

    /// Parses a case. Also returns the rest of the line, which is empty or starts with `=>`.
    pub(super) fn parse(line: &str) -> Parsed<(Case, &str)> {
        let mut parser = Parser(line);
        let mut case = Case::of(parser.call()?);

        let options = &mut case.options;
        while !parser.0.trim_start().is_empty() && !parser.0.trim_start().starts_with("=>") {
            let name = parser.word();
            parser.expect("=")?;
            let value = parser.take_while(|c| c != ' ');
            match name {
                "flags" => {
                    options.flags =
                        Some(find(&STATEMENTS, value).map_or_else(|| value.parse(), Ok)?);
                }
                "mode" => options.sql_mode = Some(value.parse()?),
                "div" => options.div_precision_increment = Some(value.parse()?),
                "packet" => options.max_allowed_packet = Some(value.parse()?),
                "tz" if value.starts_with(['+', '-']) => {
                    options.time_zone_name = None;
                    options.time_zone_offset = Some(literal::nanos(value)? / 1_000_000_000);
                }
                "tz" => options.time_zone_name = Some(value.into()),
                _ => return Err(format!("unknown option {name}").into()),
            }
        }
        Ok((case, parser.0.trim_start()))
    }
}

/// The unread part of a line.
struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    fn call(&mut self) -> Parsed<Call> {
        let name = self.word();
        let signature = signature(name).ok_or_else(|| format!("unknown signature {name}"))?;
        let operands = self.list(Parser::operand)?;
        let result = self.eat("as ").then(|| self.field_type()).transpose()?;
        Ok(Call { signature, operands, result, is_in_union: self.eat("union") })
    }

    fn operand(&mut self) -> Parsed<Operand> {
        if self.0.trim_start().starts_with(char::is_uppercase) {
            return self.call().map(Operand::Call);
        }
        let is_constant = self.eat("const ");
        let mut field_type = self.field_type()?;
        let value = if self.eat("NULL") {
            None
        } else if self.eat("x'") {
            let bytes = crate::codec::hex(self.take_while(|c| c != '\''));
            self.expect("'")?;
            Some(literal::stored(&field_type, &bytes))
        } else {
            Some(literal::parse(&mut field_type, &self.text()?)?)
        };
        Ok(Operand::Leaf { field_type, value, is_constant })
    }

    fn field_type(&mut self) -> Parsed<FieldType> {
        let name = self.word();
        let (sql_type, flags, mut collation) = match name {
            "int" => (SqlType::BigInt.code(), FieldFlags::BINARY, BINARY),
            "uint" => (SqlType::BigInt.code(), FieldFlags::BINARY | FieldFlags::UNSIGNED, BINARY),
            "tinyint" => (1, FieldFlags::BINARY, BINARY),
            "year" => (SqlType::Year.code(), FieldFlags::UNSIGNED, BINARY),
            "bit" => (SqlType::Bit.code(), FieldFlags::UNSIGNED, BINARY),
            "enum" => (SqlType::Enum.code(), FieldFlags::default(), UTF8MB4_BIN),
            "set" => (SqlType::Set.code(), FieldFlags::default(), UTF8MB4_BIN),
            "real" => (SqlType::Double.code(), FieldFlags::BINARY, BINARY),
            "float" => (4, FieldFlags::BINARY, BINARY),
            "decimal" => (SqlType::Decimal.code(), FieldFlags::BINARY, BINARY),
            "text" => (SqlType::VarString.code(), FieldFlags::default(), UTF8MB4_BIN),
            "char" => (254, FieldFlags::default(), UTF8MB4_BIN),
            "blob" => (SqlType::VarString.code(), FieldFlags::BINARY, BINARY),
            "binary" => (254, FieldFlags::BINARY, BINARY),
            "date" => (10, FieldFlags::BINARY, BINARY),
            "datetime" => (SqlType::DateTime.code(), FieldFlags::BINARY, BINARY),
            "timestamp" => (7, FieldFlags::BINARY, BINARY),
            "time" => (SqlType::Duration.code(), FieldFlags::BINARY, BINARY),
            "json" => (SqlType::Json.code(), FieldFlags::BINARY, UTF8MB4_BIN),
            "vector" => (SqlType::Vector.code(), FieldFlags::BINARY, BINARY),
            _ => return Err(format!("unknown type {name}").into()),
        };

        let mut field_type = FieldType { tp: Some(sql_type.into()), ..FieldType::default() };
        if self.0.starts_with('(') {
            let text = |parser: &mut Parser<'a>| Ok(String::from_utf8(parser.text()?)?);
            match (name, &self.list(text)?[..]) {
                ("enum" | "set", elements) => field_type.elems = elements.into(),
                ("datetime" | "timestamp" | "time", [fsp]) => {
                    field_type.decimal = Some(fsp.parse()?);
                }
                (_, [flen]) => field_type.flen = Some(flen.parse()?),
                (_, [flen, decimal]) => {
                    field_type.flen = Some(flen.parse()?);
                    field_type.decimal = Some(decimal.parse()?);
                }
                _ => return Err(format!("wrong number of parameters for {name}").into()),
            }
        }

        let mut flags = flags;
        while self.eat("/") {
            let modifier = self.word();
            match (find(&FLAGS, modifier), find(&COLLATIONS, modifier)) {
                (Some(flag), _) => flags = flags | flag,
                (_, Some(id)) => collation = -id,
                _ => return Err(format!("unknown modifier {modifier}").into()),
            }
        }
        Ok(FieldType { flag: Some(flags.0), collate: Some(collation), ..field_type })
    }

    /// Parses a number or a quoted string.
    fn text(&mut self) -> Parsed<Vec<u8>> {
        if !self.eat("'") {
            return Ok(self.take_while(|c| !",) ".contains(c)).into());
        }

        let mut text = Vec::new();
        let mut rest = self.0.as_bytes();
        loop {
            let (byte, len) = match rest {
                [b'\'', ..] => break,
                [b'\\', b'x', high, low, ..] => {
                    (u8::from_str_radix(str::from_utf8(&[*high, *low])?, 16)?, 4)
                }
                [b'\\', b'n', ..] => (b'\n', 2),
                [b'\\', b'r', ..] => (b'\r', 2),
                [b'\\', b't', ..] => (b'\t', 2),
                [b'\\', b'0', ..] => (0, 2),
                [b'\\', byte @ (b'\\' | b'\''), ..] => (*byte, 2),
                [byte, ..] => (*byte, 1),
                [] => return Err("unterminated string".into()),
            };
            text.push(byte);
            rest = &rest[len..];
        }

        self.0 = &self.0[self.0.len() - rest.len() + 1..];
        Ok(text)
    }

    fn list<T>(&mut self, item: impl Fn(&mut Parser<'a>) -> Parsed<T>) -> Parsed<Vec<T>> {
        self.expect("(")?;
        let mut items = Vec::new();
        while !self.eat(")") {
            if !items.is_empty() {
                self.expect(",")?;
            }
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn word(&mut self) -> &'a str {
        self.take_while(|c| c.is_ascii_alphanumeric() || c == '_')
    }

    fn take_while(&mut self, matches: impl Fn(char) -> bool) -> &'a str {
        let text = self.0.trim_start();
        let (taken, rest) = text.split_at(text.find(|c| !matches(c)).unwrap_or(text.len()));
        self.0 = rest;
        taken
    }

    fn eat(&mut self, token: &str) -> bool {
        self.0.trim_start().strip_prefix(token).map(|rest| self.0 = rest).is_some()
    }

    fn expect(&mut self, token: &str) -> Parsed<()> {
        if self.eat(token) { Ok(()) } else { Err(format!("expected {token} at {}", self.0).into()) }
    }
}

/// Finds a signature by its protobuf name or its Rust name.
fn signature(name: &str) -> Option<ScalarFuncSig> {
    ScalarFuncSig::from_str_name(name).or_else(|| {
        let mut all = (0..10_000).filter_map(|code| ScalarFuncSig::try_from(code).ok());
        all.find(|signature| signature.as_str_name().eq_ignore_ascii_case(name))
    })
}

fn find<T: Copy>(table: &[(&str, T)], name: &str) -> Option<T> {
    table.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
}
