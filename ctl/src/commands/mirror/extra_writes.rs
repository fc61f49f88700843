//! Raises the destination's revision and its queues' versions, so that numbers derived from them keep rising.
//!
//! Neither can be set, and a write raises each by one. `--max-extra-writes` and the destination's free space limit the
//! writes made for this purpose.

use bytes::Bytes;
use conclave_client::Error;

use super::{copy::Mirror, survey::Survey};
use crate::{client::within_rate_quota, print::quote};

/// The space set aside for one write. It takes a few hundred bytes, so the writes leave most of the free space.
const RESERVED_BYTES_PER_WRITE: i64 = 4 << 10;
/// etcd's default. Versions before 3.6 do not report their quota.
const ASSUMED_QUOTA_BYTES: i64 = 2 << 30;

/// The extra writes that fit within the limit.
#[derive(Default)]
pub(super) struct ExtraWrites {
    /// The `batches` keys of queues, with the versions that they must reach.
    queue_versions: Vec<(Bytes, i64)>,
    /// The source's revision. If that is too far ahead, the revision that numbered keys need, or 0.
    revision: i64,
    /// One message for each consequence of the writes that do not fit.
    pub(super) problems: Vec<String>,
}

async fn missing_versions(mirror: &Mirror, key: &Bytes, target: i64) -> Result<i64, Error> {
    let version = mirror.destination.client.get(key.clone()).await?.map_or(0, |kv| kv.version);
    Ok((target - version).max(0))
}

async fn raise_revision(mirror: &Mirror, target: i64) -> Result<(), Error> {
    let missing = target - mirror.destination_header().await?.revision;
    mirror.destination.repeat_checkpoint(missing).await
}

/// Returns how many extra writes the destination has space for. Filling it would stop all of its clients.
async fn writes_that_fit(mirror: &Mirror) -> Result<i64, Error> {
    let (quota, used) = match mirror.destination.client.admin().status().await {
        Ok(status) if status.db_size_quota > 0 => (status.db_size_quota, status.db_size),
        // A store that has outgrown half of the default has probably been given more.
        Ok(status) => (ASSUMED_QUOTA_BYTES.max(2 * status.db_size), status.db_size),
        // The user may lack the permission.
        Err(Error::Refused { .. }) => (ASSUMED_QUOTA_BYTES, 0),
        Err(error) => return Err(error),
    };
    Ok((quota - used).max(0) / RESERVED_BYTES_PER_WRITE)
}

impl ExtraWrites {
    /// Only reads the destination.
    pub(super) async fn plan(
        mirror: &Mirror,
        survey: &Survey,
        source_revision: i64,
        max_writes: i64,
    ) -> Result<Self, Error> {
        let writes_with_space = writes_that_fit(mirror).await?;
        let limit = max_writes.min(writes_with_space);
        let advice = |writes: i64| {
            if writes <= writes_with_space {
                format!("or pass --max-extra-writes={writes}")
            } else {
                format!("because the destination lacks space for {writes} extra writes")
            }
        };

        let mut plan = Self::default();
        let mut writes_for_all_queues = 0_i64;
        let mut writes_left = limit;
        let mut omitted_queue = None;
        for (key, &version) in &survey.queue_versions {
            let writes = missing_versions(mirror, key, version).await?;
            writes_for_all_queues = writes_for_all_queues.saturating_add(writes);
            if writes <= writes_left {
                writes_left -= writes;
                plan.queue_versions.push((key.clone(), version));
            } else {
                omitted_queue = key.strip_suffix(b"/batches").map(quote);
            }
        }
        if let Some(name) = omitted_queue {
            let advice = advice(writes_for_all_queues);
            plan.problems.push(format!("new jobs would overtake those in the queue {name}; empty it, {advice}"));
        }

        // Every write raises the revision, including those for the queues.
        let revision = mirror.destination_header().await?.revision;
        let reachable_revision = revision + limit;
        if source_revision <= reachable_revision {
            plan.revision = source_revision;
            return Ok(plan);
        }

        plan.problems.push(format!(
            "the revision would fall from {source_revision} to about {revision}, so resumed watches (as in Kubernetes) \
             miss events and fencing tokens go back; import a snapshot instead, or restore the destination with \
             --bump-revision, {}",
            advice(source_revision - revision)
        ));
        match &survey.highest_numbered {
            Some((number, key)) if *number > reachable_revision => {
                plan.problems
                    .push(format!("new keys would sort before {}, which is named after a revision", quote(key)));
            }
            Some((number, _)) => plan.revision = *number,
            None => {}
        }
        Ok(plan)
    }

    /// Each step first reads how many writes are missing, so an interrupted run loses no progress.
    pub(super) async fn run(&self, mirror: &Mirror) -> Result<(), Error> {
        for (key, version) in &self.queue_versions {
            within_rate_quota(async || {
                let missing = missing_versions(mirror, key, *version).await?;
                mirror.destination.repeat_put(key, Bytes::new(), missing).await
            })
            .await?;
        }
        within_rate_quota(async || raise_revision(mirror, self.revision).await).await
    }
}
