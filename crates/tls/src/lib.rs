//! Certificate management, TLS or plaintext connections, and a firewall for tests.
//!
//! [`Security`] holds a process's transport security settings, and is used both to accept and to
//! open connections. TLS is mutual: each side presents a certificate from a CA that the other side
//! trusts. While a cluster migrates to TLS, either side can also allow plaintext.
//!
//! Certificates are loaded from files and reloaded when the files change. New connections use the
//! new certificates, and existing connections stay open. The `authority` feature adds a minimal CA
//! that creates these files (see [`authority`]).
//!
//! Test clusters simulate network partitions with a [`Firewall`], which blocks the outgoing
//! connections of one node.
//!
//! A TLS failure is reported as a [`std::io::Error`] whose message explains the cause and ends with
//! the error code. The code is part of the message because the libraries that pass the error on to
//! the user preserve only its text.
#![forbid(unsafe_code)]

#[cfg(feature = "authority")]
pub mod authority;
mod certificate;
mod defect;
mod error;
mod files;
mod firewall;
mod identity;
mod name;
mod node;
mod security;
mod stream;
mod verify;
mod watched;

pub use certificate::{Certificate, Kind, Report, Urgency};
pub use error::Error;
pub use files::{Files, provider};
pub use firewall::{Filtered, Firewall};
pub use identity::{Claim, Grant, Identity, Role};
pub use node::PeerCheck;
pub use security::{Protocol, Security};
pub use stream::{Encrypted, Stream, received_bytes, sent_bytes};
pub use watched::Watched;
