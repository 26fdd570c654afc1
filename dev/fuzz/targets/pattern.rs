//! Fuzzes the patterns of LIKE and of the regular expression functions, in several collations.
#![no_main]

#[path = "../../../crates/coprocessor/tests/it/stored.rs"]
mod stored;

use coprocessor::codec::{key::record_key, row::RowWriter};
use prost::Message as _;
use proto::tipb::{Expr, ExprType, FieldType, ScalarFuncSig as Sig};
use sql_oracle::{plan, table::all_records};

const COLLATIONS: [i32; 6] = [-46, -45, -63, -224, -255, -28];

libfuzzer_sys::fuzz_target!(|input: (u8, u8, u8, [&[u8]; 4])| {
    let (function, collation, number, strings) = input;
    let collate = Some(COLLATIONS[usize::from(collation) % COLLATIONS.len()]);
    let node = |tp: ExprType, result: mysql_types::FieldType| Expr {
        tp: Some(tp.into()),
        field_type: Some(FieldType {
            tp: Some(result.code().into()),
            collate,
            ..Default::default()
        }),
        ..Expr::default()
    };

    let int = mysql_types::FieldType::BigInt;
    let string = mysql_types::FieldType::Blob;
    let [flags, replacement, text, pattern] =
        strings.map(|it| Expr { val: Some(it.to_vec().into()), ..node(ExprType::String, string) });
    let number = plan::int(number.into());
    let (sig, result, children) = match function % 4 {
        0 => (Sig::LikeSig, int, vec![text, pattern, number]),
        1 => (Sig::RegexpLikeSig, int, vec![text, pattern, flags]),
        2 => (Sig::RegexpInStrSig, int, vec![text, pattern, number]),
        _ => (Sig::RegexpReplaceSig, string, vec![text, pattern, replacement]),
    };
    let call = Expr { sig: Some(sig.into()), children, ..node(ExprType::ScalarFunc, result) };

    let executors = vec![plan::table_scan(1, Vec::new(), false), plan::projection(vec![call])];
    let mut request = plan::plan(executors, [0]);
    request.time_zone_name = Some("UTC".to_owned());

    let mut source = stored::Pairs::default();
    source.all.insert(record_key(1, 1), RowWriter::new().finish());
    let request = request.encode_to_vec().into();
    let result =
        coprocessor::select(request, &[all_records(1)], &mut source, &mut stored::Quota(64 << 20));
    assert!(!matches!(result, Err(coprocessor::Error::Invalid(_))), "{result:?}");
});
