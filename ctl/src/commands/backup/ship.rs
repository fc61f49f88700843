//! `backup run --increments-every`: fetches and stores newly applied log entries.
//!
//! An *increment* is a stored batch of log entries, and a *chain* is an unbroken series of increments. Each request
//! starts at the chain's last entry, so comparing that entry shows whether the member's log continues the chain. If no
//! member's log does, for example because they have truncated that entry, a new chain starts at the last applied entry.

use chrono::Utc;
use conclave_backup::{Increment, Location};
use conclave_wire::conclave::admin::v1::{LogRequest, LogResponse, admin_client::AdminClient};

use crate::{
    client::{Client, Fault, Repeat, rpc},
    commands::endpoint,
    failure::{Failure, code},
    invocation::Invocation,
};

/// Copies the cluster's log to a backup location, one increment at a time.
pub(super) struct Shipper<'s> {
    invocation: &'s Invocation,
    location: &'s Location,
    /// The member that responded last. It retains its log for the next request.
    client: Option<Client>,
    /// The chain's last increment, or `None` before a chain has started. The chain holds every write that was
    /// acknowledged up to its `time`, which therefore advances even if there is nothing new to store.
    pub(super) end: Option<Increment>,
    /// The last increment as it was stored. It differs from `end` only in its time. For example, if an increment is
    /// stored at 12:00 and a request at 12:05 finds no new entries, `stored` keeps 12:00 and `end` moves to 12:05.
    stored: Option<Increment>,
}

impl<'s> Shipper<'s> {
    pub(super) fn new(invocation: &'s Invocation, location: &'s Location, end: Option<Increment>) -> Self {
        Self { invocation, location, client: None, end, stored: end }
    }

    /// Stores all acknowledged writes, starting a new chain if this one cannot continue.
    pub(super) async fn ship(&mut self) -> Result<(), Failure> {
        // A response may hold only a part of the backlog. The goal is the applied index in the first response. On a
        // busy cluster each response has a higher index, so the loop might never end if the goal moved too.
        let mut goal = None;
        loop {
            let Some((mut next, response)) = self.fetch_increment().await? else {
                if self.end.is_none() {
                    // Even the request that starts a new chain has failed.
                    return Err(Failure::new(code::ERROR, "no member has its last entry in its log"));
                }
                // Forget this chain, so that the next request starts a new one.
                self.end = None;
                self.stored = None;
                goal = None;
                continue;
            };

            let has_new_entries = self.end.is_none_or(|end| end.last < next.last);
            if has_new_entries {
                next.store(self.location, &response).await?;
                self.stored = Some(next);
            }
            // If the response holds only a part of the backlog, the chain is not complete up to now, so `next` has the
            // time of `self.stored`. `self.end` may already have a later time, which remains valid.
            next.time = self.end.map_or(next.time, |end| end.time.max(next.time));
            self.end = Some(next);

            let goal_index = *goal.get_or_insert(response.applied_index);
            if next.last >= goal_index {
                return Ok(());
            }
        }
    }

    /// Fetches the next increment from the first member that can continue the chain.
    ///
    /// Returns `None` if members responded but none can continue it. Fails if no member responded.
    async fn fetch_increment(&mut self) -> Result<Option<(Increment, LogResponse)>, Failure> {
        let others = self
            .invocation
            .config
            .targets
            .iter()
            .map(|target| endpoint::member_client(self.invocation, target.clone()));
        let mut responded = false;
        let mut failure = None;
        for mut client in self.client.take().into_iter().chain(others) {
            let requested_at = Utc::now();
            // Index 0 asks for the member's last applied entry.
            let request = LogRequest { first: self.end.map_or(0, |end| end.last) };
            match rpc!(client, Repeat::Yes, AdminClient.log, request) {
                Ok(response) => {
                    if let Some(next) = Increment::after(self.stored, requested_at, &response) {
                        self.client = Some(client);
                        return Ok(Some((next, response)));
                    }
                    // The response does not start with the chain's last entry.
                    responded = true;
                }
                // The member's log does not contain the requested index.
                Err(Fault::Status(status)) if status.code() == tonic::Code::OutOfRange => responded = true,
                Err(fault) => failure = Some(fault.into()),
            }
        }
        match failure {
            Some(failure) if !responded => Err(failure),
            _ => Ok(None),
        }
    }
}
