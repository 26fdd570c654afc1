//! Rewrites member URLs in responses to `https://` if the request arrived over TLS.
//!
//! Clients compare these URLs with their own configuration, and a cluster that is migrating to TLS
//! has both TLS and plaintext clients.

use axum::Extension;
use http::Extensions;
use proto::{etcdserverpb::MemberListResponse, pdpb::GetMembersResponse};
use rpc::net::acceptor::Caller;
use serde_json::Value;

/// Rewrites the URLs in a `GetMembers` response. `extensions` are those of the request.
pub(crate) fn of_members(extensions: &Extensions, answer: &mut GetMembersResponse) {
    if extensions.get::<Caller>().is_none() {
        return;
    }
    let leaders = answer.leader.iter_mut().chain(&mut answer.etcd_leader);
    for member in answer.members.iter_mut().chain(leaders) {
        member.client_urls.iter_mut().chain(&mut member.peer_urls).for_each(by_tls);
    }
}

/// Rewrites the URLs in an etcd `MemberList` response.
pub(crate) fn of_member_list(extensions: &Extensions, answer: &mut MemberListResponse) {
    if extensions.get::<Caller>().is_some() {
        for member in &mut answer.members {
            member.client_ur_ls.iter_mut().chain(&mut member.peer_ur_ls).for_each(by_tls);
        }
    }
}

/// Rewrites every string in a JSON response that starts with `http://`.
pub(crate) fn in_json(asked: Option<Extension<Caller>>, mut answer: Value) -> Value {
    if asked.is_some() {
        change(&mut answer);
    }
    answer
}

fn change(value: &mut Value) {
    match value {
        Value::String(text) => by_tls(text),
        Value::Array(items) => items.iter_mut().for_each(change),
        Value::Object(fields) => fields.values_mut().for_each(change),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn by_tls(url: &mut String) {
    if let Some(rest) = url.strip_prefix("http://") {
        *url = format!("https://{rest}");
    }
}

#[cfg(test)]
mod tests {
    use proto::pdpb::Member;
    use serde_json::json;

    use super::*;

    #[test]
    fn whoever_asks_by_tls_is_told_to_come_by_tls() {
        let member = Member { client_urls: vec!["http://h:1".to_owned()], ..Member::default() };
        let plain = GetMembersResponse { leader: Some(member), ..GetMembersResponse::default() };
        let (mut extensions, mut answer) = (Extensions::new(), plain.clone());
        of_members(&extensions, &mut answer);
        assert_eq!(answer, plain);
        extensions.insert(Caller::anybody());
        of_members(&extensions, &mut answer);
        assert_eq!(answer.leader.unwrap().client_urls, ["https://h:1"]);

        let plain = json!([{ "name": "http", "client_urls": ["http://h:1"] }]);
        assert_eq!(in_json(None, plain.clone()), plain);
        let secured = json!([{ "name": "http", "client_urls": ["https://h:1"] }]);
        assert_eq!(in_json(Some(Extension(Caller::anybody())), plain), secured);
    }
}
