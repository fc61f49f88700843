//! Instances that the cluster probes, because they cannot hold a session themselves.
//!
//! The client writes only a check's *definition*, which contains the instance's record. The leader runs the check, and
//! publishes the record under `SERVICE/ADDRESS`, on the definition's lease. That lease's ID identifies the registration.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::Record;
use crate::{
    Client, Delete, Error, Field, KeyValue, Put,
    store::{encode, millis},
};

/// The leader runs the checks that are defined under this prefix.
const CHECKS_PREFIX: &str = "conclave/checks/";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A registration waits at least this long for its record, because the leader needs a moment to find a new check.
const MIN_FIRST_WAIT: Duration = Duration::from_secs(3);
/// The lease only identifies the registration, and must not expire.
const LEASE_TTL: Duration = Duration::from_secs(50 * 365 * 24 * 3_600);

/// The time between probes and their timeout are both `withdraw_after` divided by this, within the limits below.
const PROBES_PER_WITHDRAWAL: u64 = 4;
const MIN_PROBE_MS: u64 = 500;
const MAX_PROBE_INTERVAL_MS: u64 = 10_000;
const MAX_PROBE_TIMEOUT_MS: u64 = 5_000;

/// A health probe. Members connect only to targets allowed by `--health-checks-targets`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Check {
    /// A URL, `http://HOST:PORT/PATH`, that must return a 2xx status.
    Http(String),
    /// An address, `HOST:PORT`, that must accept connections.
    Tcp(String),
    /// An address whose `grpc.health.v1.Health` must report serving.
    Grpc(String),
}

#[derive(Serialize)]
struct Definition<'c> {
    #[serde(flatten)]
    check: &'c Check,
    every_ms: u64,
    timeout_ms: u64,
    record: serde_json::Value,
    withdraw_after_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    remove_after_ms: Option<u64>,
}

/// Returns the lease of a definition that [`Client::register_checked`] wrote, which has a `record`. Other checks may
/// share their lease with unrelated keys, so it must not be reused or revoked.
fn registration_lease(definition: &KeyValue) -> Option<i64> {
    let value: serde_json::Value = serde_json::from_slice(&definition.value).ok()?;
    (definition.lease != 0 && value.get("record").is_some()).then_some(definition.lease)
}

impl Client {
    /// Registers an instance that the cluster probes. The registration outlives this process.
    ///
    /// The record is published when a check passes, withdrawn when checks have failed for `withdraw_after`, and published again when one passes.
    /// Waits for the first publication and returns the ID for [`unregister_checked`](Self::unregister_checked).
    ///
    /// # Errors
    /// [`Error::SessionLost`] if no check passed within `withdraw_after`, in which case the registration is undone; the errors of
    /// [`Record::validate`] and of any call.
    pub async fn register_checked(
        &self,
        service: &str,
        record: &Record,
        check: &Check,
        withdraw_after: Duration,
    ) -> Result<i64, Error> {
        self.register_checked_with(service, record, check, withdraw_after, None).await
    }

    /// Like [`register_checked`](Self::register_checked), and removes the registration once checks have failed for `remove_after`.
    ///
    /// # Errors
    /// As [`register_checked`](Self::register_checked).
    pub async fn register_checked_with(
        &self,
        service: &str,
        record: &Record,
        check: &Check,
        withdraw_after: Duration,
        remove_after: Option<Duration>,
    ) -> Result<i64, Error> {
        record.validate_and_warn(service)?;
        let probe_ms = millis(withdraw_after) / PROBES_PER_WITHDRAWAL;
        let definition = encode(&Definition {
            check,
            every_ms: probe_ms.clamp(MIN_PROBE_MS, MAX_PROBE_INTERVAL_MS),
            timeout_ms: probe_ms.clamp(MIN_PROBE_MS, MAX_PROBE_TIMEOUT_MS),
            record: serde_json::from_slice(&record.encode()).expect("a record is JSON"),
            withdraw_after_ms: millis(withdraw_after),
            remove_after_ms: remove_after.map(millis),
        });

        // Members read definitions from one cluster-wide prefix.
        let client = self.without_namespace();
        let record_key = self.namespace.name(&format!("{service}/{}", record.address));
        let check_key = format!("{CHECKS_PREFIX}{record_key}");
        let former = client.get(check_key.clone()).await?;
        let reused = former.as_ref().and_then(registration_lease);
        let lease = match reused {
            Some(lease) => lease,
            None => self.grant_lease(LEASE_TTL).await?,
        };

        // Define the check, and wait for the leader to publish the record.
        let define_and_wait = async {
            let define = Put::new(check_key.clone(), definition).lease(lease);
            let defined_revision = client.transaction().then(define).commit().await?.revision;
            let started = Instant::now();
            while started.elapsed() < withdraw_after.max(MIN_FIRST_WAIT) {
                sleep(POLL_INTERVAL).await;
                let published = client.get(record_key.clone()).await?;
                if published.is_some_and(|kv| kv.lease == lease && kv.mod_revision > defined_revision) {
                    return Ok(lease);
                }
            }

            // No check passed. Restore the former definition, unless another client has written one since.
            if let Some(former) = former {
                let restore = Put::new(former.key, former.value).lease(former.lease);
                client
                    .transaction()
                    .when(Field::mod_revision(check_key).equals(defined_revision))
                    .then(restore)
                    .commit()
                    .await?;
            }
            Err(Error::SessionLost)
        };
        let registered = define_and_wait.await;
        if registered.is_err() && reused.is_none() {
            self.revoke_lease(lease).await?;
        }
        registered
    }

    /// Removes a registration by the ID that [`register_checked`](Self::register_checked) returned.
    ///
    /// # Errors
    /// The errors of any call.
    pub async fn unregister_checked(&self, lease: i64) -> Result<(), Error> {
        self.revoke_lease(lease).await
    }

    /// Removes the health check and the record of a checked instance.
    ///
    /// # Errors
    /// [`Error::NoSuch`] if the instance has no health check; the errors of any call.
    pub async fn deregister(&self, service: &str, address: &str) -> Result<(), Error> {
        let client = self.without_namespace();
        let record_key = self.namespace.name(&format!("{service}/{address}"));
        let definition = client.get(format!("{CHECKS_PREFIX}{record_key}")).await?;
        let definition =
            definition.ok_or_else(|| Error::NoSuch(format!("checked instance {address:?} of service {service:?}")))?;

        client.transaction().then(Delete::key(definition.key.clone())).then(Delete::key(record_key)).commit().await?;
        match registration_lease(&definition) {
            Some(lease) => self.revoke_lease(lease).await,
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_has_the_documented_format() {
        let (check, record) = (&Check::Tcp("a:1".into()), serde_json::json!({ "Addr": "a:1" }));
        let definition =
            Definition { check, every_ms: 900, timeout_ms: 500, record, withdraw_after_ms: 7, remove_after_ms: None };
        assert_eq!(
            encode(&definition),
            r#"{"tcp":"a:1","every_ms":900,"timeout_ms":500,"record":{"Addr":"a:1"},"withdraw_after_ms":7}"#
        );
    }
}
