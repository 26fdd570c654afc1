//! Tests of the roles and key prefixes in the etcd API, including the keys of resource groups.

use client::{Security, dial::Dialer};
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, RequestOp, TxnRequest,
    kv_client::KvClient, lease_client::LeaseClient, request_op::Request,
};
use server::{Roles, Server};
use tls::authority::Purpose;
use tonic::{Code, Status};

use super::with_roles;
use crate::{
    encrypted::{TIMEOUT, TestCa, config, today},
    etcd::{SAFE_POINT, get, one_key, put, status, watch},
    resource_groups::{Groups, PREFIX, group},
};

fn is_denied<T>(result: Result<T, Status>) -> bool {
    result.is_err_and(|status| status.code() == Code::PermissionDenied)
}

/// One of the two members forwards each call, and must not lend it the role `peer`.
#[tokio::test(flavor = "multi_thread")]
async fn roles_and_prefixes_apply_on_every_member() {
    let ca = TestCa::new();
    let first = with_roles(&ca, "one = \"write /one/\"\ntwo = \"write /two/\"\n", |_| {}).await;
    let mut joining = config();
    ca.enable_tls(&mut joining);
    joining.security.roles_path = ca.dir().join("roles.toml");
    joining.scheduler.join = vec![first.ready().scheduler.unwrap().to_string()];
    let second = Server::start(joining, Roles { scheduler: true, store: false }).await.unwrap();

    for server in [&first, &second] {
        let address = server.ready().scheduler.unwrap().to_string();
        let [read, write, admin, one, two] = ["read", "write", "admin", "one", "two"].map(|name| {
            let security = Security::open(ca.issue(name, Purpose::Client, today())).unwrap();
            Dialer::to(&address, TIMEOUT, &security).unwrap().connect_lazy()
        });
        put(&write, "/two/key", "2").await.unwrap();
        put(&one, "/one/key", "1").await.unwrap();
        assert!(is_denied(put(&read, "/one/key", "").await));
        assert!(is_denied(put(&one, "/two/key", "").await));
        assert!(is_denied(put(&write, SAFE_POINT, "5").await));
        put(&admin, SAFE_POINT, "5").await.unwrap();

        assert_eq!(get(&read, "/", "0").await.unwrap(), ["1", "5", "2"]);
        assert_eq!(get(&one, "/one/", "/one0").await.unwrap(), ["1"]);
        assert!(!is_denied(get(&one, SAFE_POINT, "").await));
        for (key, end) in [("/two/key", ""), ("/one/", "\0"), ("/one/", "/z")] {
            assert!(is_denied(get(&one, key, end).await), "{key}..{end}");
        }
        assert!(watch(&one, one_key("/two/key")).await.0.cancel_reason.contains("TK2013"));
        assert!(!watch(&two, one_key("/two/key")).await.0.canceled);

        for caller in [&read, &one] {
            assert_eq!(
                status(caller).await.header.unwrap().cluster_id,
                server.ready().cluster_id.0
            );
        }

        // The checks cover comparisons, nested transactions and the branch that does not run.
        let op = |request| vec![RequestOp { request: Some(request) }];
        let delete = DeleteRangeRequest { key: "/two/key".into(), ..Default::default() };
        let failure = op(Request::RequestDeleteRange(delete));
        let success = op(Request::RequestTxn(TxnRequest { failure, ..Default::default() }));
        let deleting = TxnRequest { success, ..Default::default() };
        let compare = vec![Compare { key: "/two/key".into(), ..Default::default() }];
        let comparing = TxnRequest { compare, ..Default::default() };
        for (caller, may_compare, may_delete) in
            [(&read, true, false), (&one, false, false), (&two, true, true)]
        {
            let mut kv = KvClient::new(caller.clone());
            assert_eq!(is_denied(kv.txn(comparing.clone()).await), !may_compare);
            assert_eq!(is_denied(kv.txn(deleting.clone()).await), !may_delete);
        }

        // Only `admin` changes resource groups, and `MetaStorage` shows no other keys.
        let [as_read, as_write, as_admin, as_one] = [&read, &write, &admin, &one].map(Groups::new);
        as_admin.add(group("a", 1, 1)).await.unwrap();
        assert!(is_denied(as_write.add(group("a", 2, 2)).await));
        assert!(is_denied(as_write.delete("a").await));
        assert!(is_denied(put(&write, &format!("{PREFIX}/a"), "").await));
        let key = "r".into();
        let range_end = "s".into();
        let around = DeleteRangeRequest { key, range_end, ..Default::default() };
        assert!(is_denied(KvClient::new(write).delete_range(around).await));
        assert_eq!(as_read.list().await.unwrap(), ["a=1", "default"]);
        assert!(is_denied(as_one.list().await) && is_denied(as_one.load(PREFIX).await));
        assert!(is_denied(as_one.watch(0).await));
        assert!(as_one.load("/two/").await.unwrap().1.is_empty());

        let grant = LeaseGrantRequest { id: 7, ttl: 600 };
        let revoke = LeaseRevokeRequest { id: 7 };
        assert!(is_denied(LeaseClient::new(read).lease_grant(grant).await));
        LeaseClient::new(two.clone()).lease_grant(grant).await.unwrap();
        let foreign = LeaseClient::new(one).lease_revoke(revoke).await;
        assert_eq!(foreign.unwrap_err().code(), Code::NotFound);
        LeaseClient::new(two).lease_revoke(revoke).await.unwrap();
    }
}
