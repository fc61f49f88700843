//! `backup run --increments-every`: fetches and stores newly applied log entries.

use chrono::Utc;
use conclave_backup::{Increment, Location};
use conclave_wire::conclave::admin::v1::{LogRequest, LogResponse, admin_client::AdminClient};

use crate::{
    client::{Client, Fault, Repeat},
    commands::{Session, endpoint, rpc},
    failure::{Failure, code},
};

/// Copies the cluster's log to a backup location, one increment at a time.
pub(super) struct Shipper<'s> {
    session: &'s Session,
    location: &'s Location,
    /// The member that responded last. It retains its log for the next request.
    client: Option<Client>,
    /// The end of the chain. Its time advances even without writes.
    pub(super) end: Option<Increment>,
    /// The same increment, with the time under which it was stored.
    stored: Option<Increment>,
}

impl<'s> Shipper<'s> {
    pub(super) fn new(session: &'s Session, location: &'s Location, end: Option<Increment>) -> Self {
        Self { session, location, client: None, end, stored: end }
    }

    /// Stores all acknowledged writes, starting a new chain if this one cannot continue.
    pub(super) async fn ship(&mut self) -> Result<(), Failure> {
        // The applied index of the first response. Chasing later ones might never end.
        let mut goal = None;
        while self.end.zip(goal).is_none_or(|(end, goal)| end.last < goal) {
            let Some((mut next, response)) = self.fetch_increment().await? else {
                // Start a new chain, unless that is what has just failed.
                self.end.take().ok_or_else(|| Failure::new(code::ERROR, "no member has its last entry in its log"))?;
                self.stored = None;
                goal = None;
                continue;
            };

            // An idle cluster has no new entries to store, but the chain's time still advances.
            if self.end.is_none_or(|end| end.last < next.last) {
                next.store(self.location, &response).await?;
                self.stored = Some(next);
            }
            next.time = self.end.map_or(next.time, |end| end.time.max(next.time));
            self.end = Some(next);
            goal.get_or_insert(response.applied_index);
        }
        Ok(())
    }

    /// Fetches the next increment. Returns `None` if no responding member can continue the chain.
    async fn fetch_increment(&mut self) -> Result<Option<(Increment, LogResponse)>, Failure> {
        let others =
            self.session.config.targets.iter().map(|target| endpoint::member_client(self.session, target.clone()));
        let mut responded = false;
        let mut failure = None;
        for mut client in self.client.take().into_iter().chain(others) {
            let requested_at = Utc::now();
            let request = LogRequest { first: self.end.map_or(0, |end| end.last) };
            match rpc!(client, Repeat::Yes, AdminClient.log, request) {
                Ok(response) => {
                    if let Some(next) = Increment::after(self.stored, requested_at, &response) {
                        self.client = Some(client);
                        return Ok(Some((next, response)));
                    }
                    responded = true;
                }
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
