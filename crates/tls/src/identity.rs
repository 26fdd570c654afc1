//! The name and the role that a certificate states.
//!
//! The role is a subjectAltName URI, `tinykv:ROLE` or `tinykv:ROLE:PREFIX` with the prefix in
//! hexadecimal. TLS libraries ignore it, and other CAs can issue it too.

use std::fmt;

use rustls::pki_types::CertificateDer;
use types::Bytes;
use webpki::EndEntityCert;

use crate::name::common_name;

/// The start of the URI that holds a [`Grant`].
pub(crate) const ROLE_SCHEME: &str = "tinykv:";

/// The start of the common name of every CA that `tinykv cert ca` has created.
pub(crate) const CA_NAME_PREFIX: &str = "tinykv authority ";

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

/// A role, and the keys that it is limited to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The role.
    pub role: Role,
    /// The key prefix. An empty prefix allows all keys.
    pub prefix: Bytes,
}

/// What a certificate states about its holder's access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Claim {
    /// Another CA issued the certificate without a role, which means full access in TiKV.
    #[default]
    Unrestricted,
    /// The certificate has a role.
    Granted(Grant),
    /// The certificate was issued for a role, but does not say which. `tinykv cert issue` wrote the
    /// role only to the roles file before 0.6.0. An invalid role is also unknown.
    Unknown,
}

/// The holder of a verified certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The common name, if the certificate has exactly one.
    pub name: Option<String>,
    /// The access that the certificate states.
    pub claim: Claim,
}

impl Role {
    /// All roles, from the lowest to the highest.
    pub const ALL: [Role; 4] = [Role::Read, Role::Write, Role::Admin, Role::Peer];

    /// Returns the name of the role in certificates, roles files and messages.
    pub fn name(self) -> &'static str {
        match self {
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
            Role::Peer => "peer",
        }
    }
}

impl Grant {
    /// Creates a grant of the role named `role`.
    ///
    /// # Errors
    /// Fails if the role is unknown, or cannot be limited to a prefix.
    pub fn new(role: &str, prefix: Bytes) -> Result<Grant, String> {
        let Some(known) = Role::ALL.into_iter().find(|known| known.name() == role) else {
            return Err(format!("unknown role \"{role}\": expected read, write, admin or peer"));
        };
        if !prefix.is_empty() && known > Role::Write {
            return Err(format!("role {role} applies to all keys and cannot have a key prefix"));
        }
        Ok(Grant { role: known, prefix })
    }
}

impl From<Role> for Grant {
    fn from(role: Role) -> Grant {
        Grant { role, prefix: Bytes::new() }
    }
}

/// Formats the grant as `ROLE` or `ROLE:PREFIX`, which [`Claim::parse`] reads.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.role.name())?;
        if !self.prefix.is_empty() {
            write!(f, ":{}", hex::encode(&self.prefix))?;
        }
        Ok(())
    }
}

impl Claim {
    /// Parses a formatted [`Grant`]. Any other text is an unknown role.
    pub fn parse(text: &str) -> Claim {
        let (role, prefix) = match text.split_once(':') {
            Some((role, prefix)) => {
                (role, hex::decode(prefix).ok().filter(|prefix| !prefix.is_empty()))
            }
            None => (text, Some(Vec::new())),
        };
        let grant = prefix.and_then(|prefix| Grant::new(role, prefix.into()).ok());
        grant.map_or(Claim::Unknown, Claim::Granted)
    }
}

impl Identity {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Identity {
        let Ok(certificate) = EndEntityCert::try_from(certificate) else {
            return Identity { name: None, claim: Claim::Unknown };
        };

        let has_own_ca =
            || common_name(certificate.issuer()).is_some_and(|ca| ca.starts_with(CA_NAME_PREFIX));
        let roles = certificate.valid_uri_names().filter_map(|uri| uri.strip_prefix(ROLE_SCHEME));
        let claim = match Vec::from_iter(roles)[..] {
            [role] => Claim::parse(role),
            [] if !has_own_ca() => Claim::Unrestricted,
            _ => Claim::Unknown,
        };
        Identity { name: common_name(certificate.subject()), claim }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_round_trips_and_any_other_text_is_an_unknown_role() {
        let limited = Grant::new("read", Bytes::from_static(b"a:\0")).unwrap();
        for (grant, text) in [(Role::Peer.into(), "peer"), (limited, "read:613a00")] {
            assert_eq!(grant.to_string(), text);
            assert_eq!(Claim::parse(text), Claim::Granted(grant));
        }
        for text in ["", "cook", "read:", "read:6", "read:a/", "admin:61"] {
            assert_eq!(Claim::parse(text), Claim::Unknown, "{text}");
        }
    }
}
