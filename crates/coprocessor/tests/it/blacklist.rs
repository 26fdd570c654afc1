//! Checks that the pushdown blacklist in `docs/clients/tidb-init.sql` lists exactly the functions
//! that the coprocessor rejects.

use std::collections::BTreeSet;

use coprocessor::{Error, Unlimited};
use prost::Message;
use proto::tipb::ScalarFuncSig;

use crate::oracle::{plan, table::all_records, value::Kind};
use crate::stored::Pairs;

const SCRIPT: &str = include_str!("../../../../docs/clients/tidb-init.sql");

/// The number of function names that the supported version of TiDB can push down to a store.
const PUSHED_FUNCTIONS: usize = 148;

/// TiDB's names of the functions that the store evaluates for at least one type, with the names of
/// their signatures. A `*` stands for each of [`TYPES`].
const FUNCTIONS: &[(&str, &str)] = &[
    ("lt", "lt*"),
    ("le", "le*"),
    ("gt", "gt*"),
    ("ge", "ge*"),
    ("eq", "eq*"),
    ("ne", "ne*"),
    ("in", "in*"),
    ("plus", "plus*"),
    ("minus", "minus* plusvectorfloat32"),
    ("mul", "multiply* multiplyintunsigned plusvectorfloat32"),
    ("div", "divide*"),
    ("unaryminus", "unaryminus*"),
    ("and", "logicaland"),
    ("or", "logicalor"),
    ("not", "unarynot*"),
    ("isnull", "*isnull"),
    ("if", "if*"),
    ("ifnull", "ifnull*"),
    ("length", "length"),
    ("strcmp", "strcmp"),
];

const TYPES: [&str; 8] =
    ["int", "real", "string", "decimal", "time", "duration", "json", "vectorfloat32"];

/// Returns whether the coprocessor knows a signature. The call has no operands, so a known
/// signature fails too, but not as unsupported.
fn is_supported(signature: ScalarFuncSig) -> bool {
    let selection = plan::selection(vec![plan::call(signature, Kind::Int, Vec::new())]);
    let request = plan::plan(vec![plan::table_scan(1, Vec::new(), false), selection], []);
    let (request, ranges) = (request.encode_to_vec().into(), [all_records(1)]);
    let result = coprocessor::select(request, &ranges, &mut Pairs::default(), &mut Unlimited);
    !matches!(result, Err(Error::Unsupported(_)))
}

/// Returns the lowercase names of the signatures that are supported, and of those that are not.
fn signatures() -> (BTreeSet<String>, BTreeSet<String>) {
    let all = (0..10_000).filter_map(|number| ScalarFuncSig::try_from(number).ok());
    let (supported, rejected): (Vec<_>, Vec<_>) = all.partition(|sig| is_supported(*sig));
    let names = |sigs: Vec<ScalarFuncSig>| {
        sigs.iter().map(|sig| sig.as_str_name().to_lowercase()).collect()
    };
    (names(supported), names(rejected))
}

fn blacklist() -> Vec<&'static str> {
    let names = SCRIPT.split("SELECT '").skip(1);
    names.map(|rest| rest.split_once('\'').unwrap().0).collect()
}

#[test]
fn blacklist_names_exactly_the_rejected_functions() {
    let (mut supported, rejected) = signatures();
    let (mut expected, mut evaluated) = (BTreeSet::new(), BTreeSet::new());
    for (function, patterns) in FUNCTIONS {
        for name in patterns.split(' ').flat_map(|pattern| TYPES.map(|ty| pattern.replace('*', ty)))
        {
            if supported.remove(&name) {
                evaluated.insert(*function);
            } else if rejected.contains(&name) {
                expected.insert(format!("{function}.{name}"));
            }
        }
    }
    assert_eq!(supported, BTreeSet::new(), "add these signatures to FUNCTIONS");
    assert_eq!(evaluated.len(), FUNCTIONS.len());

    let (signatures, functions): (BTreeSet<&str>, BTreeSet<&str>) =
        blacklist().into_iter().partition(|name| name.contains('.'));
    assert_eq!(signatures, expected.iter().map(String::as_str).collect());
    assert_eq!(&functions & &evaluated, BTreeSet::new(), "the store evaluates these functions");
    assert_eq!(functions.len() + evaluated.len(), PUSHED_FUNCTIONS);
}
