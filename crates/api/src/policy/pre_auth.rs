//! Keeps out, while authentication is off, the clients that only authentication would restrict.

use conclave_net::tls::PresentedCertificate;
use conclave_state::error::Code;

use crate::Status;

/// Clients retry this code, and a new cluster usually enables authentication within seconds.
pub(crate) const AUTH_IS_OFF: Status = Status::new(
    Code::Unavailable,
    "conclave: this client is not served until authentication is enabled; see --pre-auth-users and --client-cert-optional",
);

/// The clients that are served while authentication is off. By default, all are.
#[derive(Clone, Debug, Default)]
pub struct PreAuth {
    /// If not empty, only the certificates of these users are served.
    pub users: Vec<String>,
    /// TLS clients need a certificate. The handshake lets them omit it only so that they can log in with a password.
    pub needs_certificate: bool,
}

impl PreAuth {
    /// `presented` is `None` for a connection without TLS.
    pub(crate) fn admits(&self, presented: Option<&PresentedCertificate>) -> bool {
        if self.needs_certificate && matches!(presented, Some(PresentedCertificate(None))) {
            return false;
        }
        let user = presented.and_then(PresentedCertificate::user);
        self.users.is_empty() || self.users.iter().any(|listed| Some(listed.as_str()) == user)
    }

    pub(crate) fn admits_all(&self) -> bool {
        self.users.is_empty() && !self.needs_certificate
    }
}
