//! Recognizes the server errors that only their text identifies. `conclavectl` shares these.

use tonic::{Code, Status};

/// The start of a refused session's error. Each member decides that by its own load and flags.
pub(crate) const TOO_MANY_LEASES: &str = "conclave: too many leases";
/// The error that ends a stream whose client must log in again. Its code is `Unavailable`, for etcd's clients.
pub(crate) const LOGIN_OUTDATED: &str =
    "conclave: authentication was enabled, or the user was deleted or has a new password; log in again";

/// Whether a response ended early, as when a balancer loses its member. The request may have been applied.
///
/// tonic reports these cases like a server's errors. A stream that is reset instead has a local error as its source.
#[must_use]
pub fn is_cut(status: &Status) -> bool {
    const GATEWAY_ERRORS: [&str; 3] = ["502 Bad Gateway", "503 Service Unavailable", "504 Gateway Timeout"];

    let text = status.message();
    match status.code() {
        Code::Unknown => text.starts_with("protocol error: missing grpc-status trailer"),
        // tonic has taken a balancer's error page for a message.
        Code::Internal if text.starts_with("protocol error: received message with invalid compression flag") => {
            GATEWAY_ERRORS.iter().any(|http_status| text.ends_with(http_status))
        }
        Code::Internal => matches!(text, "Unexpected EOF decoding stream." | "Missing response message."),
        _ => false,
    }
}

/// Returns the code that the server gave `status`. etcd's gRPC proxy replaces the code of etcd's errors with `Unknown`,
/// so this recovers those that the client acts on from their text.
#[must_use]
pub fn server_code(status: &Status) -> Code {
    if is_cut(status) {
        return Code::Unavailable;
    }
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
    const CAPACITY_ERRORS: [&str; 2] = ["mvcc: database space exceeded", TOO_MANY_LEASES];
    is_rate_error(text) || is_prefix_quota_error(text) || CAPACITY_ERRORS.iter().any(|part| text.contains(part))
}

/// Whether an error's text reports a prefix that has reached its limit of keys or bytes.
pub(crate) fn is_prefix_quota_error(text: &str) -> bool {
    text.contains("conclave: a quota is used up")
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
    use tonic::{Streaming, codec::Codec};
    use tonic_prost::ProstCodec;

    use super::*;

    /// Uses tonic's decoder, so that a change of its texts is noticed.
    #[tokio::test]
    async fn a_cut_response_counts_as_unavailable() {
        for (http_status, body, expected) in [
            (200, "", Code::Unavailable),
            (200, "\0\0", Code::Unavailable),
            (200, "\0\0\0\0\x09abc", Code::Unavailable),
            (502, "<html>", Code::Unavailable),
            (503, "<html>", Code::Unavailable),
            (504, "<html>", Code::Unavailable),
            // Another kind of server would give this answer again.
            (404, "<html>", Code::Internal),
        ] {
            let decoder = ProstCodec::<(), ()>::default().decoder();
            let http_status = http::StatusCode::from_u16(http_status).expect("a valid status");
            let mut responses = Streaming::new_response(decoder, body.to_owned(), http_status, None, None);

            let status = responses.message().await.expect_err("the response is incomplete");
            assert_eq!(server_code(&status), expected, "{status}");
        }
        assert_eq!(server_code(&Status::internal("grpc: error unmarshalling request")), Code::Internal);
    }
}
