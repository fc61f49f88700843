//! Manages each cluster's CA, the certificates it issues, and CA rotation.
//!
//! All state is in three Secrets, and [`next`] returns the next one to write. The operator can safely crash between any
//! two writes.
//!
//! One CA signs for both members and clients. The peer port rejects clients by requiring a name that only member
//! certificates have (`--peer-cert-allowed-hostname`). Separate CAs would double the Secrets and rotations, and the
//! name check also works with an external issuer.
//!
//! # Invariants
//!
//! - *Mutual trust is never interrupted* ([`rotate`](crate::plan::rotate)). The operator cannot query which CAs clients
//!   have loaded, so the old CA cross-signs the new one and is removed only after a grace period.
//! - *The operator depends on no certificate that it would have to renew.* It issues its own for each reconciliation,
//!   and trusts the members' CA bundle.
//! - *Keys stay in Secrets*: types that hold one cannot be printed.
//! - A certificate is renewed when a third of its lifetime remains. Servers reload their files, so no Pod restarts.
//!
//! `control` writes the Secrets and queries members. `manifest` mounts the Secrets in Pods.

mod authority;
mod credentials;
mod hosts;
mod identity;
mod next;
mod request;
mod stored;
mod withheld;

pub use credentials::credentials;
pub(crate) use credentials::login_name;
pub use hosts::domain;
pub use next::{CertificateState, Next, next};
pub use request::progress_of;
pub use withheld::withheld_users;

/// A Secret is missing, has invalid contents, or does not fit the members' certificates.
#[derive(Debug, thiserror::Error)]
pub enum Unusable {
    #[error("Secret {0} holds no valid CA; delete it, and the operator rotates to a new CA without downtime")]
    Authority(String),
    #[error("the certificate in Secret {0} has expired; have its issuer renew it")]
    Expired(String),
    #[error(
        "there is no Secret {secret} with the label conclave.dev/cluster={cluster} and a client certificate for the operator"
    )]
    Missing { secret: String, cluster: String },
    #[error("there is no Secret {secret} with the label conclave.dev/cluster={cluster} and a CA certificate in {key}")]
    NoTrust { secret: String, key: String, cluster: String },
    #[error("{0}")]
    Refused(String),
    #[error("cannot create a certificate: {0}")]
    NotCreated(#[from] rcgen::Error),
}
