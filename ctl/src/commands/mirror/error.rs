//! Why a mirror stops, with advice for the user.

use bytes::Bytes;
use conclave_client::Error;
use tonic::Code;

use crate::{
    client::Fault,
    failure::{Failure, code},
    print::quote,
    server_error::{Kind, ServerError},
};

pub(super) enum MirrorError {
    Source(Error),
    Destination(Error),
    /// The source was restored or replaced since the checkpoint. The text gives the evidence.
    ReplacedSource(String),
    /// The destination has an unrelated lease with this ID, whose expiry would delete copied keys.
    LeaseIdTaken(i64),
    /// `--finish` cannot carry the revision or some recipes over. Each text gives a consequence and its remedy.
    BrokenRecipes(Vec<String>),
    /// The counter under this prefix still has a wrong total after all corrections.
    WrongTotal(Bytes),
    /// `--finish` would have to hold too much data in memory.
    TooLarge {
        max_bytes: usize,
    },
    CompactedDuringFinish,
    /// This key of the source was written or deleted during `--finish`.
    SourceChanged(Bytes),
}

impl From<MirrorError> for Failure {
    fn from(error: MirrorError) -> Self {
        match error {
            MirrorError::Source(error) => source_failure(error),
            MirrorError::Destination(error) => destination_failure(error),
            MirrorError::ReplacedSource(evidence) => Self::new(code::ERROR, evidence).hint(
                "It was restored or replaced. Restart with --overwrite to make the destination equal to it again.",
            ),
            MirrorError::LeaseIdTaken(id) => {
                Self::new(code::ERROR, format!("the destination has another lease {id:016x}, with a shorter TTL"))
                    .hint("Stop the client that renews it, wait until it expires, and run this command again.")
            }
            MirrorError::BrokenRecipes(problems) => Self::new(code::ERROR, problems.join(". Also, ")).hint(
                "No mirrored key was changed. See docs/migration.md, or pass --allow-broken-recipes to finish anyway.",
            ),
            MirrorError::WrongTotal(prefix) => {
                Self::new(code::ERROR, format!("cannot correct the total of the counter under {}", quote(&prefix)))
                    .hint("Stop the clients that add to it at the destination, and run this command again.")
            }
            MirrorError::TooLarge { max_bytes } => {
                let limit = format!("{} GiB", max_bytes >> 30);
                Self::new(code::ERROR, format!("leased keys, registrations and recipes exceed {limit} together"))
                    .hint("Move the data with a snapshot instead.")
            }
            MirrorError::SourceChanged(key) => Self::new(
                code::ERROR,
                format!("the source still changes: {} changed during the last copy", quote(&key)),
            )
            .hint(
                "Stop the client that writes it, and run this command again. The checkpoint is kept, so the mirror \
                     can also continue without --finish.",
            ),
            MirrorError::CompactedDuringFinish => {
                Self::new(code::ERROR, "the source was compacted during the last copy")
                    .hint("Check that its clients have stopped writing, and run this command again.")
            }
        }
    }
}

fn source_failure(error: Error) -> Failure {
    match error {
        Error::Compacted => Failure::new(code::ERROR, error.to_string()).hint(
            "The source was compacted or restored. Start again without --rev to copy all keys, or use \
             `conclavectl mirror --overwrite FLAGS DESTINATION`, where FLAGS are this command's flags except --rev. \
             That also deletes every key under the destination prefix that the source lacks.",
        ),
        _ => Fault::from(error).into(),
    }
}

/// Replaces the usual hints, which would name the source's flags.
fn destination_failure(error: Error) -> Failure {
    const LOGIN_HINT: &str = "The destination needs a valid --dest-user NAME:PASSWORD.";

    let hint = match &error {
        Error::Conflict => {
            return Failure::new(code::ERROR, "another mirror has taken over, or the checkpoint was removed");
        }
        Error::SessionLost => {
            return Failure::new(code::ERROR, "a lease ended at the destination before the copy was complete")
                .hint("Run this command again. It restores the lease and its keys if the source still has them.");
        }
        _ if error.is_quota_error() => {
            "The destination is full. Raise its limit, disarm any NOSPACE alarm there, and run this command again."
                .to_owned()
        }
        Error::Unreachable { endpoint, why } => {
            format!("No response from the destination {endpoint}: {why}. Check its address and the --dest flags.")
        }
        Error::Login(_) => LOGIN_HINT.to_owned(),
        _ if error.is(Kind::UserEmpty) => LOGIN_HINT.to_owned(),
        Error::Refused { code: Code::PermissionDenied, .. } => {
            "The destination's user must read and write the destination prefix and the checkpoint, which is under \
             __conclave/mirror/ unless you set --checkpoint-key. Service registrations and Consul's sessions need the \
             root role, and a lease needs write access to all of its keys."
                .to_owned()
        }
        _ => return Fault::from(error).into(),
    };
    Failure::from(Fault::from(error)).replace_hints(hint)
}
