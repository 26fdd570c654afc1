//! Tests that the transactional keys of a standby expire as of its checkpoint, until it is promoted.

use backup::{
    Placement,
    standby::{self, Notice},
};
use tinykv::ApiMode;
use types::{
    Deadline,
    standby::{CLOSED_BIT, Phase, Standby},
    sync::Mutex,
};

use super::{Sites, has_loaded, set_state, state};
use crate::backup::{
    cluster,
    deadlines::{assert_deadlines, distant, put_briefly, put_until, wait_past},
    local_repository, restore_newest, take_backup, tinykv,
};

fn suspended(deadline: Option<Deadline>) -> Option<Deadline> {
    deadline.map(Deadline::suspend)
}

/// Backs up `keys` while they are live, and waits until both clusters have passed their deadline.
async fn back_up_and_outlive(sites: &Sites, keys: &[&str]) -> Option<Deadline> {
    let back_up = async || {
        sites.back_up().await;
        sites.last_ts().await
    };
    let deadline = put_briefly(&sites.source, keys, back_up).await;
    wait_past(&sites.source, deadline).await;
    wait_past(&sites.target, deadline).await;
    Some(deadline)
}

#[tokio::test]
async fn lagging_standby_keeps_a_key_until_its_renewal_or_expiry_arrives() {
    // The keys arrive either in the base or in a later step.
    for is_in_base in [true, false] {
        let sites = Sites::start(ApiMode::V2).await;
        if !is_in_base {
            sites.back_up().await;
            sites.replay().await;
        }
        let deadline = suspended(back_up_and_outlive(&sites, &["lapsed", "renewed"]).await);
        assert_eq!(has_loaded(&sites.replay().await), is_in_base);
        assert_deadlines(&sites.target, &[("lapsed", deadline), ("renewed", deadline)]).await;
        sites.assert_at_checkpoint().await;

        put_until(&sites.source, "renewed", distant(1)).await;
        sites.back_up().await;
        sites.replay().await;
        assert_deadlines(&sites.target, &[("renewed", suspended(distant(1)))]).await;

        assert!(!sites.promote().await.unwrap().has_deadlines);
        assert_deadlines(&sites.target, &[("renewed", distant(1))]).await;
    }
}

#[tokio::test]
async fn newer_base_removes_the_keys_that_expired_in_a_gap() {
    let sites = Sites::start(ApiMode::V1).await;
    put_until(&sites.source, "lease", distant(1)).await;
    back_up_and_outlive(&sites, &["lapsed"]).await;
    sites.replay().await;

    std::fs::remove_dir_all(sites.dir.path().join("logs")).unwrap();
    put_until(&sites.source, "lease", distant(2)).await;
    sites.back_up().await;
    assert!(has_loaded(&sites.replay().await));
    assert_deadlines(&sites.target, &[("lease", suspended(distant(2)))]).await;
}

#[tokio::test]
async fn forced_promotion_finishes_an_interrupted_one_without_the_backup() {
    let sites = Sites::start(ApiMode::V2).await;
    for key in ["first", "second"] {
        put_until(&sites.source, key, distant(1)).await;
    }
    back_up_and_outlive(&sites, &["lapsed"]).await;
    sites.replay().await;

    // A promotion has died after its first batch.
    let interrupt = |state: &mut Standby| {
        state.phase = Phase::Promoting;
        state.token |= CLOSED_BIT;
    };
    set_state(&sites.target, interrupt).await;
    let promotion = sites.target.with_standby_token(state(&sites.target).await.token);
    put_until(&promotion, "first", distant(1)).await;

    std::fs::remove_dir_all(sites.dir.path()).unwrap();
    assert!(standby::force_promote(&sites.target, &drop).await.unwrap().is_consistent());
    assert_deadlines(&sites.target, &[("first", distant(1)), ("second", distant(1))]).await;
}

#[tokio::test]
async fn forced_promotion_resumes_the_deadlines_of_a_forgotten_standby() {
    let sites = Sites::start(ApiMode::V1).await;
    put_until(&sites.source, "lease", distant(1)).await;
    sites.back_up().await;
    sites.replay().await;

    // A rebuilt scheduler has no standby state.
    let forget = |state: &mut Standby| {
        state.phase = Phase::Off;
        state.token = 0;
        state.has_deadlines = false;
    };
    set_state(&sites.target, forget).await;
    assert_eq!(standby::force_promote(&sites.target, &drop).await.unwrap().phase, Phase::Off);
    assert_deadlines(&sites.target, &[("lease", distant(1))]).await;
    super::assert_rejected(standby::force_promote(&sites.target, &drop).await, "not a standby");
}

#[tokio::test]
async fn promotion_scans_only_a_standby_that_has_held_a_deadline() {
    for deadline in [None, distant(1)] {
        let sites = Sites::start(ApiMode::V1).await;
        sites.write(1, "base").await;
        sites.replay().await;
        // Only the promotion replays this key.
        put_until(&sites.source, "last", deadline).await;
        sites.back_up().await;

        let has_scanned = Mutex::new(false);
        let report = |notice| *has_scanned.lock() |= matches!(notice, Notice::ResumingDeadlines);
        standby::promote(&sites.target, &sites.repository, Placement::Force, &report)
            .await
            .unwrap();
        assert_eq!(*has_scanned.lock(), deadline.is_some());
        assert_deadlines(&sites.target, &[("key/0000", None), ("last", deadline)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_export_and_copy_of_a_standby_have_the_real_expiry_times() {
    let sites = Sites::start(ApiMode::V1).await;
    put_until(&sites.source, "lease", distant(1)).await;
    back_up_and_outlive(&sites, &["lapsed"]).await;
    sites.replay().await;

    let export = ["export", "--prefix", "lease"];
    assert_eq!(tinykv(&sites.standby, &export), tinykv(&sites.primary, &export));

    let repository = local_repository(&sites.dir.path().join("copy"));
    take_backup(&sites.target, &repository).await.unwrap();
    let (_cluster, restored) = cluster(ApiMode::V1).await;
    restore_newest(&restored, &repository, Default::default()).await.unwrap();
    assert_deadlines(&restored, &[("lease", distant(1))]).await;

    let (target, copied) = cluster(ApiMode::V1).await;
    tinykv(&target, &["copy", "--from", &sites.standby.endpoints().join(",")]);
    assert_deadlines(&copied, &[("lease", distant(1))]).await;
}
