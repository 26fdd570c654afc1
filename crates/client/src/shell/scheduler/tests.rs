//! Tests of member ordering and error conversion.

use super::*;

fn member(urls: &[&str]) -> pdpb::Member {
    pdpb::Member {
        client_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
        ..Default::default()
    }
}

#[test]
fn members_are_ordered_by_preference_without_duplicates() {
    let mut members =
        Members { configured: vec!["a:1".into(), "b:1".into()], ..Members::default() };
    members.update(&pdpb::GetMembersResponse {
        members: vec![
            member(&["http://a:1"]),
            member(&["http://b:1", "http://b.local:1"]),
            member(&["http://c:1"]),
        ],
        leader: Some(member(&["http://c:1"])),
        ..Default::default()
    });
    assert_eq!(members.in_order(), ["c:1", "a:1", "b:1", "b.local:1"]);

    members.preferred = Some("b:1".into());
    assert_eq!(members.in_order(), ["b:1", "c:1", "a:1", "b.local:1"]);

    members.unresponsive.insert("b:1".into());
    assert_eq!(members.in_order(), ["c:1", "a:1", "b.local:1", "b:1"]);
    members.unresponsive.clear();

    // An empty member list does not clear the known addresses.
    members.update(&pdpb::GetMembersResponse::default());
    assert_eq!(members.in_order(), ["b:1", "a:1", "b.local:1", "c:1"]);
}

#[test]
fn member_list_refreshes_after_failover_and_periodically() {
    let mut members = Members::default();
    let start = Instant::now();
    assert_eq!(members.record_response("a:1", start), Some(Duration::MAX));
    assert_eq!(members.record_response("a:1", start), None);
    assert_eq!(members.record_response("b:1", start), Some(Duration::MAX));
    assert_eq!(members.record_response("b:1", start + MEMBERS_REFRESH_INTERVAL / 2), None);
    assert_eq!(
        members.record_response("b:1", start + MEMBERS_REFRESH_INTERVAL),
        Some(LEADER_PROBE_TIMEOUT)
    );
    assert_eq!(members.record_response("b:1", start + MEMBERS_REFRESH_INTERVAL), None);
}

#[test]
fn scheduler_errors_map_to_error_codes() {
    assert_eq!(
        status_to_error(&Status::failed_precondition("mismatch cluster id")).code(),
        Code::ClusterMismatch
    );
    assert_eq!(status_to_error(&Status::unimplemented("")).code(), Code::Unsupported);
    assert_eq!(
        status_to_error(&Status::unknown("internal failure")).to_string(),
        "scheduler error: internal failure"
    );

    let header = |kind: pdpb::ErrorType| pdpb::ResponseHeader {
        cluster_id: 1,
        error: Some(pdpb::Error { r#type: kind.into(), message: "why".to_owned() }),
    };
    assert_eq!(check(None), Ok(()));
    assert_eq!(check(Some(&header(pdpb::ErrorType::Ok))), Ok(()));
    assert_eq!(
        check(Some(&header(pdpb::ErrorType::NotBootstrapped))).unwrap_err().code(),
        Code::NotBootstrapped
    );
}

#[tokio::test]
async fn unreachable_error_lists_every_endpoint() {
    // Port 1 is privileged, so nothing should be listening on it.
    for (endpoints, text) in [
        (
            &["127.0.0.1:1", "http://localhost:1"][..],
            "127.0.0.1:1 connection refused, localhost:1 connection refused",
        ),
        (&[], "no endpoints given"),
    ] {
        let scheduler = Scheduler::new(endpoints, Duration::from_secs(3)).unwrap();
        let error = scheduler.ensure_cluster_id().await.unwrap_err();
        assert_eq!(error.to_string(), format!("scheduler unavailable: {text}"));
    }
}
