//! Why a mirror stops, with advice for the user.

use conclave_client::Error;
use tonic::Code;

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
             `conclavectl mirror --overwrite FLAGS DESTINATION`, where FLAGS are this command's flags except --rev. \
             That also deletes every key under the destination prefix that the source lacks.",
        ),
        MirrorError::Request(error) => Fault::from(error).into(),
        MirrorError::Lease(fault) => fault.into(),
    }
}

/// Describes an error of the first requests to the destination. The usual hints would name the source's flags.
pub(super) fn destination_failure(error: Error) -> Failure {
    const LOGIN_HINT: &str = "The destination needs a valid --dest-user NAME:PASSWORD.";

    let hint = match &error {
        Error::Unreachable { endpoint, why } => {
            format!("No response from the destination {endpoint}: {why}. Check its address and the --dest flags.")
        }
        Error::Login(_) => LOGIN_HINT.to_owned(),
        Error::Refused { text, .. } if text.ends_with("user name is empty") => LOGIN_HINT.to_owned(),
        Error::Refused { code: Code::PermissionDenied, .. } => {
            "The destination's user must read and write the destination prefix and the checkpoint, which is under \
             __conclave/mirror/ unless you set --checkpoint-key."
                .to_owned()
        }
        _ => return failure(error),
    };
    failure(error).replace_hints(hint)
}
