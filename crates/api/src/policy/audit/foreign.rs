//! Audits the requests of protocols that do not pass through the gRPC pipeline.

use std::net::SocketAddr;

use conclave_storage::types::MemberId;

use super::{Audit, Line, describe::Operations, now, writer::LineKind};

/// A completed request.
#[derive(Debug)]
pub struct ForeignCall<'a> {
    pub member: MemberId,
    pub origin: Option<SocketAddr>,
    pub user: Option<&'a str>,
    /// The kind of credential presented, whether or not it was valid.
    pub credential_kind: Option<&'a str>,
    pub service: &'static str,
    pub method: &'static str,
    /// The name and key of each operation.
    pub operations: &'a [(&'static str, &'a str)],
    pub is_read: bool,
    pub is_denied: bool,
    /// The protocol's name for the error code.
    pub error: Option<String>,
}

impl Audit {
    /// Logs a request, subject to the same filter and rate limits as gRPC calls.
    pub fn record(&self, call: &ForeignCall<'_>) {
        if !self.accepts(LineKind::of(call.is_denied, call.is_read)) {
            return;
        }
        let mut line = Line::new(&now(), call.member, call.origin, call.user, call.credential_kind);
        line.text("call", &format!("{}/{}", call.service, call.method));
        let mut operations = Operations::default();
        call.operations.iter().for_each(|(name, key)| operations.add_range(name, "", key.as_bytes(), &[]));
        line.operations(&operations);
        line.text("code", call.error.as_deref().unwrap_or("OK"));
        self.send(line.finish());
    }
}
