//! Certificates: an authority for each cluster, what it signs, and how another one takes its place.
//!
//! All of it stands in three Secrets, and [`next`] names the one that is to be written next. An operator that dies between two
//! writes leaves what any other moment leaves.
//!
//! One authority vouches for members and clients alike. What keeps clients away from the port of members is a name that only
//! members' certificates have, and that their servers ask for (`--peer-cert-allowed-hostname`). Two authorities would do the same
//! with twice the Secrets and twice the rotations, and the name counts as well where somebody else signs.
//!
//! # Invariants
//! - *Nobody distrusts anybody at any moment* ([`rotate`](crate::plan::rotate)). For clients, which nobody can ask what they have
//!   read, a new authority is vouched for by the old one, and the old one is forgotten only after the time that they were given.
//! - *The operator depends on no certificate that it would have to renew.* It signs its own for each look, and trusts whom the
//!   members are to trust.
//! - *Keys stay in Secrets*: types that hold one cannot be printed.
//! - A certificate is renewed when a third of its time is left. Servers read their files anew, so no Pod is touched.
//!
//! # Not here
//! Who writes Secrets and asks members (`control`). What a Pod does with them (`manifest`).

mod authority;
mod credentials;
mod hosts;
mod kept;
mod next;
mod request;
mod shown;

pub use credentials::credentials;
pub use hosts::domain;
pub use next::{Next, Standing, next};
pub use request::progress_of;

/// Something in a Secret that no operator wrote, or a Secret that is not there.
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
    #[error("cannot create a certificate: {0}")]
    Unmade(#[from] rcgen::Error),
}
