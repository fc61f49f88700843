//! The errors of the registry.

use conclave_state::error::{Code, Error};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    /// The request is valid, but the cluster's state or configuration does not allow it.
    #[error("{0}")]
    Rejected(String),
    #[error("the service registry has reached {flag}={limit}")]
    Limit { flag: &'static str, limit: usize },
    #[error("the service catalog is still loading; retry shortly")]
    Loading,
    #[error("the instance is being changed concurrently; retry")]
    Conflict,
    #[error(transparent)]
    Store(#[from] Error),
}

impl RegistryError {
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Invalid(_) => Code::InvalidArgument,
            Self::NotFound(_) => Code::NotFound,
            Self::Rejected(_) => Code::FailedPrecondition,
            Self::Limit { .. } => Code::ResourceExhausted,
            Self::Loading | Self::Conflict => Code::Unavailable,
            Self::Store(error) => error.code(),
        }
    }
}

pub(crate) fn invalid(reason: impl Into<String>) -> RegistryError {
    RegistryError::Invalid(reason.into())
}
