//! Role-based authorization. Each certificate has a role, and `methods.rs` lists the role that each
//! RPC requires.
//!
//! A roles file assigns the roles by common name, and a name that is not listed has no access. The
//! file is reloaded when it changes, and also applies to open connections (`auth/revocation.rs`).
//! Without a roles file, each certificate has the role that it states. A certificate of another CA
//! that states none has full access, as in TiKV.

mod batch;
mod key_scope;
mod limits;
mod redact;
mod revocation;

use std::{collections::BTreeMap, path::Path};

use config::StartError;
use http::Method;
use serde::Deserialize;
use tls::{Claim, Grant, Identity, Watched};
use types::{ApiMode, Code, parse, sync::Mutex};

use crate::methods;

pub use batch::StreamAuthorizer;
pub use key_scope::InScope;
pub use key_scope::{KeyScope, Primary};
pub use limits::Limits;
pub use redact::Redact;
pub use revocation::RECHECK_INTERVAL;
pub(crate) use revocation::Revocation;
pub use tls::Role;

/// The name of the roles file that `tinykv cert issue` writes next to the CA certificate.
const ISSUED_ROLES: &str = "roles.toml";

/// A value in a roles file: a role and an optional key prefix, such as `write` or `write orders/`.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Entry(Grant);

impl TryFrom<String> for Entry {
    type Error = String;

    fn try_from(text: String) -> Result<Entry, String> {
        let (role, prefix) = match text.split_once(' ') {
            // An empty prefix is ambiguous: it could mean all keys, or be a typo.
            Some((_, "")) => {
                return Err(format!(
                    "invalid role \"{text}\": the key prefix after the space is empty"
                ));
            }
            Some((role, prefix)) => (role, prefix),
            None => (&*text, ""),
        };
        Grant::new(role, parse::bytes::key(prefix)?.into()).map(Entry)
    }
}

type RolesFile = Watched<BTreeMap<String, Entry>>;

/// Decides which role and which keys a certificate has.
#[derive(Debug)]
pub struct Authorizer {
    source: Source,
    api: Mutex<ApiMode>,
}

#[derive(Debug)]
enum Source {
    /// The roles file decides for all certificates.
    File(RolesFile),
    /// Each certificate decides. `issued` has the roles of those that do not state theirs.
    Certificates { issued: Option<RolesFile> },
}

impl Authorizer {
    /// Loads the roles from `file` for a cluster with API mode `api`.
    ///
    /// # Errors
    ///
    /// Returns `InvalidSetting` if the file cannot be read or parsed.
    pub(crate) fn open(file: &Path, api: ApiMode) -> Result<Authorizer, StartError> {
        Ok(Authorizer { source: Source::File(open_roles(file)?), api: Mutex::new(api) })
    }

    /// Creates an authorizer that takes the roles from the certificates of the CAs in `ca_file`.
    ///
    /// # Errors
    ///
    /// Returns `InvalidSetting` if the roles file next to `ca_file` cannot be read or parsed.
    pub(crate) fn by_certificates(ca_file: &Path, api: ApiMode) -> Result<Authorizer, StartError> {
        let file = ca_file.with_file_name(ISSUED_ROLES);
        let issued = file.is_file().then(|| open_roles(&file)).transpose()?;
        Ok(Authorizer { source: Source::Certificates { issued }, api: Mutex::new(api) })
    }

    /// Sets the cluster's API mode. A node that has no `storage.api` setting learns the mode from
    /// the scheduler, after the roles have been loaded.
    pub fn set_api(&self, api: ApiMode) {
        *self.api.lock() = api;
    }

    /// Returns whether the access of `identity` depends on a role.
    pub(crate) fn restricts(&self, identity: &Identity) -> bool {
        matches!(self.source, Source::File(_)) || identity.claim != Claim::Unrestricted
    }

    /// Returns the file that decides the access of `identity`, if any.
    fn file_for(&self, identity: &Identity) -> Option<&RolesFile> {
        match &self.source {
            Source::File(file) => Some(file),
            Source::Certificates { issued } => {
                issued.as_ref().filter(|_| identity.claim == Claim::Unknown)
            }
        }
    }

    /// Returns the current access of `identity`, or `None` if it has none.
    fn grant(&self, identity: &Identity) -> Option<Grant> {
        match (self.file_for(identity), &identity.claim) {
            (Some(file), _) => Some(file.current().get(identity.name.as_ref()?)?.0.clone()),
            (None, Claim::Granted(grant)) => Some(grant.clone()),
            (None, Claim::Unrestricted) => Some(Role::Peer.into()),
            (None, Claim::Unknown) => None,
        }
    }

    /// Returns the key scope that `identity` is limited to, or `None` if its grant has no prefix.
    pub(crate) fn key_scope(&self, identity: &Identity) -> Option<KeyScope> {
        let prefix = self.grant(identity)?.prefix;
        (!prefix.is_empty()).then(|| KeyScope::new(prefix, *self.api.lock()))
    }

    /// Returns whether `identity` has `role` or a higher role.
    pub(crate) fn has_role(&self, identity: &Identity, role: Role) -> bool {
        self.grant(identity).is_some_and(|grant| role <= grant.role)
    }

    /// Checks that `identity` has `role` or a higher role.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if `identity` lacks the role.
    pub(crate) fn check(&self, identity: &Identity, role: Role) -> Result<(), String> {
        let name = identity.name.as_deref().unwrap_or("the client");
        let reason = match (self.grant(identity), &self.source) {
            (Some(grant), _) if role <= grant.role => return Ok(()),
            (None, Source::Certificates { .. }) => format!(
                "the certificate of {name} holds no role: reissue it with `tinykv cert issue`, or \
                 set security.roles-path"
            ),
            (None, Source::File(_)) if identity.name.is_none() => {
                "the client certificate has no common name, so it has no role".to_owned()
            }
            (grant, _) => format!(
                "role {} is required, but the role of {name} is {}",
                role.name(),
                grant.map_or("none", |grant| grant.role.name())
            ),
        };
        Err(format!("permission denied: {reason} [{}]", Code::RoleMissing))
    }
}

fn open_roles(file: &Path) -> Result<RolesFile, StartError> {
    let path = file.to_owned();
    let load = move || {
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
        let text = std::fs::read_to_string(&path).map_err(|error| failed(&error))?;
        toml::from_str(&text).map_err(|error| failed(&error.message()))
    };
    Watched::open(vec![file.to_owned()], load)
        .map_err(|reason| StartError::new(Code::InvalidSetting, reason))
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

    fn identity(name: &str, claim: Claim) -> Identity {
        Identity { name: Some(name.to_owned()), claim }
    }

    #[test]
    fn certificate_decides_unless_a_roles_file_is_set() {
        let dir = tempfile::tempdir().unwrap();
        let [ca, file] = ["ca.pem", ISSUED_ROLES].map(|name| dir.path().join(name));
        let bare = Authorizer::by_certificates(&ca, ApiMode::V1).unwrap();
        std::fs::write(&file, "app = 'write'").unwrap();
        let beside_file = Authorizer::by_certificates(&ca, ApiMode::V1).unwrap();
        let with_file = Authorizer::open(&file, ApiMode::V1).unwrap();

        let [read, write, peer] = [Role::Read, Role::Write, Role::Peer].map(Some);
        for (name, claim, expected) in [
            ("app", Claim::parse("read"), [read, read, write]),
            ("app", Claim::Unknown, [None, write, write]),
            ("app", Claim::Unrestricted, [peer, peer, write]),
            ("other", Claim::parse("read"), [read, read, None]),
            ("other", Claim::Unknown, [None; 3]),
            ("other", Claim::Unrestricted, [peer, peer, None]),
        ] {
            let identity = identity(name, claim);
            let role = |roles: &Authorizer| roles.grant(&identity).map(|grant| grant.role);
            assert_eq!([&bare, &beside_file, &with_file].map(role), expected, "{identity:?}");
        }
    }

    #[test]
    fn role_includes_lower_roles() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("roles.toml");
        std::fs::write(&file, "\"app\" = \"write\"\n\"ops@home\" = \"admin\"\n").unwrap();
        let roles = Authorizer::open(&file, ApiMode::V1).unwrap();
        let named = |name| identity(name, Claim::Unrestricted);
        let allowed_roles = |name| Role::ALL.map(|role| roles.check(&named(name), role).is_ok());
        assert_eq!(allowed_roles("app"), [true, true, false, false]);
        assert_eq!(allowed_roles("ops@home"), [true, true, true, false]);
        assert_eq!(allowed_roles("nobody"), [false; 4]);
        assert_eq!(
            roles.check(&named("app"), Role::Admin).unwrap_err(),
            "permission denied: role admin is required, but the role of app is write [TK2013]"
        );
        assert!(roles.check(&Identity::default(), Role::Read).is_err());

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
