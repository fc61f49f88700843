//! Recognizes the server errors that only their text identifies. `conclavectl` shares these.

use tonic::{Code, Status};

/// The start of a refused session's error. Each member decides that by its own load and flags.
pub(crate) const TOO_MANY_LEASES: &str = "conclave: too many leases";
/// The error that ends a stream whose client must log in again. Its code is `Unavailable`, for etcd's clients.
pub(crate) const LOGIN_OUTDATED: &str =
    "conclave: authentication was enabled, or the user was deleted or has a new password; log in again";

/// The start of tonic's error for a response that ends without a status, as when a proxy stops.
const TRUNCATED: &str = "protocol error: missing grpc-status trailer";

/// Returns the code that the server gave `status`. etcd's gRPC proxy replaces the code of etcd's errors with `Unknown`,
/// so this recovers those that the client acts on from their text.
#[must_use]
pub fn server_code(status: &Status) -> Code {
    if status.code() != Code::Unknown {
        return status.code();
    }
    if status.message().starts_with(TRUNCATED) {
        return Code::Unavailable;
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

#[cfg(test)]
mod tests {
    use tonic::{Streaming, body::Body, codec::Codec};
    use tonic_prost::ProstCodec;

    use super::*;

    #[tokio::test]
    async fn a_response_without_a_status_counts_as_unavailable() {
        let decoder = ProstCodec::<(), ()>::default().decoder();
        let mut responses = Streaming::new_response(decoder, Body::empty(), http::StatusCode::OK, None, None);

        let status = responses.message().await.expect_err("the status is missing");
        assert_eq!(server_code(&status), Code::Unavailable, "{status}");
    }
}
