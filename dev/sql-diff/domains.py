"""The domains of generated values. A domain has column types and boundary values.

Some domains are SQL types. The others are the strings or numbers that give a function a meaningful
argument, such as JSON paths.
"""

from __future__ import annotations

from typing import NamedTuple


class Domain(NamedTuple):
    # The SQL type of each column, by column name.
    columns: dict[str, str]
    # SQL literals. A column that cannot hold a value stores the nearest one.
    values: list[str]
    # Turns a value into a constant of the domain's type.
    constant: str = "{}"


def _strings(*texts: str) -> list[str]:
    return ["'" + text.replace("\\", "\\\\").replace("'", "''") + "'" for text in texts]


def _integers(column: str, *values: int) -> Domain:
    return Domain({column: "BIGINT"}, [str(value) for value in values])


def _text(name: str, values: str) -> Domain:
    """Returns a domain of strings, which `values` separates with semicolons."""
    return Domain({f"{name}_text": "VARCHAR(200)"}, _strings("", *values.split(";")))


_INTEGERS = [0, 1, -1, 2, 7, 59, 60, 69, 70, 100, 366, 2024, 9999, 101, 235959, 719528, 3652424]
_INTEGERS += [240229, 20240229, 20240230, 20211031023000, 99991231235959, 1635640200, 8385959]
_INTEGERS += [n for bits in (7, 31, 53, 63) for n in (2**bits - 1, 2**bits, -(2**bits))]
_INTEGERS += [255, 2**32 - 1, 2**53 + 1, 1 - 2**63, 2**64 - 1]

_REALS = """0e0 -0e0 1e0 -1e0 0.5e0 -0.5e0 1.5e0 2.5e0 -2.5e0 0.1e0 0.49999999999999994e0 1e-7
    3.141592653589793e0 59.9999999e0 99.995e0 710e0 1e15 1e16 1e21 123456.789e0 20240229.5e0
    20240229123456.7e0 1635640200.25e0 16777217e0 9223372036854775807e0 -9223372036854775808e0
    18446744073709551615e0 3.4028234e38 1e100 1.7976931348623157e308 -1.7976931348623157e308
    2.2250738585072014e-308 5e-324"""

_DECIMALS = """0.0 1.0 -1.00 0.5 -0.5 0.05 1.5 2.5 -2.50 3.0 0.001 -0.004 99.99 99.995 59.9999995
    123456.789 999999999.999999999 1000000000.0 20240229.5 20240229235959.9999995 8385959.5
    1635640200.123456 32536771199.9999999 9223372036854775807.4 9223372036854775807.5
    -9223372036854775808.5 18446744073709551615.5 0.333333333333333333333333333333"""
_LONG_DECIMALS = ["9" * 65, "-" + "9" * 65, "9" * 35 + "." + "9" * 30, "0." + "0" * 29 + "1"]

_TIMES = """0000-00-00;0000-01-01;0001-01-01;1000-01-01;1969-12-31 23:59:59;1970-01-01 00:00:01;\
1999-12-31 23:59:59.999999;2000-01-01;2000-02-29 12:00:00.5;2018-12-31;2021-01-03;2023-01-01;\
2023-02-31;2024-00-00;2024-02-00 01:02:03;2024-01-31 13:04:05.123456;2024-02-29;\
2021-03-28 02:30:00;2021-03-14 02:30:00;2021-10-31 00:30:00;2021-10-31 01:30:00;\
2021-10-31 02:30:00;2021-11-07 05:30:00.25;2038-01-19 03:14:07;3001-01-18 23:59:59;\
9999-12-31 23:59:59.999999"""

_DURATIONS = """00:00:00;00:00:00.000001;-00:00:00.5;00:00:01;01:02:03.456789;12:00:00;\
23:59:59.999999;24:00:00;-24:00:01;100:59:59.5;838:59:59;-838:59:59"""

_DOCUMENTS = """null;true;false;0;1;-1;1.0;2.5;1e100;9223372036854775807;18446744073709551615;"";\
"a";"A ";"12abc";"2024-02-29 01:02:03";"12:30:00";"\\u00e4\\n\\"";[];{};[1];[1, 2, 3];\
[[1, 2], [3], {"a": 1}];[null, true, "a", 1.0];{"a": 1};{"a": null, "b": [1, 2]};\
{"a": {"a": 2, "b": {"c": [0]}}, "bb": "x"};{"": 0, "a b": 1, "ä": 2}"""

_WORDS = """; ;a;A;a ;a\t; a;ab;aB;abc;abcabc;b;z;ä;Ä;ß;ss;İ;ǆ;中文;😀;a😀b;a\nb;%;_;a%;\\;a,b;0;1;\
-1;1.5;12abc;2024-02-29;12:30:00;[1, 2];The quick brown fox"""

_BYTES = ["", "00", "61", "4120", "3132", "ff", "c3a4", "e4b8", "d6d0", "0500000078"]

_COLLATIONS = """utf8mb4_bin utf8mb4_general_ci utf8mb4_unicode_ci utf8mb4_0900_ai_ci
    utf8mb4_0900_bin utf8_general_ci latin1_bin ascii_bin"""

DOMAINS = {
    "int": Domain(
        {
            "i8": "TINYINT",
            "u16": "SMALLINT UNSIGNED",
            "i24": "MEDIUMINT NOT NULL",
            "i32": "INT",
            "i64": "BIGINT",
            "i64_b": "BIGINT",
            "u64": "BIGINT UNSIGNED",
            "u64_b": "BIGINT UNSIGNED",
            "yr": "YEAR",
            "bit12": "BIT(12)",
            "bit64": "BIT(64)",
        },
        [str(number) for number in _INTEGERS],
    ),
    "real": Domain(
        {"f32": "FLOAT", "f64": "DOUBLE", "f64_b": "DOUBLE", "uf64": "DOUBLE(12, 3) UNSIGNED"},
        _REALS.split(),
    ),
    "decimal": Domain(
        {
            "d4_2": "DECIMAL(4, 2)",
            "d27_7": "DECIMAL(27, 7)",
            "ud20_1": "DECIMAL(21, 1) UNSIGNED",
            "d65_0": "DECIMAL(65, 0)",
            "d65_30": "DECIMAL(65, 30)",
        },
        _DECIMALS.split() + _LONG_DECIMALS,
    ),
    "string": Domain(
        {
            **{f"s_{name}": f"VARCHAR(24) COLLATE {name}" for name in _COLLATIONS.split()},
            "ch": "CHAR(6)",
            "txt": "TEXT",
            "en": "ENUM('z', 'a', 'ab', '1', '', 'é') COLLATE utf8mb4_general_ci",
        },
        _strings(*_WORDS.split(";")),
    ),
    # TiDB pushes no expression over a SET down, so only scans read this column.
    "set": Domain({"st": "SET('b', 'a', '1')"}, _strings("", "a", "1,b", "a,b,1")),
    "binary": Domain(
        {"vb": "VARBINARY(24)", "bin4": "BINARY(4)", "bl": "BLOB"},
        [f"x'{value}'" for value in _BYTES],
    ),
    "gbk": Domain(
        {
            "gbk": "VARCHAR(24) COLLATE gbk_bin",
            "gbk_ci": "VARCHAR(24) COLLATE gbk_chinese_ci",
            "gb18030": "VARCHAR(24) COLLATE gb18030_bin",
            "gb18030_ci": "VARCHAR(24) COLLATE gb18030_chinese_ci",
        },
        _strings("", "a", "A ", "中文", "一a二", "啊", "é", "É", "12"),
    ),
    "time": Domain(
        {
            "da": "DATE",
            "dt": "DATETIME",
            "dt3": "DATETIME(3)",
            "dt6": "DATETIME(6)",
            "ts": "TIMESTAMP NULL",
            "ts6": "TIMESTAMP(6) NULL",
        },
        _strings(*_TIMES.split(";")),
        "CAST({} AS DATETIME(6))",
    ),
    "duration": Domain(
        {"tm": "TIME", "tm2": "TIME(2)", "tm6": "TIME(6)"},
        _strings(*_DURATIONS.split(";")),
        "TIME {}",
    ),
    "json": Domain(
        {"j": "JSON", "j_b": "JSON"},
        [
            *_strings(*_DOCUMENTS.split(";")),
            "CAST(DATE '2024-02-29' AS JSON)",
            "CAST(TIMESTAMP '2024-02-29 01:02:03.5' AS JSON)",
            "CAST(TIME '-01:02:03' AS JSON)",
            "CAST(x'00ff' AS JSON)",
        ],
        "CAST({} AS JSON)",
    ),
    "vector": Domain(
        {"v": "VECTOR", "v_b": "VECTOR"},
        _strings(
            "[]", "[1]", "[0,0,0]", "[1,2,3]", "[-1,0.1,1e-7]", "[3e38,3e38,1]", "[0.5,1e10,-7]"
        ),
        "VEC_FROM_TEXT({})",
    ),
    "small": _integers("small", -100, -3, -1, 0, 0, 1, 1, 1, 2, 2, 3, 4, 5, 7, 12, 59, 63, 64),
    "base": _integers("base", -36, -16, -10, 1, 2, 8, 10, 16, 36, 37),
    "length": _integers("len", -1, 0, 1, 3, 300, 16777217, 2**63 - 1),
    "seed": _integers("seed", 0, 1, -1, 2**32, 2**63 - 1),
    "number_text": _text(
        "number",
        "0;-0;1; 12 ;+7;-1.5;.5;5.;1e3;1e;1e-400;1e400;-;0x1f;ff;zz;1010;12abc;1,5;\t3;00012.50;"
        "9223372036854775807;9223372036854775808;-9223372036854775809;18446744073709551616;"
        + "9"
        * 90,
    ),
    "time_text": _text(
        "time",
        f"{_TIMES};{_DURATIONS};24-2-9;240229;20240229010203.5;2024/02/29T1.2.3;2024-02-29 25:00;"
        "2024-13-01;2024-02-29 01:02:03+05:30;2024-02-29 01:02:03Z;2024-02-29x;1 2:3:4;1234;"
        "839:00:00;12:60:00;2024-12-31 23:59:59.9999995;never",
    ),
    "json_text": _text("json", f'{_DOCUMENTS};[1,;{{a: 1}};"a;"\\x";"\\ud83d\\ude00"; 1 ;1 2;nul'),
    "interval": _text(
        "interval", "1;-1;1.5;1:2;-1 2;1 2:3;1:2:3.4;1 2:3:4.000005;1-13;1 2 3 4 5 6;x;99999999999"
    ),
    "format": _text(
        "format",
        "%Y-%m-%d %H:%i:%s.%f;%a %b %c %D %e;%h %I %k %l %p %r %T %S;%j;%M;%U %u;%V %X;%v %x;"
        "%W %w;%y%%%q;ä%",
    ),
    "path": _text(
        "path",
        '$;$.a;$.b;$.a.b;$.b[1];$[0];$[1];$[9];$[0][0];$[last];$[last-1];$[0 to 1];$."a b";'
        "$.*;$[*];$**.a;$.a[0];$[2].a;$.;a",
    ),
    "wildcard": _text("wildcard", "%;_;__;a;A%;%b%;%c;a_c;%\\%;\\_;a\\;%a%b%c;ä;_😀_;ss;a _;中%"),
    "regexp": _text(
        "regexp",
        "a;^a;c$;.;^.$;a*;b+?;(a)(b)?;a|ä;[a-c]{2};[^a];\\d+;\\w+;\\s;\\bb;[[:upper:]];^b$;a.b;"
        "(?i)B;\\p{Han};(;a{2,1};\\1",
    ),
    "match": _text("match", "i;c;m;s;ic;ci;ims;x"),
    "replacement": _text("replacement", "x;ä;\\0\\0;<\\1>;\\2;\\9;$1;\\\\;\\"),
    "uuid": _text(
        "uuid",
        "6ccd780c-baba-1026-9564-5b8c656024db;1ec9414c-232a-6b00-b3c8-9f6bdeced846;"
        "018f2d5e-7c3a-7b11-8a4e-3d2f1c0b9a87;{5f13f854-d74a-41f0-9b7a-0ae0156bd76b};"
        "6CCD780CBABA102695645B8C656024DB;00000000-0000-0000-0000-000000000000;6ccd780c",
    ),
}

NUMBERS = ["int", "real", "decimal"]
# The domains that functions return.
TYPES = [*NUMBERS, "string", "time", "duration", "json", "vector"]
# The domains that replace another in an ill-typed call.
GENERAL = [*TYPES, "binary", "gbk", "small", "number_text", "time_text", "json_text"]
# An argument of these domains is always a plain column. An arbitrary length would make huge
# strings, and RAND with a constant seed depends on the number of earlier calls.
COLUMN_ONLY = ["length", "seed"]

COLUMN_TYPES = {name: sql for domain in DOMAINS.values() for name, sql in domain.columns.items()}
