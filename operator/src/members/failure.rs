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
    /// The member closed an accepted connection. It may be starting or stopping, or reject the operator's certificate.
    Closed,
    /// The member is replaying its log.
    Replaying,
    /// The member runs, but a certificate or a permission is wrong.
    Refused(String),
}

/// Part of the error with which a member rejects calls during its replay.
const REPLAYING: &str = "replaying its Raft log";
/// Part of the error with which a member rejects a caller that has no user name. Its code is `InvalidArgument`, as in etcd.
const NO_USER: &str = "user name is empty";
/// From here on, the error about a certificate's validity names the current time.
const CURRENT_TIME: &str = ": verification time";

impl Failure {
    pub(super) fn of_connecting(error: &tonic::transport::Error) -> Self {
        // This type marks the errors of the lookup, TCP and the TLS handshake. HTTP/2 starts after those.
        if !causes(error).any(|cause| cause.is::<ConnectError>()) {
            return Self::Closed;
        }

        // Any other error, such as a reply that is not TLS, does not come from a member.
        let mut tls_errors = causes(error).filter_map(|cause| tls_error(cause.downcast_ref()?));
        let Some(error @ (rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_))) = tls_errors.next()
        else {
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
        let message = status.message();
        if message.contains(REPLAYING) {
            Self::Replaying
        } else if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) || message.contains(NO_USER) {
            Self::Refused(format!("the operator is not admitted ({message})"))
        } else {
            Self::Silent
        }
    }
}

/// Returns the error of rustls that `error` wraps, if it does.
pub(super) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

fn causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    successors(Some(error), |&error| error.source())
}
