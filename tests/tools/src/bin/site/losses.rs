//! Finds what the applications have lost, from their own reports and from the keys in the cluster.

use std::{collections::BTreeSet, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Keys};
use conclave_tests::cluster::eventually;

use crate::{applications::Application, beacon::Beacon, verdict::Outcome};

/// The state of a complete site, before anything disturbs it.
pub(crate) struct Baseline {
    keys: StoredKeys,
    pub taken_at: Instant,
}

impl Baseline {
    pub(crate) async fn take(applications: &[Application], beacon: &mut Beacon) -> Result<Self> {
        let observer = beacon.client.clone();
        let keys = beacon.during(wait_until_settled(applications, observer.as_ref())).await??;
        Ok(Self { keys, taken_at: Instant::now() })
    }

    /// Returns what has happened to each application since the baseline.
    pub(crate) async fn outcomes<'a>(
        &self,
        applications: &'a [Application],
        beacon: &Beacon,
    ) -> Result<Vec<Outcome<'a>>> {
        let current = StoredKeys::read(beacon.client.as_ref()).await?;
        let ended = StoredKeys(&self.keys.0 - &current.0);

        let now = Instant::now();
        let mut outcomes = Vec::new();
        for application in applications {
            let twin = applications.iter().find(|other| other.name == application.twin).context("no twin")?;
            let takeover = twin.journal.lock().took_over_at;
            let journal = application.journal.lock();
            outcomes.push(Outcome {
                application,
                lost_lock_after: journal.lost_at.or(takeover).map(|at| at.saturating_duration_since(self.taken_at)),
                lost_lock_key: ended.count(&application.name) > 0,
                lost_registration: ended.count(&application.service()) > 0,
                overlap: takeover.map(|at| journal.overlap(at, now)).unwrap_or_default(),
                watcher_lag: journal.is_watching().then(|| journal.lag(&beacon.written, self.taken_at, now)),
            });
        }
        Ok(outcomes)
    }
}

/// Waits until every application watches, is registered and has a standby. Returns the keys that show this.
async fn wait_until_settled(applications: &[Application], observer: Option<&Client>) -> Result<StoredKeys> {
    eventually("complete site", async || {
        let keys = StoredKeys::read(observer).await?;
        for application in applications {
            let name = &application.name;
            let journal = application.journal.lock();
            ensure!(journal.lost_at.is_none(), "{name} lost its lock without an event");
            ensure!(!application.registers() || keys.count(&application.service()) > 0, "{name} is not registered");
            if application.library.watches() {
                ensure!(journal.is_watching(), "{name} does not watch");
                ensure!(keys.count(name) >= 2, "{name} has no standby");
            }
        }
        Ok(keys)
    })
    .await
}

/// Every key with the revision of its creation, which tells it from one that expired and was written again.
struct StoredKeys(BTreeSet<(Vec<u8>, i64)>);

impl StoredKeys {
    async fn read(observer: Option<&Client>) -> Result<Self> {
        let Some(client) = observer else { return Ok(Self(BTreeSet::new())) };
        let listing = client.list(&Keys::between("a", "z")).await?;
        Ok(Self(listing.kvs.iter().map(|kv| (kv.key.to_vec(), kv.create_revision)).collect()))
    }

    /// Counts the keys of a lock or service.
    fn count(&self, name: &str) -> usize {
        let prefix = format!("{name}/");
        self.0
            .range((prefix.clone().into_bytes(), 0)..)
            .take_while(|(key, _)| key.starts_with(prefix.as_bytes()))
            .count()
    }
}
