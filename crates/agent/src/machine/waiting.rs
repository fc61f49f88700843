//! Keeps the definitions that programs register during an outage, until a member decides about them.
//!
//! No member has checked their tokens. So a waiting definition is no entry: it runs no check, replaces nothing and
//! reserves no ID. Otherwise any local caller could displace a good registration.

use std::{rc::Rc, time::Instant};

use conclave_registry::Health;
use http::Method;

use super::{Key, Machine, NO_LIVENESS, Token, refusals::refusal_of};
use crate::{
    ApiError, Kind,
    log::{announce, warn},
    spec::Spec,
};

const MAX_WAITING: usize = 256;
/// All definitions are saved after each change.
const MAX_WAITING_BYTES: usize = 4 << 20;

pub(crate) struct Waiting {
    pub(super) spec: Spec,
    pub(super) token: Token,
    pub(super) replaces_checks: bool,
    /// `None` if an earlier process has received the definition.
    since: Option<Instant>,
    bytes: usize,
}

impl Waiting {
    pub(crate) fn new(spec: Spec, token: Token, replaces_checks: bool, since: Option<Instant>) -> Self {
        let token_bytes = if let Token::Given(secret) = &token { secret.len() } else { 0 };
        Self { bytes: spec.definition.body.to_string().len() + token_bytes, spec, token, replaces_checks, since }
    }

    /// A healthy initial status counts as a report, and expires like one. The program may have died since.
    fn expire_initial_health(&mut self) {
        for check in self.spec.checks.iter_mut().filter_map(Rc::get_mut) {
            if check.ttl().is_some_and(|ttl| self.since.is_none_or(|since| since.elapsed() >= ttl)) {
                check.initial_health = Health::Critical;
            }
        }
    }
}

/// The outcome of a round for a waiting definition.
enum Verdict {
    Accepted,
    Refused,
    /// A later round may succeed.
    Postponed,
}

impl Machine {
    /// Whether `spec` is a separate check of a service that waits with the same token.
    pub(crate) fn has_waiting_owner(&self, spec: &Spec, token: &Token) -> bool {
        let Some(owner) = spec.owner().map(|id| (Kind::Service, id.to_owned())) else { return false };
        self.waiting.borrow().iter().any(|other| other.spec.key() == owner && self.link.is_same(&other.token, token))
    }

    /// Adds a definition, in place of its token's earlier one with that ID.
    ///
    /// # Errors
    /// Returns why the definition cannot wait.
    pub(crate) fn add_waiting(&self, new: Waiting) -> Result<(), &'static str> {
        if self.lacks_owner(&new.spec) && !self.has_waiting_owner(&new.spec, &new.token) {
            return Err("this agent has no service with the check's ServiceID");
        }

        let mut waiting = self.waiting.borrow_mut();
        let has_token = |other: &Waiting| self.link.is_same(&other.token, &new.token);
        let is_former = |other: &Waiting| has_token(other) && other.spec.key() == new.spec.key();
        let others = || waiting.iter().filter(|other| !is_former(other));
        let bytes = others().map(|other| other.bytes).sum::<usize>() + new.bytes;
        if others().count() >= MAX_WAITING || bytes > MAX_WAITING_BYTES {
            return Err("too many registrations wait in this agent");
        }

        if new.replaces_checks && new.spec.definition.kind == Kind::Service {
            waiting.retain(|other| !has_token(other) || other.spec.owner() != Some(&new.spec.definition.id));
        }
        // A service keeps its place, which is before its separate checks.
        if let Some(former) = waiting.iter().position(is_former) {
            waiting[former] = new;
        } else {
            warn(format_args!("{} waits until a member answers", new.spec.definition.label()));
            waiting.push(new);
        }
        self.round_due.notify_one();
        Ok(())
    }

    /// Removes the token's waiting service with its separate checks, or its waiting check. Returns whether it had any.
    pub(crate) fn remove_waiting(&self, key: &Key, token: &Token) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let count = waiting.len();
        let is_meant = |spec: &Spec| spec.key() == *key || (key.0 == Kind::Service && spec.owner() == Some(&key.1));
        waiting.retain(|other| !is_meant(&other.spec) || !self.link.is_same(&other.token, token));
        waiting.len() < count
    }

    /// Removes the waiting definitions that would undo this later one, which has been accepted.
    pub(crate) fn remove_superseded(&self, spec: &Spec, token: &Token) {
        self.waiting.borrow_mut().retain(|other| {
            let is_same_service = other.spec.name == spec.name || self.link.is_same(&other.token, token);
            other.spec.key() != spec.key() || !is_same_service
        });
    }

    /// Sends the waiting definitions in their order, and adopts those that a member accepts. The caller holds the turn.
    pub(super) async fn register_waiting(&self) -> Result<(), ApiError> {
        let mut position = 0;
        while position < self.waiting.borrow().len() {
            let verdict = self.send_waiting(position).await?;
            if matches!(verdict, Verdict::Postponed) {
                position += 1;
                continue;
            }

            let Waiting { spec, token, replaces_checks, .. } = self.waiting.borrow_mut().remove(position);
            if matches!(verdict, Verdict::Accepted) {
                announce(format_args!("{} registered after an outage", spec.definition.label()));
                self.refusals.forget(spec.definition.registration());
                self.adopt(spec, token, replaces_checks, /* services */ None);
            }
            self.save().await.unwrap_or_else(warn);
        }
        Ok(())
    }

    async fn send_waiting(&self, position: usize) -> Result<Verdict, ApiError> {
        self.waiting.borrow_mut()[position].expire_initial_health();
        let (request, registration) = {
            let Waiting { spec, token, replaces_checks, .. } = &self.waiting.borrow()[position];
            if let Some(verdict) = self.local_verdict(spec, token) {
                return Ok(verdict);
            }
            let path =
                format!("agent/{}/register?replace-existing-checks={replaces_checks}", spec.definition.kind.name());
            let body = spec.first_body().to_string().into();
            (self.link.request(Method::PUT, &path, token, body), spec.definition.registration())
        };

        let Err(error) = self.link.api.call_once(&request).await else { return Ok(Verdict::Accepted) };
        match &error {
            ApiError::Refused { status, body, .. } if !error.is_members_fault() => {
                self.refusals.log(&refusal_of(registration, *status, body));
                Ok(if error.is_transient() { Verdict::Postponed } else { Verdict::Refused })
            }
            _ => Err(error),
        }
    }

    /// Repeats the agent's own checks, because the machine has changed since the definition arrived.
    fn local_verdict(&self, spec: &Spec, token: &Token) -> Option<Verdict> {
        let (verdict, reason) = if let Some(id) = self.contested_id(spec, token) {
            (Verdict::Refused, format!("another token has registered the ID {id:?}"))
        } else if self.would_outlive_machine(spec) {
            (Verdict::Postponed, NO_LIVENESS.to_owned())
        } else {
            return (self.lacks_owner(spec) && self.has_waiting_owner(spec, token)).then_some(Verdict::Postponed);
        };

        let refusal = spec.definition.refusal(&reason);
        self.refusals.log(&refusal);
        self.refusals.report(refusal);
        Some(verdict)
    }
}
