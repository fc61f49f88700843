//! Cluster administration: members, storage, users and roles. It works with Conclave and etcd.
//!
//! ```no_run
//! # use conclave_client::{Client, Error, Keys, admin::Access};
//! # async fn run(client: &Client) -> Result<(), Error> {
//! let admin = client.admin();
//! admin.add_role("shop").await?;
//! admin.grant_permission("shop", Access::Readwrite, Keys::prefix("shop/")).await?;
//! println!("{} members", admin.members().await?.len());
//! # Ok(()) }
//! ```

mod auth;
mod maintenance;
mod members;

pub use conclave_proto::{
    authpb::{Permission, permission::Type as Access},
    etcdserverpb::{AlarmMember, AlarmType, HashKvResponse, Member, StatusResponse},
};
pub use maintenance::Snapshot;

use crate::Client;

/// Administrative calls. With authentication enabled, most require the `root` role.
///
/// Calls that concern one member go to the member in use. To choose it, connect a client to that endpoint alone.
///
/// # Errors
/// Each call returns [`Error::Refused`](crate::Error::Refused) with the server's reason if it is rejected. Reads are
/// retried. A change whose response is lost returns [`Error::Unknown`](crate::Error::Unknown), because servers do not
/// deduplicate these requests.
#[derive(Clone, Debug)]
pub struct Admin {
    client: Client,
}

impl Client {
    /// Returns the administrative calls. They ignore this client's [namespace](Self::namespace).
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin { client: self.without_namespace() }
    }
}
