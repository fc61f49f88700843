//! Tells a member that the operator cannot log in to from one that is down. Only the latter may mean a lost quorum.
//!
//! The descriptions go into the status, so the same cause must yield the same text.

use std::{error::Error, io, iter::successors};

use tonic::{Code, ConnectError, Status, TimeoutExpired};

/// Why a member gave no usable response.
#[derive(Debug)]
pub(super) enum Failure {
    /// The member could not be reached, or did not respond in time.
    Silent,
    /// The member closed a connection that it had accepted. It may be stopping, or reject the operator's certificate.
    Closed,
    /// The member is replaying its log.
    Replaying,
    /// The member runs, but a certificate or a permission is wrong.
    Refused(String),
}

/// Part of the error with which a member rejects calls during its replay.
const REPLAYING: &str = "replaying its Raft log";
/// From here on, the error about a certificate's validity names the current time.
const CURRENT_TIME: &str = ": verification time";

impl Failure {
    pub(super) fn of_connecting(error: &tonic::transport::Error) -> Self {
        // This type marks the errors of the lookup, TCP and the TLS handshake. HTTP/2 starts after those.
        if !causes(error).any(|cause| cause.is::<ConnectError>()) {
            return Self::Closed;
        }

        // rustls reports its errors with this kind.
        let mut io_errors = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
        let Some(error) = io_errors.find(|error| error.kind() == io::ErrorKind::InvalidData) else {
            return Self::Silent;
        };
        let text = error.to_string();
        let cause = text.split(CURRENT_TIME).next().unwrap_or_default();
        Self::Refused(format!("the TLS handshake fails ({cause})"))
    }

    pub(super) fn of_credentials(error: &tonic::transport::Error) -> Self {
        let cause = causes(error).last().map(ToString::to_string).unwrap_or_default();
        Self::Refused(format!("the operator's certificate, key or CAs are invalid ({cause})"))
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        // A status that the member has sent has no source.
        if status.source().is_some() {
            return if causes(&status).any(|cause| cause.is::<TimeoutExpired>()) { Self::Silent } else { Self::Closed };
        }
        match status.code() {
            _ if status.message().contains(REPLAYING) => Self::Replaying,
            // A member answers a caller without a user name with `InvalidArgument`, as etcd does.
            Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument => {
                Self::Refused(format!("the operator is not admitted ({})", status.message()))
            }
            _ => Self::Silent,
        }
    }
}

fn causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    successors(Some(error), |&error| error.source())
}
