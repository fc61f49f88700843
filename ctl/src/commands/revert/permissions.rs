//! Finds a missing write permission before the first write. Members check the permissions of a transaction even if its
//! condition fails.

use bytes::Bytes;
use conclave_client::{Client, Delete, Error};
use conclave_wire::etcdserverpb::TxnRequest;

use super::{
    Job, Scope,
    plan::may_list_roles,
    writer::{is_modified_at, naming, send},
};
use crate::{
    client::Fault,
    failure::Failure,
    pages::USUAL_OPERATIONS,
    server_error::{Kind, ServerError},
};

#[derive(Default)]
pub(super) struct PermissionCheck {
    /// `None` if no key needs a check.
    client: Option<Client>,
    unchecked: Vec<Scope>,
}

impl PermissionCheck {
    pub(super) async fn new(job: &Job) -> Result<Self, Fault> {
        if !job.args.yes || may_list_roles(job.client.clone()).await? {
            return Ok(Self::default());
        }
        let client = job.client.config.connect().await?;
        let may_write_all = pretend_to_delete(&client, std::slice::from_ref(&job.scope)).await.is_ok();
        Ok(Self { client: (!may_write_all).then_some(client), unchecked: Vec::new() })
    }

    pub(super) fn is_needed(&self) -> bool {
        self.client.is_some()
    }

    /// The check of the last keys needs a call of [`Self::check_added`].
    pub(super) async fn add(&mut self, key: &Bytes) -> Result<(), Failure> {
        if self.is_needed() {
            self.unchecked.push(Scope::Key(Bytes::copy_from_slice(key)));
        }
        if self.unchecked.len() == USUAL_OPERATIONS {
            Box::pin(self.check_added()).await?;
        }
        Ok(())
    }

    pub(super) async fn check_added(&mut self) -> Result<(), Failure> {
        let keys = std::mem::take(&mut self.unchecked);
        let Some(client) = &self.client else { return Ok(()) };
        if keys.is_empty() || pretend_to_delete(client, &keys).await.is_ok() {
            return Ok(());
        }

        // Single keys show which one is denied, and fit any limit of the members.
        for key in keys.chunks(1) {
            match pretend_to_delete(client, key).await {
                Err(error) if error.is(Kind::PermissionDenied) => {
                    return Err(naming(key[0].name(), Fault::from(error).into()));
                }
                outcome => outcome.map_err(Fault::from)?,
            }
        }
        Ok(())
    }
}

/// `scopes` must not be empty.
async fn pretend_to_delete(client: &Client, scopes: &[Scope]) -> Result<(), Error> {
    let never = is_modified_at(&scopes[0].range().0, -1);
    let success = scopes.iter().map(|scope| Delete::range(scope.keys()).into()).collect();
    send(client, TxnRequest { compare: vec![never], success, failure: Vec::new() }).await.map(drop)
}
