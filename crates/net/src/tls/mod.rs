//! TLS configuration, handshakes and peer identity.
//!
//! Where client certificates are required, only those certified by a trusted CA are accepted. Changes to certificate,
//! key, CA and CRL files take effect at the next handshake, and only a revocation or the removal of its CA ends an
//! open connection (`withdrawal`). No handshake lasts longer than `--tls-handshake-timeout`.
//!
//! # Invariants
//!
//! - *Every connection is validated.* [`Server::accept`] returns a stream only after checking the chain, the names, the
//!   CRL and, between members, the source address (`each_listener_validates_certificates_as_etcd_does` in the test crate,
//!   against a real etcd).
//! - *A partial update has no effect.* The old pair stays in use until a new certificate's key is present
//!   (`reload::tests`). The exception is an unreadable CRL, which rejects all certificates, as in etcd.
//! - *Sessions are never resumed*, so a session ticket cannot bypass a revocation or the removal of a CA.
//! - *Unusable files fail start-up*, with an error that names the flag and the file.
//!
//! # Handshake steps
//!
//! 1. [`crate::reload`] checks the files for changes. Its few system calls take a thousandth of the handshake's time.
//! 2. rustls performs the handshake, and [`trust`] builds a chain to a currently valid CA.
//! 3. The certificate is parsed ([`certificate`]) and checked, and the client's identity is attached to the connection
//!    ([`PresentedCertificate`]).
//!
//! # Out of scope
//!
//! Sockets and user permissions. rustls does not support suites without forward secrecy or versions before 1.2.
//!
//! References: etcd's `client/pkg/transport/{listener,listener_tls}.go` for the behavior that operators rely on; RFC
//! 5280.

mod algorithms;
mod certificate;
pub mod der;
mod dial;
mod ecdsa;
mod error;
mod files;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod leaf;
mod loaded;
mod options;
mod revoked;
mod self_signed;
mod server;
mod stream;
mod suites;
mod trust;
mod verify;
mod withdrawal;

pub use self::{
    certificate::{Caller, PresentedCertificate},
    dial::{Connector, Dialer, TrustPolicy, client_config, is_certificate_alert},
    error::{InvalidCertificate, TlsError},
    files::{File, Pair},
    loaded::{Certificate, Certificates, Loaded},
    self_signed::make as make_self_signed,
    server::{HandshakeError, Server},
    stream::Stream,
    suites::crypto_provider,
};
pub use options::{AllowedNames, TlsFlags, TlsVersions};
