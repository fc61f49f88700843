//! The record of an instance that ends with this command.

use std::time::Duration;

use conclave_client::{Backoff, Client, Error, Record, Registration, SessionOptions};
use conclave_wire::conclave::v1::EndReason;
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::absence::Reporter;
use crate::{
    cli::ServiceInstance,
    client::Config,
    failure::Failure,
    holding::death_proof,
    print::{escaped, library_log, notice, warn},
    server_error::ServerError,
};

const DEFAULT_SESSION_TTL: Duration = Duration::from_secs(5);
/// How long the record outlives a closed connection. That covers the restart of a gateway or balancer. It delays no removal
/// of a dead program, because this command deletes that record itself.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Limits how long an unreachable cluster delays a stop. The record then expires with its session.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn begin(client: &Client, args: &ServiceInstance, record: &Record) -> Result<Registration, Error> {
    let ttl = args.session_ttl.unwrap_or(DEFAULT_SESSION_TTL);
    let options = SessionOptions { ttl, grace: GRACE_PERIOD.min(ttl), delay: Duration::ZERO };
    // The command has its own drain, which only a program needs.
    Ok(Registration::begin_with(client, &args.service, record.clone(), options).await?.drain(Duration::ZERO))
}

/// The record of a program, which may be published and withdrawn many times. All methods are cancel safe.
pub(super) struct Listing<'a> {
    config: &'a Config,
    client: &'a Client,
    args: &'a ServiceInstance,
    record: &'a Record,
    pub(super) absence: &'a Reporter<'a>,
    registration: Option<Registration>,
    /// The removal of the record, while it is not confirmed.
    removal: Option<JoinHandle<()>>,
    withdrawn_at: Option<Instant>,
}

impl<'a> Listing<'a> {
    pub(super) fn new(
        config: &'a Config,
        client: &'a Client,
        args: &'a ServiceInstance,
        record: &'a Record,
        absence: &'a Reporter<'a>,
    ) -> Self {
        Self { config, client, args, record, absence, registration: None, removal: None, withdrawn_at: None }
    }

    /// Registers the instance once it is out of maintenance. Retries through outages, password changes and quota errors.
    ///
    /// Only the first registration can fail. A later refusal is retried too, because it must not stop a running program.
    pub(super) async fn publish(&mut self) -> Result<(), Failure> {
        let is_first = self.withdrawn_at.is_none();
        let mut backoff = Backoff::default();
        let mut refusal = None;
        loop {
            self.absence.until_admitted(refusal.take()).await;
            match begin(self.client, self.args, self.record).await {
                Ok(registration) => break self.registration = Some(registration),
                Err(error) if is_first && !self.is_temporary(&error) => return Err(error.into()),
                Err(error) => {
                    warn(format_args!("cannot register the instance: {error}; retrying"));
                    refusal = Some(format!("cannot register the instance: {error}"));
                }
            }
            backoff.wait().await;
        }
        self.absence.registered();
        death_proof::note_instance(self.client, &self.args.service, &self.record.address).await;

        // Standard output belongs to the program.
        notice(escaped(&format!("Registered {} as an instance of {}", self.record.address, self.args.service)));
        Ok(library_log::show()?)
    }

    fn is_temporary(&self, error: &Error) -> bool {
        error.can_rejoin() || self.config.can_retry(error) || error.is_quota_error()
    }

    /// Deletes the record, if it is published. Marking it as unhealthy would not do, because etcd's resolver ignores that.
    pub(super) async fn withdraw(&mut self, reason: Option<EndReason>) {
        if let Some(registration) = self.registration.take() {
            self.removal = Some(tokio::spawn(registration.leave_because(reason)));
        }
        let Some(removal) = &mut self.removal else { return };

        if timeout(LEAVE_TIMEOUT, removal).await.is_err() {
            warn(format_args!("the cluster has not confirmed the instance's removal; its record will expire"));
        }
        self.removal = None;
        self.withdrawn_at = Some(Instant::now());
    }

    /// Returns how much longer callers may use the withdrawn record.
    pub(super) fn remaining_drain(&self) -> Duration {
        self.withdrawn_at.map_or(Duration::ZERO, |at| self.args.program.drain().saturating_sub(at.elapsed()))
    }
}
