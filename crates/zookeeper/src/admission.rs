//! The front end's side of the member's admission layer, which limits and records the requests of all protocols.

use std::{net::SocketAddr, time::Duration};

use conclave_state::znode::Code;

use crate::{Worker, auth::Credentials, codec::Opcode};

/// The server implements this, because it needs a clock.
pub trait Admission: Send + Sync {
    /// Charges a request to the rate of `user`, if there is one. Returns `None` if the request has to wait.
    fn admit(&self, user: Option<&str>) -> Option<Permit>;

    /// Reports a request and its outcome to the server.
    fn record(&self, record: &Record<'_, '_>);
}

/// Allows one request to read the tree or to propose a write.
#[derive(Clone, Copy, Debug)]
pub struct Permit {
    /// The time of admission on the clock of the [`Admission`] implementation, if that measures the request's duration.
    pub issued: Option<Duration>,
}

/// Admits every request and records none, for the simulator.
pub(crate) struct Unlimited;

impl Admission for Unlimited {
    fn admit(&self, _user: Option<&str>) -> Option<Permit> {
        Some(Permit { issued: None })
    }

    fn record(&self, _record: &Record<'_, '_>) {}
}

/// One request and its outcome.
pub struct Record<'a, 'request> {
    pub from: SocketAddr,
    /// The scheme and user name of the client's most trustworthy identity.
    pub user: Option<(&'a str, &'a str)>,
    pub opcode: Opcode,
    /// `None` for the handshake.
    pub permit: Option<Permit>,
    /// Returns the name and path of each operation.
    pub operations: &'a dyn Fn() -> Vec<(&'static str, &'request str)>,
    pub is_read: bool,
    /// `None` if the connection closed before the outcome was known.
    pub result: Option<Result<(), Code>>,
    pub request_bytes: usize,
    pub reply_bytes: usize,
    pub elapsed_ms: u64,
}

impl Record<'_, '_> {
    /// Returns whether the request failed for lack of credentials or permissions.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self.result, Some(Err(Code::NoAuth | Code::AuthFailed | Code::AuthRequired)))
    }

    /// Returns the user's name, unless the client merely claims it.
    #[must_use]
    pub fn verified_user(&self) -> Option<&str> {
        self.user.filter(|(scheme, _)| !scheme.starts_with("unverified")).map(|(_, name)| name)
    }
}

impl Worker {
    /// Returns `None` while the user is over its rate. ZooKeeper's clients do not retry a rejection, so the request waits.
    ///
    /// The rate applies only to a verified user, and only while the cluster's authentication is on. Pings,
    /// logins and closing the session are exempt.
    pub(crate) fn admit(&self, opcode: Opcode, credentials: &Credentials) -> Option<Permit> {
        // Anybody can claim a name, so an unverified one must not use up that user's allowance.
        let is_limited = credentials.is_verified()
            && !matches!(opcode, Opcode::Ping | Opcode::Auth | Opcode::Sasl | Opcode::CloseSession)
            && self.handle.published().load().is_auth_enabled;
        let user = if is_limited { credentials.user() } else { None };
        self.frontend.services.admission.admit(user.map(|(_, name)| name))
    }

    /// Returns a permit with the current time, so that a read's wait behind earlier requests is not measured as work.
    /// It names no user, so the read is not charged to a rate a second time.
    pub(crate) fn reissue(&self, permit: Permit) -> Permit {
        self.frontend.services.admission.admit(None).unwrap_or(permit)
    }

    pub(crate) fn record(&self, record: &Record<'_, '_>) {
        self.frontend.services.admission.record(record);
    }
}
