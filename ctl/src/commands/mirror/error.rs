//! Why a mirror stops, and what the user can do about it.

use conclave_client::Error;

use crate::{
    client::Fault,
    failure::{Failure, code},
};

pub(super) enum MirrorError {
    /// A request for keys failed at either cluster.
    Request(Error),
    /// A request for a lease failed at either cluster.
    Lease(Fault),
    /// The source was restored or replaced since the checkpoint. The text gives the evidence.
    ReplacedSource(String),
}

impl From<Error> for MirrorError {
    fn from(error: Error) -> Self {
        Self::Request(error)
    }
}

pub(super) fn failure(error: impl Into<MirrorError>) -> Failure {
    match error.into() {
        MirrorError::ReplacedSource(evidence) => Failure::new(code::ERROR, evidence)
            .hint("It was restored or replaced. Restart with --overwrite to make the destination equal to it again."),
        MirrorError::Request(Error::Conflict) => {
            Failure::new(code::ERROR, "another mirror has taken over, or the checkpoint was removed")
        }
        MirrorError::Request(error @ Error::Compacted) => Failure::new(code::ERROR, error.to_string()).hint(
            "The source was compacted or restored. Start again without --rev to copy all keys, or use \
             `conclavectl mirror --overwrite DESTINATION`, which also deletes obsolete keys.",
        ),
        MirrorError::Request(error) => Fault::from(error).into(),
        MirrorError::Lease(fault) => fault.into(),
    }
}
