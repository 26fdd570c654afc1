//! Certificates of a process, and connections that are TLS or plain text.
//!
//! [`Security`] is how a process speaks with others: servers accept with it, and everybody dials with it. Both sides show a
//! certificate of the same authority. While a cluster moves to TLS, either side also takes plain text.
//!
//! Certificates are files, and are read anew when they change: a new connection uses the new ones, an old one goes on.
//! With the feature `authority` the crate makes such files ([`authority`]).
//!
//! What goes wrong with TLS is an [`std::io::Error`] in plain words, with the code of the catalogue behind them. So it
//! reaches people through all libraries in between, which know only texts.
#![forbid(unsafe_code)]

#[cfg(feature = "authority")]
pub mod authority;
mod certificate;
mod defect;
mod error;
mod files;
mod name;
mod node;
mod security;
mod stream;
mod verify;
mod watched;

pub use certificate::{Certificate, Kind, Report, Urgency};
pub use error::Error;
pub use files::{Files, provider};
pub use node::PeerCheck;
pub use security::{Security, Speaks};
pub use stream::{Encrypted, Stream};
pub use watched::Watched;
