//! The errors with which the agent refuses to start. The caller chooses exit codes and hints.

use crate::ApiError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag or an environment variable is invalid.
    #[error("{0}")]
    Argument(String),
    /// A configuration file is invalid, or has a check that this machine cannot run.
    #[error("{0}")]
    Configuration(String),
    /// The saved registrations cannot be read or written.
    #[error("{0}")]
    DataDir(String),
    /// The HTTP client cannot be created.
    #[error("{0}")]
    HttpClient(String),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Supervisor(#[from] conclave_supervisor::Error),
}
