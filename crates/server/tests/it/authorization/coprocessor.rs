//! Tests which roles may use the coprocessor cache.

use proto::coprocessor::{KeyRange, Request};
use testkit::eventually;

use super::rig::{Rig, call};
use crate::coprocessor::plan;

#[tokio::test(flavor = "multi_thread")]
async fn caller_with_a_prefix_learns_no_cache_version() {
    let rig = Rig::v1().await;
    let start = rig.key("orders/1");
    let request = Request {
        tp: 103,
        data: plan(),
        ranges: vec![KeyRange { start: start.clone(), end: rig.key("orders/9") }],
        start_ts: rig.now().await,
        is_cache_enabled: true,
        ..Request::default()
    };

    let unlimited = async || call!(rig, "read", &start, Coprocessor(request.clone()));
    let cached = eventually("a reader may cache", unlimited, |got| got.can_be_cached).await;

    let request = Request { cache_if_match_version: cached.cache_last_version, ..request };
    let limited = call!(rig, "reports", &start, Coprocessor(request));
    assert_eq!((&limited.other_error[..], limited.cache_last_version), ("", 0));
    assert!(!limited.is_cache_hit && !limited.can_be_cached);
}
