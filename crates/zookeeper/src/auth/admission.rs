//! Applies the cluster's authentication state and users to a connection. Both can change while it is open.

use conclave_state::auth;
use conclave_storage::types::LogIndex;

use crate::{BeforeAuth, Peer, Worker};

/// Returns whether the client is turned away because authentication is off.
pub(crate) fn must_wait_for_auth(worker: &Worker, peer: &Peer) -> bool {
    let needs_auth = match worker.options().before_auth {
        BeforeAuth::Open => false,
        BeforeAuth::NeedsCertificate => peer.is_tls && peer.common_name.is_none(),
        BeforeAuth::Closed => true,
    };
    needs_auth && !worker.handle.published().load().is_auth_enabled
}

/// Returns whether the client's certificate is rejected, and the member offers no other way to be served.
pub(crate) fn is_locked_out(worker: &Worker, peer: &Peer) -> bool {
    let has_passwords =
        !worker.frontend.services.users.recent().value.is_empty() || worker.options().super_digest.is_some();
    !has_passwords && worker.requires_credentials() && CertificateCheck::default().rejects(worker, peer)
}

/// Returns whether the client's certificate verifies it.
pub(crate) fn is_certified(worker: &Worker, peer: &Peer) -> bool {
    peer.subject.is_some()
        && worker.options().accepts_scheme("x509")
        && !CertificateCheck::default().rejects(worker, peer)
}

/// Checks one connection's certificate against the cluster's users.
#[derive(Default)]
pub(crate) struct CertificateCheck {
    /// The state in which the certificate was last accepted. The user is looked up again only after a write.
    accepted_at: Option<LogIndex>,
}

impl CertificateCheck {
    /// Returns whether the client has a certificate whose user was deleted. With `--zookeeper-certificate-role`, the
    /// user must also exist and have that role.
    pub(crate) fn rejects(&mut self, worker: &Worker, peer: &Peer) -> bool {
        if peer.subject.is_none() {
            return false;
        }
        let state = worker.handle.published().load();
        if !state.is_auth_enabled || self.accepted_at == Some(state.applied) {
            return false;
        }

        // No user can have the empty name.
        let account = auth::account(&state.view, peer.common_name.as_deref().unwrap_or_default());
        let is_accepted = match &worker.options().certificate_role {
            Some(role) => account.is_root || account.user.as_ref().is_some_and(|user| user.roles.contains(role)),
            None => !account.is_deleted,
        };
        self.accepted_at = is_accepted.then_some(state.applied);
        !is_accepted
    }
}
