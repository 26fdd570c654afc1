//! Converts between etcd's protobuf messages and the types of `scheduler::etcd`.

use std::sync::Arc;

use proto::{
    etcdserverpb::{
        self as pb, ResponseHeader,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{self, SortOrder},
        request_op::Request,
        response_op::Response,
    },
    mvccpb,
};
use scheduler::etcd::{
    Compare, Delete, Event, Field, KeyValue, Keys, Op, Outcome, Put, Range, Rejection, Relation,
    Sort, SortTarget, Txn,
};
use tonic::{Code, Status};

/// Returns the status that etcd uses for a rejection.
pub(super) fn rejected(rejection: Rejection) -> Status {
    let code = match rejection {
        Rejection::EmptyKey
        | Rejection::KeyNotFound
        | Rejection::TooManyOps
        | Rejection::TooManyNestedOps
        | Rejection::DuplicateKey
        | Rejection::RequestTooLarge
        | Rejection::KeyTooLarge { .. }
        | Rejection::EmptyWatchRange
        | Rejection::DuplicateWatchId
        | Rejection::SafePointView => Code::InvalidArgument,
        Rejection::Compacted | Rejection::FutureRevision | Rejection::TtlTooLarge => {
            Code::OutOfRange
        }
        Rejection::NoSpace
        | Rejection::ResponseTooLarge
        | Rejection::TooExpensive
        | Rejection::TooManyLeases
        | Rejection::TooManyWatchers => Code::ResourceExhausted,
        Rejection::LeaseNotFound => Code::NotFound,
        Rejection::LeaseExists => Code::FailedPrecondition,
        Rejection::NotBootstrapped => Code::Unavailable,
    };
    Status::new(code, rejection.to_string())
}

pub(super) fn range(request: &pb::RangeRequest) -> Result<Range, Status> {
    let invalid_sort = |_| Status::invalid_argument("etcdserver: invalid sort option");
    let target = match request.sort_target.try_into().map_err(invalid_sort)? {
        range_request::SortTarget::Key => SortTarget::Key,
        range_request::SortTarget::Version => SortTarget::Version,
        range_request::SortTarget::Create => SortTarget::Create,
        range_request::SortTarget::Mod => SortTarget::Mod,
        range_request::SortTarget::Value => SortTarget::Value,
    };
    let sort = match request.sort_order.try_into().map_err(invalid_sort)? {
        SortOrder::None | SortOrder::Ascend => Sort::Ascending(target),
        SortOrder::Descend => Sort::Descending(target),
    };

    let between = |min, max| min..=if max == 0 { i64::MAX } else { max };
    // `serializable` permits a stale read. A linearizable read also satisfies it.
    Ok(Range {
        keys: Keys { start: request.key.clone(), end: request.range_end.clone() },
        revision: Some(request.revision).filter(|&revision| revision > 0),
        created: between(request.min_create_revision, request.max_create_revision),
        modified: between(request.min_mod_revision, request.max_mod_revision),
        sort,
        limit: request.limit.try_into().ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX),
        keys_only: request.keys_only,
        count_only: request.count_only,
    })
}

pub(super) fn put(request: &pb::PutRequest) -> Result<Put, Status> {
    if request.ignore_value && !request.value.is_empty() {
        return Err(Status::invalid_argument("etcdserver: value is provided"));
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Status::invalid_argument("etcdserver: lease is provided"));
    }
    Ok(Put {
        key: request.key.clone(),
        value: (!request.ignore_value).then(|| request.value.clone()),
        lease: (!request.ignore_lease).then_some(request.lease),
        prev_kv: request.prev_kv,
    })
}

pub(super) fn delete(request: &pb::DeleteRangeRequest) -> Delete {
    let keys = Keys { start: request.key.clone(), end: request.range_end.clone() };
    Delete { keys, prev_kv: request.prev_kv }
}

pub(super) fn txn(request: &pb::TxnRequest) -> Result<Txn, Status> {
    Ok(Txn {
        compares: request.compare.iter().map(compare).collect::<Result<_, _>>()?,
        success: request.success.iter().map(op).collect::<Result<_, _>>()?,
        failure: request.failure.iter().map(op).collect::<Result<_, _>>()?,
    })
}

fn op(op: &pb::RequestOp) -> Result<Op, Status> {
    Ok(match &op.request {
        Some(Request::RequestRange(request)) => Op::Range(range(request)?),
        Some(Request::RequestPut(request)) => Op::Put(put(request)?),
        Some(Request::RequestDeleteRange(request)) => Op::Delete(delete(request)),
        Some(Request::RequestTxn(request)) => Op::Txn(txn(request)?),
        None => return Err(rejected(Rejection::KeyNotFound)),
    })
}

fn compare(compare: &pb::Compare) -> Result<Compare, Status> {
    let relation = match compare.result.try_into() {
        Ok(CompareResult::Equal) => Relation::Equal,
        Ok(CompareResult::NotEqual) => Relation::NotEqual,
        Ok(CompareResult::Less) => Relation::Less,
        Ok(CompareResult::Greater) => Relation::Greater,
        Err(_) => return Err(unsupported("comparison result", compare.result)),
    };

    let target = compare.target.try_into();
    let target = target.map_err(|_| unsupported("comparison target", compare.target))?;
    // As in etcd, an operand that is missing or of another kind counts as zero.
    let field = match (target, compare.target_union.clone()) {
        (CompareTarget::Version, Some(TargetUnion::Version(version))) => Field::Version(version),
        (CompareTarget::Version, _) => Field::Version(0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(at))) => Field::Create(at),
        (CompareTarget::Create, _) => Field::Create(0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(at))) => Field::Mod(at),
        (CompareTarget::Mod, _) => Field::Mod(0),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => Field::Value(value),
        (CompareTarget::Value, _) => Field::Value(types::Bytes::new()),
        (CompareTarget::Lease, Some(TargetUnion::Lease(lease))) => Field::Lease(lease),
        (CompareTarget::Lease, _) => Field::Lease(0),
    };

    let keys = Keys { start: compare.key.clone(), end: compare.range_end.clone() };
    Ok(Compare { keys, relation, field })
}

pub(super) fn unsupported(what: &str, value: i32) -> Status {
    Status::invalid_argument(format!("{what} {value} is not supported"))
}

/// Converts an outcome. As in etcd, the headers inside a transaction have only a revision.
pub(super) fn response(outcome: Outcome) -> Response {
    let header = |revision| Some(ResponseHeader { revision, ..ResponseHeader::default() });
    let all = |kvs: Vec<Arc<KeyValue>>| kvs.iter().map(|kv| key_value(kv)).collect();
    let int = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);

    match outcome {
        Outcome::Range { revision, kvs, count, more } => {
            let header = header(revision);
            let kvs = all(kvs);
            let count = int(count);
            Response::ResponseRange(pb::RangeResponse { header, kvs, more, count })
        }
        Outcome::Put { revision, prev_kv } => {
            let prev_kv = prev_kv.as_deref().map(key_value);
            Response::ResponsePut(pb::PutResponse { header: header(revision), prev_kv })
        }
        Outcome::Delete { revision, deleted, prev_kvs } => {
            let header = header(revision);
            let deleted = int(deleted);
            let prev_kvs = all(prev_kvs);
            Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, deleted, prev_kvs })
        }
        Outcome::Txn { succeeded, outcomes } => {
            let op = |outcome| pb::ResponseOp { response: Some(response(outcome)) };
            let responses = outcomes.into_iter().map(op).collect();
            Response::ResponseTxn(pb::TxnResponse { header: header(0), succeeded, responses })
        }
    }
}

pub(super) fn key_value(kv: &KeyValue) -> mvccpb::KeyValue {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = kv.clone();
    mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease }
}

pub(super) fn event(event: &Event) -> mvccpb::Event {
    use mvccpb::event::EventType;
    let kind = if event.is_delete() { EventType::Delete } else { EventType::Put };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(key_value(&event.kv)),
        prev_kv: event.prev_kv.as_deref().map(key_value),
    }
}
