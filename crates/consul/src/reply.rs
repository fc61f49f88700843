//! HTTP responses and errors.

use bytes::Bytes;
use conclave_api::{RefusalCause, Status};
use conclave_state::error::{Code, Error as StoreError};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use crate::for_agents::OUTAGE_HEADER;

pub(crate) type Reply = Result<Response<Bytes>, Error>;

/// How a request fails when no leader answers it.
const LEADERLESS: [StoreError; 3] = [StoreError::NoLeader, StoreError::Timeout, StoreError::ContextDeadlineExceeded];

/// The limits on stored data. Unlike overload, they last until data is deleted or an administrator acts.
const FULL_STORE: [StoreError; 3] = [StoreError::NoSpace, StoreError::NoSpaceToDelete, StoreError::PrefixFull];

/// A failed request. Consul's clients show the body as plain text.
#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
    is_overload: bool,
    /// The member could not serve the request.
    is_outage: bool,
}

impl Error {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), is_overload: false, is_outage: false }
    }

    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// Consul reports every error of its servers in this way, including invalid input.
    pub(crate) fn internal(text: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    /// Consul's clients retry only after status 500. After 429, `consul lock` would stop its job.
    pub(crate) fn overloaded(text: impl Into<String>) -> Self {
        Self { is_overload: true, ..Self::internal(text) }
    }

    /// Clients recognize this status and phrase for both missing permissions and invalid credentials.
    pub(crate) fn denied(reason: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, format!("Permission denied: {reason}"))
    }

    /// Terraform splits its state when it finds the words "too large".
    pub(crate) fn too_large(bytes: usize, max_bytes: usize) -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("Request body({bytes} bytes) too large, max size: {max_bytes} bytes."),
        )
    }

    /// Names the failure for the member's logs and metrics.
    pub(crate) fn code(&self) -> Code {
        match self.status {
            StatusCode::FORBIDDEN => Code::PermissionDenied,
            StatusCode::NOT_FOUND => Code::NotFound,
            StatusCode::CONFLICT => Code::Aborted,
            status if self.is_overload || status == StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
            status if status.is_client_error() => Code::InvalidArgument,
            _ => Code::Unknown,
        }
    }

    pub(crate) fn cause(&self) -> RefusalCause {
        match self.code() {
            Code::Unknown if !self.is_outage => RefusalCause::Other,
            code => code.into(),
        }
    }

    fn outage(text: impl Into<String>) -> Self {
        Self { is_outage: true, ..Self::internal(text) }
    }

    pub(crate) fn into_response(self) -> Response<Bytes> {
        let mut response = text(self.text);
        *response.status_mut() = self.status;
        if self.is_outage {
            response.headers_mut().insert(OUTAGE_HEADER, HeaderValue::from_static("true"));
        }
        response
    }
}

impl From<Status> for Error {
    fn from(Status { code, text, .. }: Status) -> Self {
        let status = match code {
            Code::Unauthenticated => return Self::denied(&format!("ACL not found: {text}")),
            Code::PermissionDenied => return Self::denied(&text),
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
            _ if FULL_STORE.iter().any(|error| text.starts_with(error.text())) => StatusCode::TOO_MANY_REQUESTS,
            Code::ResourceExhausted => return Self::overloaded(text),
            // etcd's code for this error is `Unknown`.
            _ if text == StoreError::RequestTooManyRequests.text() => return Self::overloaded(text),
            // After a timeout the outcome is unknown, so the cause stays in the text.
            _ if LEADERLESS.iter().any(|error| text.starts_with(error.text())) => {
                return Self::outage(format!("No cluster leader answered: {text}"));
            }
            _ => return Self::outage(text),
        };
        Self::new(status, text)
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::RequestTooLarge => {
                Self::new(StatusCode::PAYLOAD_TOO_LARGE, "the request is too large for --max-request-bytes")
            }
            error => Status::from(error).into(),
        }
    }
}

pub(crate) fn json(body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn text(body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    mark_as_text(response.headers_mut());
    response
}

pub(crate) fn mark_as_text(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
}
