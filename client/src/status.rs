//! Recognizes the server errors that only their text identifies. `conclavectl` shares these.

use tonic::{Code, Status};

/// The start of a refused session's error. Each member decides that by its own load and flags.
pub(crate) const TOO_MANY_LEASES: &str = "conclave: too many leases";
/// The error that ends a stream whose client must log in again. Its code is `Unavailable`, for etcd's clients.
pub(crate) const LOGIN_OUTDATED: &str =
    "conclave: authentication was enabled, or the user was deleted or has a new password; log in again";

/// Returns the code that the server gave `status`. etcd's gRPC proxy replaces the code of etcd's errors with `Unknown`,
/// so this recovers those that the client acts on from their text.
#[must_use]
pub fn server_code(status: &Status) -> Code {
    if status.code() != Code::Unknown {
        return status.code();
    }

    match status.message().strip_prefix("etcdserver: ") {
        Some("invalid auth token") => Code::Unauthenticated,
        Some("permission denied") => Code::PermissionDenied,
        Some("leader changed" | "no leader" | "server stopped" | "unhealthy cluster") => Code::Unavailable,
        // A timeout can name its likely cause.
        Some(text) if text.starts_with("request timed out") => Code::Unavailable,
        _ => Code::Unknown,
    }
}

/// Whether an error's text reports a quota that time or an operator can clear. The gRPC code cannot tell, because an
/// oversized request has the same code and fails every time.
#[must_use]
pub fn is_quota_error(text: &str) -> bool {
    const CAPACITY_ERRORS: [&str; 3] =
        ["mvcc: database space exceeded", "conclave: a quota is used up", TOO_MANY_LEASES];
    is_rate_error(text) || CAPACITY_ERRORS.iter().any(|part| text.contains(part))
}

/// Whether an error's text reports a quota that time alone clears.
#[must_use]
pub fn is_rate_error(text: &str) -> bool {
    const RATE_ERRORS: [&str; 2] =
        ["conclave: write rate quota exceeded", "conclave: the user exceeds --max-requests-per-user"];
    RATE_ERRORS.iter().any(|part| text.contains(part))
}
