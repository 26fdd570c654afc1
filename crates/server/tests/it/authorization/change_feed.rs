//! Tests of the change feed with a caller that may only read a prefix.

use client::{WatchEvent, WatchOptions, WatchStart, changes::Start};
use proto::{
    internal::{ChangesRequest, FeedCheck, FeedPoll, change_feed_client::ChangeFeedClient},
    kvrpcpb::DeleteRangeRequest,
    tikvpb::tikv_client::TikvClient,
};
use testkit::wire;
use testkit::{WithDeadline, eventually};
use types::{Code, KeyMode, KeyRange, TimeStamp};

use super::rig::{Rig, call, prewrite};
use crate::change_feed::{Consumer, options};

#[tokio::test(flavor = "multi_thread")]
async fn limited_reader_follows_its_prefix_and_learns_no_other_key() {
    let rig = Rig::v2().await;
    let client = rig.client("reports").await;
    let wide = options(KeyMode::Txn, KeyRange::new("orders/", "p"));
    let mut feed = client.changes(wide, Start::Now).await.unwrap();
    assert_eq!(feed.next().with_deadline().await.unwrap_err().code(), Code::RoleMissing);

    // The writer commits its primary, and abandons the lock under the prefix.
    let primary = rig.key("accounts/1");
    let start_version = rig.now().await;
    for key in [&primary, &rig.key("orders/1"), &rig.key("payments/1")] {
        let request = prewrite(key, &primary, start_version, 3_600_000);
        assert_eq!(call!(rig, "write", key, Prewrite(request)).errors, []);
    }
    let commit_version = rig.now().await;
    let keys = vec![primary.clone()];
    let commit = wire::commit(None, start_version, commit_version, keys);
    assert_eq!(call!(rig, "write", &primary, Commit(commit)).error, None);

    let poll_locks = async || {
        let (context, address) = rig.route(&rig.key("orders/")).await;
        let poll = FeedPoll {
            context: Some(context),
            start_key: rig.key("orders/"),
            end_key: rig.key("orders0"),
            since: start_version,
            until_max: commit_version,
            is_fresh: true,
            ..FeedPoll::default()
        };
        let request = ChangesRequest { polls: vec![poll], ..ChangesRequest::default() };
        let mut store = ChangeFeedClient::new(rig.channel("reports", &address));
        store.changes(request).await.unwrap().into_inner().outcomes.remove(0).locks
    };
    let locks = eventually("the poll is blocked", poll_locks, |locks| locks.len() == 1).await;
    assert!(!format!("{locks:?}").contains("accounts/"), "{locks:?}");

    // A check of all keys would reveal when they are written.
    let (_, address) = rig.route(&primary).await;
    let check = Some(FeedCheck { ranges: vec![Default::default()], ..FeedCheck::default() });
    let mut store = ChangeFeedClient::new(rig.channel("reports", &address));
    let denied = store.changes(ChangesRequest { check, ..ChangesRequest::default() }).await;
    assert_eq!(denied.unwrap_err().code(), tonic::Code::PermissionDenied);

    let prefix = options(KeyMode::Txn, KeyRange::new("orders/", "orders0"));
    let start = Start::After { ts: TimeStamp(start_version), digest: None };
    assert_eq!(Consumer::start(&client, prefix, start).await.catch_up().await, "orders/1=new");

    // A watch reads the records of the deletions under its prefix, and no others.
    let mut watch = WatchOptions::prefix("orders/");
    watch.key_mode = Some(KeyMode::Txn);
    watch.start = WatchStart::After(TimeStamp(start_version).into());
    for (start, end, is_reset) in
        [("payments/1", "payments/2", false), ("orders/1", "orders/2", true)]
    {
        let (context, address) = rig.route(&rig.key(start)).await;
        let delete = DeleteRangeRequest {
            context: Some(context),
            start_key: rig.key(start),
            end_key: rig.key(end),
            notify_only: false,
        };
        let deleted = TikvClient::new(rig.channel("write", &address)).kv_delete_range(delete).await;
        assert_eq!(deleted.unwrap().into_inner(), Default::default());

        let first = client.watch(watch.clone()).await.unwrap().next().await.unwrap();
        assert_eq!(matches!(first, Some(WatchEvent::Reset(_))), is_reset, "{first:?}");
    }
    assert_eq!(
        client.range_deletions(TimeStamp::ZERO).await.unwrap_err().code(),
        Code::RoleMissing
    );
}
