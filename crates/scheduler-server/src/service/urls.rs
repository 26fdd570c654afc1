//! Rewrites member URLs in responses to `https://` if the request arrived over TLS.
//!
//! Clients compare these URLs with the URLs in their own configuration, so the schemes must match.
//! The scheme is chosen per request, because a cluster that is migrating to TLS has both TLS and
//! plaintext clients.

use axum::Extension;
use http::Extensions;
use proto::{etcdserverpb::MemberListResponse, pdpb::GetMembersResponse};
use rpc::net::acceptor::Caller;
use serde_json::Value;

/// Changes the member URLs in a `GetMembers` response to `https://` if the request arrived over
/// TLS. Only a TLS request has a [`Caller`] in its `extensions`.
pub(crate) fn rewrite_members(extensions: &Extensions, response: &mut GetMembersResponse) {
    if extensions.get::<Caller>().is_none() {
        return;
    }
    let leaders = response.leader.iter_mut().chain(&mut response.etcd_leader);
    for member in response.members.iter_mut().chain(leaders) {
        for url in member.client_urls.iter_mut().chain(&mut member.peer_urls) {
            use_https(url);
        }
    }
}

/// Changes the member URLs in an etcd `MemberList` response to `https://` if the request arrived
/// over TLS.
pub(crate) fn rewrite_member_list(extensions: &Extensions, response: &mut MemberListResponse) {
    if extensions.get::<Caller>().is_some() {
        for member in &mut response.members {
            for url in member.client_ur_ls.iter_mut().chain(&mut member.peer_ur_ls) {
                use_https(url);
            }
        }
    }
}

/// Changes every `http://` URL in a JSON response to `https://` if the request arrived over TLS.
/// Only a TLS request has a `caller`.
pub(crate) fn rewrite_json(caller: Option<Extension<Caller>>, mut response: Value) -> Value {
    if caller.is_some() {
        rewrite_value(&mut response);
    }
    response
}

fn rewrite_value(value: &mut Value) {
    match value {
        Value::String(text) => use_https(text),
        Value::Array(items) => {
            for item in items {
                rewrite_value(item);
            }
        }
        Value::Object(fields) => {
            for field in fields.values_mut() {
                rewrite_value(field);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn use_https(url: &mut String) {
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
    fn tls_callers_get_https_urls() {
        let member = Member { client_urls: vec!["http://h:1".to_owned()], ..Member::default() };
        let plain = GetMembersResponse { leader: Some(member), ..GetMembersResponse::default() };
        let mut extensions = Extensions::new();
        let mut response = plain.clone();
        rewrite_members(&extensions, &mut response);
        assert_eq!(response, plain);
        extensions.insert(Caller::anonymous());
        rewrite_members(&extensions, &mut response);
        assert_eq!(response.leader.unwrap().client_urls, ["https://h:1"]);

        let plain = json!([{ "name": "http", "client_urls": ["http://h:1"] }]);
        assert_eq!(rewrite_json(None, plain.clone()), plain);
        let secured = json!([{ "name": "http", "client_urls": ["https://h:1"] }]);
        assert_eq!(rewrite_json(Some(Extension(Caller::anonymous())), plain), secured);
    }
}
