"""The functions that TiDB pushes down to TiKV, as SQL templates.

A template names the domain of each argument in braces (see `domains`). `{T}` is any one domain,
the same throughout a call. `{number}` is any numeric domain, and `{any}` is any domain.
"""

from __future__ import annotations

from typing import NamedTuple


class Form(NamedTuple):
    """One way to call a function."""

    # The function's name in plans and in the blacklist.
    name: str
    # The domain of the result.
    result: str
    template: str


def _calls(result: str, names: str, *argument_lists: str) -> list[Form]:
    return [
        Form(name, result, f"{name.upper()}({arguments})")
        for name in names.split()
        for arguments in argument_lists
    ]


def _operators(result: str, operand: str, **symbols: str) -> list[Form]:
    return [
        Form(name.rstrip("_"), result, f"({operand} {symbol} {operand})")
        for name, symbol in symbols.items()
    ]


_CAST_TARGETS = {
    "int": ["SIGNED", "UNSIGNED", "YEAR"],
    "real": ["DOUBLE", "FLOAT"],
    "decimal": ["DECIMAL", "DECIMAL(4, 2)", "DECIMAL(20, 6)", "DECIMAL(65, 30)"],
    "string": ["CHAR", "CHAR(3)", "BINARY", "BINARY(5)", "CHAR CHARSET ascii", "CHAR CHARSET gbk"],
    "time": ["DATE", "DATETIME", "DATETIME(2)", "DATETIME(6)"],
    "duration": ["TIME", "TIME(2)", "TIME(6)"],
    "json": ["JSON"],
    "vector": ["VECTOR", "VECTOR(3)"],
}
_PLAIN_UNITS = "MICROSECOND SECOND MINUTE HOUR DAY WEEK MONTH QUARTER YEAR"
_COMPOUND_UNITS = """SECOND_MICROSECOND MINUTE_MICROSECOND MINUTE_SECOND HOUR_MICROSECOND
    HOUR_SECOND HOUR_MINUTE DAY_MICROSECOND DAY_SECOND DAY_MINUTE DAY_HOUR YEAR_MONTH"""
_DATE_STEPS = [
    f"{{{start}}}, INTERVAL {{{step}}} {unit}"
    for start in ("time", "time_text", "duration", "number")
    for step in ("small", "number", "interval")
    for unit in f"{_PLAIN_UNITS} {_COMPOUND_UNITS}".split()
]

FORMS = [
    # Comparisons, logic and control flow
    *_operators("int", "{T}", lt="<", le="<=", eq="=", ne="<>", ge=">=", gt=">", nulleq="<=>"),
    *_operators("int", "{any}", and_="AND", or_="OR", xor="XOR"),
    *_operators("int", "{int}", bitand="&", bitor="|", bitxor="^"),
    Form("leftshift", "int", "({int} << {small})"),
    Form("rightshift", "int", "({int} >> {small})"),
    Form("bitneg", "int", "(~{int})"),
    Form("not", "int", "(NOT {any})"),
    Form("in", "int", "({T} IN ({T}, {T}))"),
    Form("in", "int", "({T} NOT IN ({T}, {T}, {T}, {T}))"),
    Form("isnull", "int", "({any} IS NULL)"),
    Form("istrue", "int", "({any} IS TRUE)"),
    Form("isfalse", "int", "({any} IS FALSE)"),
    Form("istrue_with_null", "int", "(NOT NOT {real} OR {decimal})"),
    Form("case", "T", "(CASE WHEN {any} THEN {T} WHEN {int} THEN {T} END)"),
    Form("case", "T", "(CASE {small} WHEN {small} THEN {T} ELSE {T} END)"),
    *_calls("T", "if", "{any}, {T}, {T}"),
    *_calls("T", "ifnull coalesce", "{T}, {T}"),
    *_calls("T", "coalesce", "{T}, {T}, {T}"),
    # Casts
    *(
        Form("cast", result, f"CAST({{{source}}} AS {target})")
        for result, targets in _CAST_TARGETS.items()
        for target in targets
        for source in ("any", result)
    ),
    Form("to_binary", "string", "HEX({gbk})"),
    *_operators("int", "{gbk}", lt="<", eq="="),
    Form("like", "int", "({gbk} LIKE {gbk})"),
    Form("from_binary", "string", "CONCAT({gbk}, {binary})"),
    # Arithmetic and mathematics
    *_operators("number", "{number}", plus="+", minus="-", mul="*", div="/", mod="%"),
    *_operators("int", "{number}", intdiv="DIV"),
    *_operators("vector", "{vector}", plus="+", minus="-", mul="*"),
    Form("unaryminus", "number", "(- {number})"),
    *_calls("number", "abs ceil ceiling floor round", "{number}"),
    *_calls("int", "sign", "{number}"),
    *_calls("real", "sqrt ln log log2 log10 exp radians degrees", "{real}"),
    *_calls("real", "sin asin cos acos atan cot", "{real}"),
    *_calls("real", "log pow power atan atan2", "{real}, {real}"),
    *_calls("real", "rand", "{seed}"),
    *_calls("string", "conv", "{number_text}, {base}, {base}"),
    # Strings
    *_calls("int", "length bit_length char_length ascii crc32", "{string}"),
    *_calls("string", "upper lower reverse ltrim rtrim hex md5 sha1", "{string}"),
    *_calls("string", "hex", "{int}"),
    *_calls("int", "uncompressed_length", "{binary}"),
    *_calls("int", "strcmp", "{string}, {string}"),
    *_calls("int", "field", "{T}, {T}, {T}"),
    *_calls("string", "concat", "{any}", "{string}, {string}"),
    *_calls("string", "concat_ws replace", "{string}, {string}, {string}"),
    *_calls("string", "elt", "{small}, {string}, {string}"),
    *_calls("string", "space", "{length}"),
    *_calls("string", "right substr substring", "{string}, {small}"),
    *_calls("string", "mid substr substring", "{string}, {small}, {small}"),
    Form("like", "int", "({string} LIKE {wildcard})"),
    Form("like", "int", "({string} LIKE {wildcard} ESCAPE 'a')"),
    Form("regexp", "int", "({string} REGEXP {regexp})"),
    *_calls("int", "regexp_like", "{string}, {regexp}", "{string}, {regexp}, {match}"),
    *_calls("int", "regexp_instr", "{string}, {regexp}", "{string}, {regexp}, {small}, {small}"),
    *_calls("int", "regexp_instr", "{string}, {regexp}, 1, {small}, {small}, {match}"),
    *_calls("string", "regexp_substr", "{string}, {regexp}", "{string}, {regexp}, {small}"),
    *_calls("string", "regexp_substr", "{string}, {regexp}, 1, {small}, {match}"),
    *_calls("string", "regexp_replace", "{string}, {regexp}, {replacement}"),
    *_calls("string", "regexp_replace", "{string}, {regexp}, {string}, {small}, {small}, {match}"),
    # Dates and times
    *_calls("time", "date", "{time}"),
    *_calls("int", "year month week weekofyear dayofmonth dayofweek dayofyear", "{time}"),
    *_calls("int", "week", "{time}, {small}"),
    *_calls("int", "hour minute second microsecond time_to_sec", "{duration}", "{time}"),
    *_calls("int", "datediff", "{time}, {time}"),
    *_calls("int", "timestampdiff", *(f"{u}, {{time}}, {{time}}" for u in _PLAIN_UNITS.split())),
    *_calls("number", "unix_timestamp", "{time}", "{time_text}"),
    *_calls("string", "monthname", "{time}"),
    *_calls("string", "date_format", "{time}, {format}"),
    *_calls("string", "from_unixtime", "{number}, {format}"),
    *_calls("time", "from_unixtime", "{number}"),
    *_calls("time", "from_days", "{int}"),
    *_calls("time", "makedate", "{int}, {int}", "{small}, {small}"),
    *_calls("duration", "maketime", "{int}, {small}, {number}", "{small}, {small}, {small}"),
    *_calls("time", "date_add date_sub adddate subdate", *_DATE_STEPS),
    # JSON
    *_calls("string", "json_type json_unquote", "{json}"),
    *_calls("string", "json_unquote", "{json_text}"),
    *_calls("int", "json_valid", "{json_text}", "{any}"),
    *_calls("int", "json_length", "{json}", "{json}, {path}"),
    *_calls("int", "json_contains", "{json}, {json}", "{json}, {json}, {path}"),
    Form("json_memberof", "int", "(({any}) MEMBER OF ({json}))"),
    *_calls("json", "json_extract json_remove", "{json}, {path}", "{json}, {path}, {path}"),
    *_calls("json", "json_array", "{any}", "{any}, {any}, {json}"),
    *_calls("json", "json_object", "{string}, {any}", "{string}, {json}, {string}, {any}"),
    *_calls("json", "json_merge json_merge_patch", "{json}, {json}", "{json}, {json}, {json}"),
    *_calls(
        "json",
        "json_set json_insert json_replace json_array_append",
        "{json}, {path}, {any}",
        "{json}, {path}, {json}, {path}, {any}",
    ),
    # Vectors
    *_calls("int", "vec_dims", "{vector}"),
    *_calls("real", "vec_l2_norm", "{vector}"),
    *_calls("string", "vec_as_text", "{vector}"),
    *_calls("real", "vec_l1_distance vec_l2_distance vec_cosine_distance", "{vector}, {vector}"),
    *_calls("real", "vec_negative_inner_product", "{vector}, {vector}"),
    # UUIDs and the clock. The templates hide the parts of a result that vary between two calls.
    *_calls("int", "uuid_version", "{uuid}"),
    *_calls("decimal", "uuid_timestamp", "{uuid}"),
    Form("uuid", "int", "(LENGTH(UUID()) + UUID_VERSION(UUID()) + {small})"),
    Form("sysdate", "int", "(LENGTH(SYSDATE(3)) + (SYSDATE() > '2020-01-01') + {small})"),
]

FUNCTIONS = sorted({form.name for form in FORMS})

# TiDB pushes a projection down only if each of its expressions calls one of these functions.
PROJECTED = [f"json_{x}" for x in ("type", "valid", "length", "contains", "extract", "memberof")]

AGGREGATES = ["count", "sum", "avg", "min", "max", "bit_and", "bit_or", "bit_xor"]

# The names that stop all pushdown of expressions. TiDB also lists the last three as pushed, but it
# folds PI() into a constant, and the other two have no signature. In the blacklist, "div" means
# integer division, and "/" means the function that plans call "div".
BLACKLIST = [*FUNCTIONS, *AGGREGATES, "/", "firstrow", "pi", "period_add", "period_diff"]
