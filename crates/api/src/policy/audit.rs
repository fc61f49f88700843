//! The audit log records each call's user, origin, keys and outcome. `--audit-log` enables it.
//!
//! A call's [`Record`] is held by its [`crate::pipeline::tally::Tally`], so it is completed however the call ends.
//! Authorization ([`super::authz`]) adds the caller and any denial. A unary call logs one line when it ends. A stream
//! can last for weeks, so it logs one line per authorization check and one at its end.
//!
//! # Invariants
//!
//! - Every method is covered (`tests::audited::every_method_is_audited`). Permitted read-only calls are logged only
//!   with `--audit-log-calls=all`.
//! - No line contains a value, password or token. Only the request fields listed in [`describe`] and static error messages
//!   are written (process test `auth`).
//! - Logging never blocks a call. A line that does not fit the queue is dropped and counted ([`writer`]).
//! - When disabled, the cost per call is one `None` check.
//!
//! `docs/operations/audit-log.md` defines the format. Within a version, fields are only added.

mod describe;
mod foreign;
mod writer;

use std::{
    borrow::Cow,
    cell::RefCell,
    fmt::{self, Write},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
};

use bytes::Bytes;
use chrono::{SecondsFormat, Utc};
use conclave_state::{
    error::{Code, Error},
    state::Request,
};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::Caller;
use http::request::Parts;

use crate::{
    Api, Method, Shape,
    pipeline::{metadata::Metadata, status::Status},
};
use describe::{Escaped, Operations};
use writer::LineKind;

pub(crate) use describe::is_read;
pub use foreign::ForeignCall;
pub use writer::{Audit, AuditOptions};

/// The format version. The meaning of a line changes only with it.
const VERSION: u32 = 1;

/// Request extension with the client's address. gRPC calls take it from their connection, which saves an allocation.
#[derive(Clone, Copy, Debug)]
pub struct Origin(pub SocketAddr);

impl Origin {
    #[must_use]
    pub fn of(parts: &Parts) -> Option<SocketAddr> {
        parts.extensions.get::<Self>().map(|origin| origin.0)
    }
}

/// Collects the facts about one call while it runs, and formats the call's lines of the audit log from them.
pub(crate) struct Record {
    audit: Arc<Audit>,
    member: MemberId,
    method: Method,
    origin: Option<SocketAddr>,
    details: RefCell<Details>,
}

/// The details collected so far.
#[derive(Default)]
struct Details {
    user: Option<String>,
    /// The kind of credential presented, whether or not it was valid.
    by: Option<&'static str>,
    /// The request of a unary call.
    message: Bytes,
    /// Whether the last authorization check of a unary call denied it.
    denied: bool,
    /// Which branch a transaction took.
    succeeded: Option<bool>,
}

/// The result of a call or an authorization check. An error has its code, and its message if that is safe to log.
type Outcome<'a> = Result<(), (Code, Option<&'a str>)>;

impl fmt::Debug for Record {
    /// Omits the request, which may contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record").field("method", &self.method).finish_non_exhaustive()
    }
}

impl Record {
    /// Returns `None` if the audit log is disabled.
    pub(crate) fn begin(api: &Api, method: Method, origin: Option<SocketAddr>) -> Option<Rc<Self>> {
        let audit = Arc::clone(api.admission.audit()?);
        let member = api.member;
        Some(Rc::new(Self { audit, member, method, origin, details: RefCell::default() }))
    }

    /// Records the presented credentials. Authorization resolves a token's user later.
    pub(crate) fn record_credentials(&self, metadata: &Metadata) {
        let mut details = self.details.borrow_mut();
        // A token takes precedence over a certificate.
        (details.by, details.user) = match (&metadata.token, &metadata.certificate_user) {
            (Some(_), _) => (Some("token"), None),
            (None, Some(user)) => (Some("certificate"), Some(user.clone())),
            (None, None) => (None, None),
        };
    }

    /// Records the request of a unary call.
    pub(crate) fn record_request(&self, message: &Bytes) {
        self.details.borrow_mut().message = message.clone();
    }

    pub(crate) fn record_caller(&self, caller: Option<&Caller>) {
        if let Some(caller) = caller {
            self.details.borrow_mut().user = Some(caller.user.clone());
        }
    }

    pub(crate) fn record_txn_branch(&self, succeeded: bool) {
        self.details.borrow_mut().succeeded = Some(succeeded);
    }

    /// Records the result of an authorization check.
    pub(crate) fn record_authorization(&self, request: &Request<'_>, rejection: Option<Error>) {
        let is_rejected = rejection.is_some_and(is_denial);
        if self.method.shape() == Shape::Unary {
            self.details.borrow_mut().denied = is_rejected;
            return;
        }

        // A stream logs each check at once. Its method alone decides whether it is a read, so no message is needed.
        let kind = LineKind::of(is_rejected, describe::is_read(self.method, &Bytes::new()));
        if self.audit.accepts(kind) {
            let outcome = rejection.map_or(Ok(()), |error| Err((error.code(), Some(error.text()))));
            self.audit.send(self.line(&now(), &self.details.borrow(), Some("open"), &Operations::of(request), outcome));
        }
    }

    /// Logs the end of the call.
    pub(crate) fn end(&self, outcome: Result<(), &Status>) {
        let details = self.details.take();
        // A failed `Authenticate` is a failed login, so it counts as a rejection whatever its code.
        let is_rejected = outcome.is_err_and(|status| {
            details.denied || status.code == Code::PermissionDenied || self.method == Method::Authenticate
        });
        let kind = LineKind::of(is_rejected, describe::is_read(self.method, &details.message));
        if !self.audit.accepts(kind) {
            return;
        }

        let outcome = outcome.map_err(|status| match &status.text {
            // Non-static messages may echo client data.
            Cow::Borrowed(text) if !text.is_empty() => (status.code, Some(*text)),
            _ => (status.code, None),
        });
        let is_stream = self.method.shape() != Shape::Unary;
        let operations = if is_stream {
            Operations::default()
        } else {
            Operations::of_message(self.method, details.message.clone())
        };
        self.audit.send(self.line(&now(), &details, is_stream.then_some("end"), &operations, outcome));
    }

    /// Formats one line. `stream` is `open` or `end` for a stream, and `None` for a unary call.
    fn line(
        &self,
        now: &str,
        details: &Details,
        stream: Option<&str>,
        operations: &Operations,
        outcome: Outcome<'_>,
    ) -> String {
        let mut line = Line::new(now, self.member, self.origin, details.user.as_deref(), details.by);
        line.text("call", &format!("{}/{}", self.method.service(), self.method.name()));
        if let Some(stream) = stream {
            line.text("stream", stream);
        }
        line.operations(operations);
        if let Some(succeeded) = details.succeeded {
            line.field("succeeded", succeeded);
        }

        match outcome {
            Ok(()) => line.text("code", "OK"),
            Err((code, text)) => {
                line.text("code", &format!("{code:?}"));
                if let Some(text) = text {
                    line.text("error", text);
                }
            }
        }
        line.finish()
    }
}

/// Builds the JSON object of one line.
struct Line(String);

impl Line {
    fn new(now: &str, member: MemberId, origin: Option<SocketAddr>, user: Option<&str>, by: Option<&str>) -> Self {
        let mut line = Self(format!("{{\"v\":{VERSION},\"ts\":\"{now}\",\"member\":\"{:x}\"", member.0));
        if let Some(origin) = origin {
            line.field("from", format_args!("\"{origin}\""));
        }
        if let Some(user) = user {
            line.text("user", user);
        }
        if let Some(by) = by {
            line.text("by", by);
        }
        line
    }

    fn field(&mut self, name: &str, json: impl fmt::Display) {
        write!(self.0, ",\"{name}\":{json}").expect("writing to a String cannot fail");
    }

    fn text(&mut self, name: &str, text: &str) {
        self.field(name, format_args!("\"{}\"", Escaped(text.as_bytes())));
    }

    fn operations(&mut self, operations: &Operations) {
        if !operations.items.is_empty() {
            self.field("what", format_args!("[{}]", operations.items));
        }
        if operations.more > 0 {
            self.field("more", operations.more);
        }
    }

    fn finish(self) -> String {
        self.0 + "}\n"
    }
}

fn now() -> String {
    Utc::now().to_rfc3339_opts(SecondsFormat::Micros, true)
}

/// Returns whether `error` is a denial, as opposed to a failure to run the check.
fn is_denial(error: Error) -> bool {
    matches!(
        error,
        Error::UserEmpty
            | Error::UserNotFound
            | Error::InvalidAuthToken
            | Error::AuthOldRevision
            | Error::PermissionDenied
    )
}

#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzzing;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
