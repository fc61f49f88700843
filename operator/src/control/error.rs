//! Reconciliation errors.

use crate::{certificates::Unusable, report::Problem, resource::Unreadable};

/// The default code of an admission webhook that denies a request.
const BAD_REQUEST: u16 = 400;
pub(super) const FORBIDDEN: u16 = 403;
/// The object is invalid.
pub(super) const UNPROCESSABLE: u16 = 422;

/// The oldest version of the members that this operator runs. It relies on their flags, variables and requests.
pub(super) const OLDEST_VERSION: &str = "0.7.0";

#[derive(Debug, thiserror::Error)]
pub(super) enum ReconcileError {
    #[error("{}", api_message(.0))]
    Kubernetes(#[from] kube::Error),
    #[error("request to the leader failed: {}", .0.message())]
    Member(#[from] tonic::Status),
    /// The cluster has stored state that this operator cannot interpret.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    /// A Secret is missing or has invalid contents.
    #[error(transparent)]
    Unusable(#[from] Unusable),
    #[error("the resource cannot be read: {0}")]
    Invalid(String),
    #[error(
        "version {0} is older than {OLDEST_VERSION}, so this operator leaves the cluster alone; upgrade it with the \
         earlier operators first, or take a backup, delete this resource with `storage.whenDeleted: Retain`, and \
         create it again with a current `version`"
    )]
    TooOld(String),
    #[error("there is no other member to join through")]
    Alone,
    #[error("{kind} {name} already exists and belongs to something else; delete it or choose another name")]
    NameConflict { kind: String, name: String },
    #[error("{0}")]
    Auth(String),
    #[error(
        "cannot read Kubernetes' token issuer ({0}); the operator needs the ClusterRole \
         system:service-account-issuer-discovery, and the API server an https URL in --service-account-issuer"
    )]
    Issuer(String),
    #[error("cannot withdraw {copy}: {cause}")]
    Withdrawal { copy: String, cause: Box<Self> },
    #[error("the API server did not respond in time")]
    TimedOut,
    #[error("the API server drops fields of the status; apply the CRDs of this operator version")]
    OutdatedCrds,
    /// The state changed after the step was planned.
    #[error("the state changed after the step was planned")]
    Stale,
}

impl ReconcileError {
    /// Describes the failure for the status. `reason` applies unless the failure has a more specific one.
    pub(super) fn problem(&self, reason: &str) -> Problem {
        let (reason, needs_user) = match self {
            Self::NameConflict { .. } => ("NameConflict", true),
            Self::TooOld(_) => ("VersionTooOld", true),
            Self::Unreadable(_) | Self::Invalid(_) => ("InvalidState", true),
            _ => (reason, false),
        };
        Problem { reason: reason.to_owned(), message: self.to_string(), needs_user }
    }

    /// Returns whether the API server rejected an object as invalid or against a policy.
    pub(super) fn is_rejection(&self) -> bool {
        matches!(self, Self::Kubernetes(kube::Error::Api(status)) if [BAD_REQUEST, FORBIDDEN, UNPROCESSABLE].contains(&status.code))
    }

    /// Returns whether the cause is a stale view, which the next reconciliation will refresh.
    pub(super) fn is_stale(&self) -> bool {
        match self {
            Self::Stale => true,
            Self::Kubernetes(kube::Error::Api(status)) => {
                status.is_conflict() || status.is_already_exists() || status.is_not_found()
            }
            _ => false,
        }
    }
}

/// Returns the API server's own message, which names the object and any missing permission.
fn api_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}
