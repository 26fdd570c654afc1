//! Role-based authorization. The roles file assigns a role to each certificate common name, and
//! `methods.rs` lists the role that each RPC requires.
//!
//! Without a roles file, every certificate signed by the CA has full access, as in TiKV. With a
//! roles file, a common name that is not listed has no access. The file is reloaded when it
//! changes. The new roles also apply to open connections (`auth/revocation.rs`).

mod batch;
mod key_scope;
mod limits;
mod redact;
mod revocation;

use std::{collections::BTreeMap, path::Path};

use config::StartError;
use http::Method;
use serde::Deserialize;
use tls::Watched;
use types::{ApiMode, Bytes, Code, parse, sync::Mutex};

use crate::methods;

pub use batch::StreamAuthorizer;
pub use key_scope::InScope;
pub use key_scope::{KeyScope, Primary};
pub use limits::Limits;
pub use redact::Redact;
pub use revocation::RECHECK_INTERVAL;
pub(crate) use revocation::Revocation;

/// The role of a certificate. Each role includes the permissions of the roles listed before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// May read data and scheduler metadata.
    Read,
    /// May write data.
    Write,
    /// May administer the cluster.
    Admin,
    /// May call the internal RPCs that cluster nodes use.
    Peer,
}

impl Role {
    pub(crate) const ALL: [Role; 4] = [Role::Read, Role::Write, Role::Admin, Role::Peer];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
            Role::Peer => "peer",
        }
    }
}

/// The access granted to a common name: a role and an optional key prefix, such as `write` or
/// `write orders/`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
struct Grant {
    role: Role,
    /// The key prefix that the grant is limited to. An empty prefix allows all keys.
    prefix: Bytes,
}

impl TryFrom<String> for Grant {
    type Error = String;

    fn try_from(text: String) -> Result<Grant, String> {
        let (name, prefix) = match text.split_once(' ') {
            // An empty prefix is ambiguous: it could mean all keys, or be a typo.
            Some((_, "")) => {
                return Err(format!(
                    "invalid role \"{text}\": the key prefix after the space is empty"
                ));
            }
            Some((name, prefix)) => (name, prefix),
            None => (&*text, ""),
        };

        let role = Role::ALL.into_iter().find(|role| role.name() == name);
        let role = role.ok_or_else(|| {
            format!("unknown role \"{name}\": expected read, write, admin or peer")
        })?;

        let prefix = Bytes::from(parse::bytes::key(prefix)?);
        if prefix.is_empty() || role <= Role::Write {
            Ok(Grant { role, prefix })
        } else {
            Err(format!("role {name} applies to all keys and cannot have a key prefix"))
        }
    }
}

/// Checks certificate common names against the roles file.
#[derive(Debug)]
pub struct Authorizer {
    grants: Watched<BTreeMap<String, Grant>>,
    api: Mutex<ApiMode>,
}

impl Authorizer {
    /// Loads the roles from `file` for a cluster with API mode `api`.
    ///
    /// # Errors
    ///
    /// Returns `InvalidSetting` if the file cannot be read or parsed.
    pub(crate) fn open(file: &Path, api: ApiMode) -> Result<Authorizer, StartError> {
        let path = file.to_owned();
        let load = move || {
            let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
            let text = std::fs::read_to_string(&path).map_err(|error| failed(&error))?;
            toml::from_str(&text).map_err(|error| failed(&error.message()))
        };
        let grants = Watched::open(vec![file.to_owned()], load)
            .map_err(|reason| StartError::new(Code::InvalidSetting, reason))?;
        Ok(Authorizer { grants, api: Mutex::new(api) })
    }

    /// Sets the cluster's API mode. A node that has no `storage.api` setting learns the mode from
    /// the scheduler, after the roles have been loaded.
    pub fn set_api(&self, api: ApiMode) {
        *self.api.lock() = api;
    }

    fn api(&self) -> ApiMode {
        *self.api.lock()
    }

    /// Returns the key scope that the common name `name` is limited to, or `None` if its grant has
    /// no key prefix.
    pub(crate) fn key_scope(&self, name: &str) -> Option<KeyScope> {
        let prefix = self.grants.current().get(name)?.prefix.clone();
        (!prefix.is_empty()).then(|| KeyScope::new(prefix, self.api()))
    }

    /// Returns whether the common name `name` has `role` or a higher role.
    pub(crate) fn has_role(&self, name: Option<&str>, role: Role) -> bool {
        let grants = self.grants.current();
        name.and_then(|name| grants.get(name)).is_some_and(|grant| role <= grant.role)
    }

    /// Checks that the common name `name` has `role` or a higher role.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if `name` is `None` or lacks the role.
    pub(crate) fn check(&self, name: Option<&str>, role: Role) -> Result<(), String> {
        let code = Code::RoleMissing;
        let Some(name) = name else {
            return Err(format!(
                "permission denied: the client certificate has no common name, so it has no role \
                 [{code}]"
            ));
        };
        match self.grants.current().get(name) {
            Some(grant) if role <= grant.role => Ok(()),
            grant => Err(format!(
                "permission denied: role {} is required, but the role of {name} is {} [{code}]",
                role.name(),
                grant.map_or("none", |grant| grant.role.name())
            )),
        }
    }
}

/// Returns the role that a request requires. If the path names a known gRPC method, that method
/// determines the role. Any other gRPC request requires `peer`. For a plain HTTP request, the HTTP
/// method determines the role, except in the JSON API.
pub(crate) fn role_for_request(method: &Method, path: &str, is_grpc: bool) -> Role {
    let grpc_method = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    match grpc_method.and_then(|(service, method)| methods::required_role(service, method)) {
        Some(role) => role,
        None if is_grpc => Role::Peer,
        // A POST to the JSON API may be a read, so its handlers check for `write` themselves.
        None if methods::is_data_api(path) => Role::Read,
        None => methods::required_role(methods::HTTP, method.as_str()).unwrap_or(Role::Admin),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_includes_lower_roles() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("roles.toml");
        std::fs::write(&file, "\"app\" = \"write\"\n\"ops@home\" = \"admin\"\n").unwrap();
        let roles = Authorizer::open(&file, ApiMode::V1).unwrap();
        let allowed_roles = |name| Role::ALL.map(|role| roles.check(Some(name), role).is_ok());
        assert_eq!(allowed_roles("app"), [true, true, false, false]);
        assert_eq!(allowed_roles("ops@home"), [true, true, true, false]);
        assert_eq!(allowed_roles("nobody"), [false; 4]);
        assert_eq!(
            roles.check(Some("app"), Role::Admin).unwrap_err(),
            "permission denied: role admin is required, but the role of app is write [TK2013]"
        );
        assert!(roles.check(None, Role::Read).is_err());

        for (invalid, reason) in [
            ("cook", "unknown role \"cook\": expected read, write, admin or peer"),
            ("read ", "invalid role \"read \": the key prefix after the space is empty"),
            ("admin a/", "role admin applies to all keys and cannot have a key prefix"),
        ] {
            std::fs::write(&file, format!("app = \"{invalid}\"\n")).unwrap();
            let error = Authorizer::open(&file, ApiMode::V1).unwrap_err();
            assert_eq!(error.code(), Code::InvalidSetting);
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn http_reads_require_read_and_changes_require_admin() {
        let role_for = |method, path| role_for_request(&method, path, false);
        assert_eq!(role_for(Method::GET, "/metrics"), Role::Read);
        assert_eq!(role_for(Method::POST, "/compact"), Role::Admin);
        assert_eq!(role_for(Method::DELETE, "/pd/api/v1/store/1"), Role::Admin);
        assert_eq!(role_for(Method::PUT, "/metrics"), Role::Admin);
        assert_eq!(role_for(Method::POST, "/api/v1/txn"), Role::Read);
        assert_eq!(role_for(Method::PUT, "/api/v1/kv/a/b"), Role::Read);
        assert_eq!(role_for(Method::POST, "/api/v1/txns"), Role::Admin);
        assert_eq!(role_for(Method::POST, "/tikvpb.Tikv/KvGet"), Role::Read);
        assert_eq!(role_for_request(&Method::POST, "/of.a/LaterRelease", true), Role::Peer);
    }
}
