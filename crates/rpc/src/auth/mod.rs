//! Who may do what: names of certificates have roles, and each request needs one (`methods.rs`).
//!
//! Without a file of roles every certificate of the authority may do everything, as in TiKV. With one, a name that is not in it
//! may do nothing. The file is read anew when it changes, and counts from then on for open connections too: what somebody has
//! lost, he has lost at once.

mod batch;
mod key_scope;
mod limits;
mod redact;

use std::{collections::BTreeMap, path::Path};

use config::StartError;
use http::Method;
use serde::Deserialize;
use tls::Watched;
use types::{ApiMode, Bytes, Code, typed};

use crate::methods;

pub use batch::StreamRights;
pub use key_scope::InSpace;
pub use key_scope::{Primary, Space};
pub use limits::Limits;
pub use redact::Redact;

/// What a certificate may be for. Each role has the rights of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Reads data, and what the scheduler knows.
    Read,
    /// Writes data.
    Write,
    /// Looks after the cluster.
    Admin,
    /// Is a node of it.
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

/// What a name may do: `write`, or with a prefix of keys `write orders/`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
struct Right {
    role: Role,
    /// Empty: all keys.
    prefix: Bytes,
}

impl TryFrom<String> for Right {
    type Error = String;

    fn try_from(text: String) -> Result<Right, String> {
        let (name, prefix) = match text.split_once(' ') {
            // It would mean all keys to one reader, and a slip to another.
            Some((_, "")) => return Err(format!("\"{text}\" ends where a prefix should begin")),
            Some((name, prefix)) => (name, prefix),
            None => (&*text, ""),
        };
        let role = Role::ALL.into_iter().find(|role| role.name() == name);
        let role = role.ok_or_else(|| {
            format!("\"{name}\" is no role: there are read, write, admin and peer")
        })?;
        let prefix = Bytes::from(typed::bytes::key(prefix)?);
        if prefix.is_empty() || role <= Role::Write {
            Ok(Right { role, prefix })
        } else {
            Err(format!("the role {name} is for all keys, and takes no prefix"))
        }
    }
}

/// The rights of names.
#[derive(Debug)]
pub struct Rights {
    names: Watched<BTreeMap<String, Right>>,
    api: std::sync::Mutex<ApiMode>,
}

impl Rights {
    /// Those in `file`, in a cluster of this mode.
    ///
    /// # Errors
    /// It can't be read, or has something else.
    pub(crate) fn open(file: &Path, api: ApiMode) -> Result<Rights, StartError> {
        let path = file.to_owned();
        let load = move || {
            let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
            let text = std::fs::read_to_string(&path).map_err(|error| failed(&error))?;
            toml::from_str(&text).map_err(|error| failed(&error.message()))
        };
        let names = Watched::open(vec![file.to_owned()], load)
            .map_err(|why| StartError::new(Code::InvalidSetting, why))?;
        Ok(Rights { names, api: api.into() })
    }

    /// Sets the cluster's API mode, which a node without `storage.api` learns only after it has started.
    pub fn set_api(&self, api: ApiMode) {
        *self.api.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = api;
    }

    fn api(&self) -> ApiMode {
        *self.api.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// The keys that a name may touch. `None`: all.
    pub(crate) fn space(&self, name: &str) -> Option<Space> {
        let prefix = self.names.current().get(name)?.prefix.clone();
        (!prefix.is_empty()).then(|| Space::new(prefix, self.api()))
    }

    /// Whether `name` has `role` or a higher one.
    pub(crate) fn has_role(&self, name: Option<&str>, role: Role) -> bool {
        let names = self.names.current();
        name.and_then(|name| names.get(name)).is_some_and(|right| role <= right.role)
    }

    /// Lets a name do what needs `role`.
    ///
    /// # Errors
    /// It may not; says why, for whoever asks.
    pub(crate) fn check(&self, name: Option<&str>, role: Role) -> Result<(), String> {
        let code = Code::RoleMissing;
        let Some(name) = name else {
            return Err(format!("this certificate has no common name, and so no role [{code}]"));
        };
        match self.names.current().get(name) {
            Some(right) if role <= right.role => Ok(()),
            right => Err(format!(
                "this needs the role {}, and {name} has {} [{code}]",
                role.name(),
                right.map_or("none", |right| right.role.name())
            )),
        }
    }
}

/// The role that a request needs, by its path. What is no method of gRPC is HTTP.
pub(crate) fn needed_by_request(method: &Method, path: &str, is_grpc: bool) -> Role {
    let named = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    match named.and_then(|(service, method)| methods::needed(service, method)) {
        Some(role) => role,
        None if is_grpc => Role::Peer,
        None => methods::needed(methods::HTTP, method.as_str()).unwrap_or(Role::Admin),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_the_rights_of_its_role_and_of_those_below() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("roles.toml");
        std::fs::write(&file, "\"app\" = \"write\"\n\"ops@home\" = \"admin\"\n").unwrap();
        let roles = Rights::open(&file, ApiMode::V1).unwrap();
        let may = |name| Role::ALL.map(|role| roles.check(Some(name), role).is_ok());
        assert_eq!(may("app"), [true, true, false, false]);
        assert_eq!(may("ops@home"), [true, true, true, false]);
        assert_eq!(may("nobody"), [false; 4]);
        assert_eq!(
            roles.check(Some("app"), Role::Admin).unwrap_err(),
            "this needs the role admin, and app has write [TK2013]"
        );
        assert!(roles.check(None, Role::Read).is_err());

        for (wrong, why) in [
            ("cook", "\"cook\" is no role: there are read, write, admin and peer"),
            ("read ", "\"read \" ends where a prefix should begin"),
            ("admin a/", "the role admin is for all keys, and takes no prefix"),
        ] {
            std::fs::write(&file, format!("app = \"{wrong}\"\n")).unwrap();
            let error = Rights::open(&file, ApiMode::V1).unwrap_err();
            assert_eq!(error.code(), Code::InvalidSetting);
            assert!(error.to_string().contains(why), "{error}");
        }
    }

    #[test]
    fn http_is_for_readers_to_look_and_for_admins_to_change() {
        let needs = |method, path| needed_by_request(&method, path, false);
        assert_eq!(needs(Method::GET, "/metrics"), Role::Read);
        assert_eq!(needs(Method::POST, "/compact"), Role::Admin);
        assert_eq!(needs(Method::DELETE, "/pd/api/v1/store/1"), Role::Admin);
        assert_eq!(needs(Method::PUT, "/metrics"), Role::Admin);
        assert_eq!(needs(Method::POST, "/tikvpb.Tikv/KvGet"), Role::Read);
        assert_eq!(needed_by_request(&Method::POST, "/of.a/LaterRelease", true), Role::Peer);
    }
}
