//! A request that a [`super::Gate`] has admitted, from its start to its end.
//!
//! The gate calls `begin`, authenticates the sender, and passes the result to `decide`. The front end then runs its handler in
//! `serve`, and sets the outcome with `end`.
//!
//! On drop, the request is *recorded*: written to the audit log, and counted in the metrics and the *load report*,
//! which shows the busiest clients and keys. Requests are counted for that report only if it was requested recently
//! (`Admission::is_reporting`).

use std::{
    cell::{Cell, OnceCell},
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    time::{Duration, Instant},
};

use conclave_net::tls::PresentedCertificate;
use conclave_state::error::{Code, Error};

use super::{
    credentials::Credentials,
    identity::Identities,
    principal::Principal,
    request::{Completed, Operation, OperationKind, Outcome},
    ticket::Ticket,
};
use crate::{Api, ForeignCall, Status};

const RATE_LIMITED: Status = Status::new(Code::ResourceExhausted, "conclave: the user exceeds --max-requests-per-user");

/// One request's access to the member. Dropping it records the request, as cancelled unless [`Self::end`] was called.
pub struct Admitted {
    pub(super) api: Rc<Api>,
    pub(super) identities: Rc<Identities>,
    /// Collects the sender and the cost.
    pub(super) ticket: Rc<Ticket>,
    pub(super) kind: OperationKind,
    /// The outcome with which the audit log already has this request.
    pub(super) audited: Cell<Option<Outcome>>,
    principal: Principal,
    name: &'static str,
    /// The key that the request names, or empty if it names none outside its body. To save the copy, it is also left
    /// empty while neither the audit log nor a load report would use it.
    key: String,
    /// The audited operations of a request that names its keys in its body.
    operations: OnceCell<Vec<(&'static str, String)>>,
    credential_kind: Option<&'static str>,
    started: Instant,
    /// The time that the client asked to wait.
    waited: Cell<Duration>,
    code: Cell<Code>,
}

/// Adds to [`Admitted::waited`] when dropped, because a client may leave while it waits.
struct Wait<'a> {
    total: &'a Cell<Duration>,
    started: Instant,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.total.update(|total| total + self.started.elapsed());
    }
}

impl Admitted {
    /// Starts tracking a request that is not authenticated yet. Only [`Self::decide`] may pass the result to a front
    /// end.
    pub(super) fn begin(
        api: &Rc<Api>,
        identities: &Rc<Identities>,
        credentials: &Credentials,
        operation: Operation<'_>,
    ) -> Self {
        let needs_key = api.admission.audit().is_some() || api.admission.is_reporting();
        let has_certified_user = credentials.presented.as_ref().and_then(PresentedCertificate::user).is_some();
        let credential_kind = if credentials.token.is_some() {
            Some("token")
        } else if has_certified_user {
            Some("certificate")
        } else {
            None
        };

        Self {
            api: Rc::clone(api),
            identities: Rc::clone(identities),
            ticket: Rc::new(Ticket::new(operation.protocol, credentials.origin)),
            kind: operation.kind,
            audited: Cell::new(None),
            // A placeholder, which `decide` replaces.
            principal: Principal::UNRESTRICTED,
            name: operation.name,
            key: if needs_key { operation.key.to_string() } else { String::new() },
            operations: OnceCell::new(),
            credential_kind,
            started: Instant::now(),
            waited: Cell::default(),
            code: Cell::new(Code::Canceled),
        }
    }

    /// Admits the request if its sender was authenticated and is within its rate. A rejected request is recorded too.
    pub(super) fn decide(mut self, authenticated: Result<Principal, Status>) -> Result<Self, Status> {
        let decision = authenticated.and_then(|principal| self.charge_user_rate(&principal).map(|()| principal));
        if self.api.admission.is_reporting() {
            self.ticket.count_access(&self.api.admission, self.key.as_bytes(), self.kind == OperationKind::Write);
        }

        match decision {
            Ok(principal) => self.principal = principal,
            Err(rejection) => {
                // Returning drops `self`, which records the request with this code.
                self.end(rejection.code);
                return Err(rejection);
            }
        }
        if self.kind == OperationKind::Stream {
            // A stream may last indefinitely, so it is audited at its start.
            self.audit(Code::Ok);
        }
        Ok(self)
    }

    /// Notes the user in the ticket, and charges the request to the user's rate. There is no user while authentication is off.
    fn charge_user_rate(&self, principal: &Principal) -> Result<(), Status> {
        let Some(caller) = principal.caller() else { return Ok(()) };
        self.ticket.identify(&caller.user);
        if matches!(self.kind, OperationKind::SignOfLife | OperationKind::Public) {
            return Ok(());
        }
        self.api.admission.charge_user_rate(self.ticket.sender().protocol, &caller.user).map_err(|_| RATE_LIMITED)
    }

    /// The sender, with its permissions at the time of admission.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Call this before a write that may have waited for the leader. Authentication can wait for it too.
    ///
    /// # Errors
    /// `NoLeader` if this member was cut off during the request. The client may have continued at another member, and
    /// the write could undo its later ones, for example release a lock that it has taken again.
    pub fn check_not_overtaken(&self) -> Result<(), Error> {
        if self.api.handle.may_be_overtaken(self.started.elapsed()) { Err(Error::NoLeader) } else { Ok(()) }
    }

    /// Runs the request's handler, and adds its work to the request's cost.
    pub async fn serve<T>(&self, mut handler: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|cx| self.measure(|| handler.as_mut().poll(cx))).await
    }

    /// Like [`Self::serve`], for a handler that never waits.
    pub fn measure<T>(&self, handler: impl FnOnce() -> T) -> T {
        self.ticket.measure(&self.api.admission, handler)
    }

    /// Runs a wait that the client asked for, which does not make the request slow.
    pub async fn waiting<T>(&self, wait: impl Future<Output = T>) -> T {
        let _wait = Wait { total: &self.waited, started: Instant::now() };
        wait.await
    }

    pub fn received(&self, bytes: usize) {
        self.ticket.received(bytes);
    }

    pub fn sent(&self, bytes: usize) {
        self.ticket.sent(bytes);
        if self.kind == OperationKind::Stream {
            self.ticket.report_cost(&self.api.admission);
        }
    }

    /// Gives the audit log the kind and key of each of the request's operations.
    pub fn name_operations<'a>(&self, operations: impl Iterator<Item = (&'static str, &'a str)>) {
        if self.api.admission.audit().is_some() {
            self.operations.get_or_init(|| operations.map(|(kind, key)| (kind, key.to_owned())).collect());
        }
    }

    /// Sets the outcome of the request.
    pub fn end(&self, code: Code) {
        self.code.set(code);
    }

    /// Writes an audit line, unless the log already has this request with the same outcome.
    fn audit(&self, code: Code) {
        let Some(audit) = self.api.admission.audit() else { return };
        let outcome = Outcome::of_code(code);
        if self.audited.get() == Some(outcome) {
            return;
        }
        self.audited.set(Some(outcome));

        let sender = self.ticket.sender();
        let is_read = self.kind != OperationKind::Write;
        let single_operation = [(if is_read { "read" } else { "write" }, self.key.as_str())];
        let body_operations: Vec<_> =
            self.operations.get().into_iter().flatten().map(|(kind, key)| (*kind, key.as_str())).collect();
        // A foreign call is a request in another protocol than etcd's, such as Consul's.
        audit.record(&ForeignCall {
            member: self.api.member,
            origin: sender.origin,
            user: Some(sender.user).filter(|user| !user.is_empty()),
            credential_kind: self.credential_kind,
            service: sender.protocol.name(),
            method: self.name,
            operations: if self.key.is_empty() { &body_operations[..] } else { &single_operation[..] },
            is_read,
            is_denied: outcome == Outcome::Denied,
            error: (code != Code::Ok).then(|| format!("{code:?}")),
        });
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let code = self.code.get();
        self.audit(code);

        let sender = self.ticket.sender();
        let elapsed = self.started.elapsed().saturating_sub(self.waited.get());
        self.api.admission.complete(&Completed {
            sender,
            service: sender.protocol.name(),
            method: self.name,
            key: self.ticket.prefix(),
            cost: self.ticket.take_cost(),
            elapsed: (self.kind != OperationKind::Stream).then_some(elapsed),
            outcome: Outcome::of_code(code),
            code: &code,
        });
    }
}
