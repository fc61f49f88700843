//! Passes ZooKeeper's requests through the member's admission layer.
//!
//! All protocols share that layer. Before a request, it applies the user's rate limit and issues a [`Permit`]. Afterwards,
//! it takes a [`Record`] of the request for metrics, load reports and the audit log.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use conclave_api::{Admission, Completed, Cost, ForeignCall, Outcome, Protocol, Sender};
use conclave_node::metrics::work;
use conclave_storage::types::MemberId;
use conclave_zookeeper::{Permit, Record, codec::Opcode};

const PROTOCOL: Protocol = Protocol::ZooKeeper;

pub(super) struct ZooKeeperAdmission {
    admission: Arc<Admission>,
    member: MemberId,
    /// The zero of the permits' clock.
    started: Instant,
}

impl ZooKeeperAdmission {
    pub(super) fn new(admission: Arc<Admission>, member: MemberId) -> Self {
        Self { admission, member, started: Instant::now() }
    }

    /// Returns the time spent executing the request.
    ///
    /// A read runs on this thread, right after its admission, so its time is the permit's age. A write's time arrives with
    /// its result, in a thread-local counter that `work::take` reads and resets.
    fn take_work_time(&self, record: &Record<'_, '_>) -> Duration {
        match record.permit.and_then(|permit| permit.issued) {
            // `Sync` counts as a read, but it waits for the leader, and waiting is not work.
            Some(issued) if record.is_read && record.opcode != Opcode::Sync => {
                self.started.elapsed().saturating_sub(issued)
            }
            _ => work::take(),
        }
    }

    fn audit(&self, record: &Record<'_, '_>, error: Option<String>) {
        let Some(audit) = self.admission.audit() else { return };
        if record.opcode == Opcode::Ping && !record.is_denied() {
            return;
        }

        let (credential_kind, user) = record.user.unzip();
        audit.record(&ForeignCall {
            member: self.member,
            origin: Some(record.from),
            user,
            credential_kind,
            service: PROTOCOL.name(),
            method: record.opcode.name(),
            operations: &(record.operations)(),
            is_read: record.is_read,
            is_denied: record.is_denied(),
            error,
        });
    }
}

impl conclave_zookeeper::Admission for ZooKeeperAdmission {
    /// Returns `None` if the user exceeds its rate limit. Clients without a user have no limit.
    fn admit(&self, user: Option<&str>) -> Option<Permit> {
        if let Some(user) = user {
            // This charges one request to the user's rate. It never waits.
            self.admission.charge_user_rate(PROTOCOL, user).ok()?;
        }
        Some(Permit { issued: Some(self.started.elapsed()) })
    }

    fn record(&self, record: &Record<'_, '_>) {
        let cost = Cost {
            work: self.take_work_time(record),
            received_bytes: record.request_bytes,
            sent_bytes: record.reply_bytes,
            // The number of jobs that the request waited behind in the reader pool, for the slow-request log.
            jobs_ahead: conclave_api::take_jobs_ahead(),
        };
        let (outcome, error) = match record.result {
            Some(Ok(())) => (Outcome::Ok, None),
            Some(Err(code)) if record.is_denied() => (Outcome::Denied, Some(format!("{code:?}"))),
            Some(Err(code)) => (Outcome::Failed, Some(format!("{code:?}"))),
            // The connection closed before the outcome was known.
            None => (Outcome::Failed, Some("ConnectionLoss".to_owned())),
        };

        let sender =
            Sender { protocol: PROTOCOL, origin: Some(record.from), user: record.verified_user().unwrap_or_default() };
        // Listing the paths allocates, so it is done only while load reports are being read.
        let operations = if self.admission.is_reporting() { (record.operations)() } else { Vec::new() };
        let path = operations.first().map(|(_, path)| path.as_bytes());
        if let Some(path) = path {
            self.admission.count_access(sender, path, !record.is_read);
        }

        self.admission.complete(&Completed {
            sender,
            service: PROTOCOL.name(),
            method: record.opcode.name(),
            key: path.unwrap_or_default(),
            cost,
            // The connection gets the time only once per poll, so `elapsed_ms` is 0 for a read that began and ended in
            // the same poll. The request took at least as long as its work.
            elapsed: Some(Duration::from_millis(record.elapsed_ms).max(cost.work)),
            outcome,
            code: &format_args!("{}", error.as_deref().unwrap_or("Ok")),
        });
        self.audit(record, error);
    }
}
