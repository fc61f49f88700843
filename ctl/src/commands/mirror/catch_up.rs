//! Raises the destination's revision and its queues' versions, so that numbers derived from them keep rising.
//!
//! Neither can be set, and a write raises each by one. `--max-extra-writes` limits the writes made for this purpose.

use bytes::Bytes;
use conclave_client::{Error, status::is_rate_error};

use super::{copy::Mirror, destination::within_rate_quota, survey::Survey};
use crate::print::quote;

/// The extra writes that fit within the limit.
#[derive(Default)]
pub(super) struct CatchUp {
    /// The `batches` keys of queues, with the versions that they must reach.
    queue_versions: Vec<(Bytes, i64)>,
    /// The revision that keys named after revisions need, or 0.
    required_revision: i64,
    /// The source's revision, or 0 if it is too far ahead. The keys do not show whether anything depends on it.
    wanted_revision: i64,
    /// What breaks because its writes do not fit: one sentence for each kind of recipe.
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

impl CatchUp {
    /// Only reads the destination.
    pub(super) async fn plan(
        mirror: &Mirror,
        survey: &Survey,
        source_revision: i64,
        max_writes: i64,
    ) -> Result<Self, Error> {
        let mut plan = Self::default();
        let mut needed_writes = 0_i64;
        let mut planned_writes = 0;
        let mut omitted_queue = None;
        for (key, &version) in &survey.queue_versions {
            let writes = missing_versions(mirror, key, version).await?;
            needed_writes = needed_writes.saturating_add(writes);
            if planned_writes + writes <= max_writes {
                planned_writes += writes;
                plan.queue_versions.push((key.clone(), version));
            } else {
                omitted_queue = key.strip_suffix(b"/batches");
            }
        }
        if let Some(name) = omitted_queue {
            plan.problems.push(format!(
                "new jobs would overtake those in the queue {}; empty it, or pass --max-extra-writes={needed_writes}",
                quote(name)
            ));
        }

        // The writes for the queues raise the revision too, so they leave the whole limit for it.
        let revision = mirror.destination_header().await?.revision;
        if source_revision - revision <= max_writes {
            plan.wanted_revision = source_revision;
        }
        match &survey.highest_numbered {
            Some((number, key)) if number - revision > max_writes => plan.problems.push(format!(
                "new numbered keys would sort before {}; raise the destination's revision, or pass \
                 --max-extra-writes={}",
                quote(key),
                source_revision - revision
            )),
            Some((number, _)) => plan.required_revision = *number,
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
        within_rate_quota(async || raise_revision(mirror, self.required_revision).await).await?;

        match raise_revision(mirror, self.wanted_revision).await {
            // The clients are stopped, and a quota could stretch these writes over hours. The caller warns instead.
            Err(Error::Refused { text, .. }) if is_rate_error(&text) => Ok(()),
            outcome => outcome,
        }
    }
}
