//! HTTP responses and errors.

use bytes::Bytes;
use conclave_api::Status;
use conclave_state::error::Code;
use http::{HeaderValue, Response, StatusCode, header};

pub(crate) type Reply = Result<Response<Bytes>, Error>;

/// A failed request. Consul's clients show the body as plain text.
#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
}

impl Error {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into() }
    }

    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// Consul reports every error of its servers in this way, including invalid input.
    pub(crate) fn internal(text: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    pub(crate) fn into_response(self) -> Response<Bytes> {
        let mut response = text(self.text);
        *response.status_mut() = self.status;
        response
    }
}

impl From<Status> for Error {
    fn from(Status { code, text, .. }: Status) -> Self {
        let status = match code {
            // Clients recognize this status and phrase for both cases.
            Code::Unauthenticated | Code::PermissionDenied => {
                return Self::new(StatusCode::FORBIDDEN, format!("Permission denied: {text}"));
            }
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unavailable | Code::DeadlineExceeded => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, text)
    }
}

pub(crate) fn json(body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn text(body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
