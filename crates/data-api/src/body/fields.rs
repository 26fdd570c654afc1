//! The fields of the request bodies, as `openapi.json` describes them.
//!
//! The body of a route repeats the fields of its operation, because serde cannot reject the unknown
//! fields of a flattened struct. In an `Option<Option<_>>`, an explicit null is `Some(None)`.
//! `Option::deserialize` makes a field required, so that only an explicit null means "none".

use serde::Deserialize;

use super::json::{Decimal, List, Object, not_null};
use crate::{encoding::Encoding, txn::Relation};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ScanBody {
    pub(super) prefix: String,
    pub(super) start: String,
    pub(super) end: String,
    #[serde(deserialize_with = "not_null")]
    pub(super) limit: Option<f64>,
    pub(super) reverse: bool,
    pub(super) keys_only: bool,
    pub(super) cursor: Option<String>,
    pub(super) at: Option<Decimal>,
    pub(super) versions: bool,
    pub(super) encoding: Encoding,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct CountBody {
    pub(super) prefix: String,
    pub(super) start: String,
    pub(super) end: String,
    pub(super) at: Option<Decimal>,
    pub(super) encoding: Encoding,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CasBody {
    pub(super) key: String,
    #[serde(default, deserialize_with = "not_null")]
    pub(super) expected: Option<Option<String>>,
    #[serde(default, deserialize_with = "not_null")]
    pub(super) version: Option<Option<Decimal>>,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) value: Option<String>,
    pub(super) ttl: Option<f64>,
    #[serde(default)]
    pub(super) encoding: Encoding,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AddBody {
    pub(super) key: String,
    #[serde(default, deserialize_with = "not_null")]
    pub(super) delta: Option<Decimal>,
    pub(super) ttl: Option<f64>,
    #[serde(default)]
    pub(super) encoding: Encoding,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SetTtlBody {
    pub(super) key: String,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) ttl: Option<f64>,
    #[serde(default)]
    pub(super) encoding: Encoding,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct DeleteRangeBody {
    pub(super) prefix: String,
    pub(super) start: String,
    pub(super) end: String,
    pub(super) all: bool,
    #[serde(deserialize_with = "not_null")]
    pub(super) limit: Option<f64>,
    pub(super) encoding: Encoding,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TxnBody {
    pub(super) compare: List<ComparisonBody>,
    pub(super) success: List<OpBody>,
    pub(super) failure: List<OpBody>,
    pub(super) versions: bool,
    pub(super) encoding: Encoding,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ComparisonBody {
    #[serde(deserialize_with = "not_null")]
    pub(super) key: Option<String>,
    #[serde(deserialize_with = "not_null")]
    pub(super) op: Option<Relation>,
    #[serde(deserialize_with = "not_null")]
    pub(super) value: Option<Option<String>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) version: Option<Option<Decimal>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) prefix: Option<String>,
    #[serde(deserialize_with = "not_null")]
    pub(super) start: Option<String>,
    #[serde(deserialize_with = "not_null")]
    pub(super) end: Option<String>,
    #[serde(deserialize_with = "not_null")]
    pub(super) digest: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct OpBody {
    #[serde(deserialize_with = "not_null")]
    pub(super) get: Option<Object<KeyOp>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) put: Option<Object<PutOp>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) delete: Option<Object<KeyOp>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) add: Option<Object<AddOp>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) set_ttl: Option<Object<SetTtlOp>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) scan: Option<Object<ScanOp>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) count: Option<Object<RangeOp>>,
    #[serde(deserialize_with = "not_null")]
    pub(super) delete_range: Option<Object<DeleteRangeOp>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeyOp {
    pub(super) key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PutOp {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) ttl: Option<f64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AddOp {
    pub(super) key: String,
    #[serde(default, deserialize_with = "not_null")]
    pub(super) delta: Option<Decimal>,
    pub(super) ttl: Option<f64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SetTtlOp {
    pub(super) key: String,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) ttl: Option<f64>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ScanOp {
    pub(super) prefix: String,
    pub(super) start: String,
    pub(super) end: String,
    #[serde(deserialize_with = "not_null")]
    pub(super) limit: Option<f64>,
    pub(super) reverse: bool,
    pub(super) keys_only: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RangeOp {
    pub(super) prefix: String,
    pub(super) start: String,
    pub(super) end: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct DeleteRangeOp {
    pub(super) prefix: String,
    pub(super) start: String,
    pub(super) end: String,
    pub(super) all: bool,
}
