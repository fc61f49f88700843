//! TLS: from flags and files to handshakes, and who the other end is.
//!
//! `tls` promises that nobody comes in whose certificate the operator's authorities do not vouch for, where they are to;
//! that certificates, keys, authorities and lists of revoked certificates count from the first handshake after their files
//! changed, while connections that stand are left alone; and that no handshake lasts longer than
//! `--tls-handshake-timeout`.
//!
//! # Invariants
//! - *Nobody is let in unjudged.* [`Server::accept`] gives a stream only after the chain, the names, the list of revoked
//!   certificates and, between members, the address that it comes from were looked at
//!   (`each_defect_of_a_certificate_on_each_listener` in the test crate, against a real etcd).
//! - *Half a change changes nothing.* A new certificate whose key is not there yet leaves the old pair in use
//!   (`live::tests`). Only a list of revoked certificates that cannot be read lets nobody in: etcd does the same.
//! - *No session is resumed*, so that what was revoked does not come back with a ticket.
//! - *A start with files that cannot work is refused*, with the flag and the file in the text (`files::tests`).
//!
//! # Life of a handshake
//! 1. The files' stamps are compared ([`live`]): a few calls of the system, a thousandth of what a handshake takes.
//! 2. rustls does the handshake; [`trust`] builds the chain to an authority that is valid now.
//! 3. The certificate is read once ([`facts`]) and judged; what it says of the client goes with the connection
//!    ([`Shown`]).
//!
//! # Not here
//! Sockets, and what a user may do. Suites without forward secrecy and versions before 1.2 do not exist in rustls.
//!
//! References: etcd `client/pkg/transport/{listener,listener_tls}.go` for what its operators rely on; RFC 5280.

mod algorithms;
pub(crate) mod der;
mod ecdsa;
mod facts;
mod files;
mod leaf;
mod live;
mod suites;

mod revoked;
mod trust;

mod dial;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod judge;
mod loaded;
mod self_signed;
mod server;

pub use self::{
    dial::{Dialer, Trusting, client_config, is_certificate_alert},
    facts::{Caller, Shown},
    files::{File, Pair},
    loaded::{Certificate, Certificates, Loaded},
    self_signed::make as make_self_signed,
    server::{Refused, Server},
};

/// What is inside a connection with TLS, whoever began it.
pub type Stream<Wire = tokio::net::TcpStream> = tokio_rustls::TlsStream<Wire>;
