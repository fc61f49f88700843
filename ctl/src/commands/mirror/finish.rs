//! `mirror --finish`: the last copy, after which clients can move to the destination.
//!
//! Every step can be repeated, so the remedy for an interruption is to run the command again.

use std::{
    collections::{BTreeSet, btree_map::Entry},
    time::Instant,
};

use bytes::Bytes;
use conclave_client::Error;
use conclave_wire::etcdserverpb::RangeRequest;

use super::{
    copy::{Mirror, Selection, first_page, next_page_start},
    deferred::DEPENDENT,
    error::MirrorError,
    extra_writes::ExtraWrites,
    leases::{LeaseTtls, Leases, safe_quiet_period},
    partial,
    survey::Survey,
};
use crate::{
    cli,
    print::{quote, warn},
};

/// Limit on the keys and values that are held in memory.
const MAX_SURVEY_BYTES: usize = 2 << 30;

/// Makes the last copy and removes the checkpoint. Returns the copied revision.
pub(super) async fn run(mirror: &mut Mirror, options: &cli::FinishOptions) -> Result<i64, MirrorError> {
    // Decide before any key changes, so that a refusal leaves a usable mirror.
    let revision = mirror.source_header().await.map_err(MirrorError::Source)?.revision;
    let started = Instant::now();
    let (survey, ttls) = survey_source(mirror, revision).await?;
    let max_writes = options.max_extra_writes.into();
    let extra_writes =
        ExtraWrites::plan(mirror, &survey, revision, max_writes).await.map_err(MirrorError::Destination)?;
    let problems = list_problems(&survey, &extra_writes);
    if !problems.is_empty() && !options.allow_broken_recipes {
        return Err(MirrorError::BrokenRecipes(problems));
    }
    let partial_data = partial::warnings(mirror).await.map_err(MirrorError::Source)?;
    require_unchanged_source(mirror, revision).await?;
    let quiet_period = safe_quiet_period(&mirror.source, &ttls, options.quiet_period).await;
    let mut leases = Leases::grant(ttls, mirror.destination.client.clone()).await?;

    // Raise the revision first, so that the keys written below get high revisions too.
    extra_writes.run(mirror).await.map_err(MirrorError::Destination)?;

    // Remove each kind of key before those on which it depends. The copy then removes the leased keys.
    mirror.require_same_source().await?;
    for prefix in DEPENDENT.iter().rev() {
        mirror.clear_destination(prefix).await.map_err(MirrorError::Destination)?;
    }
    mirror.copy(revision, Selection::WithoutHeldBack).await?;
    survey.counters.correct(&mut mirror.destination).await?;
    survey.deferred.write(&mut mirror.destination, &leases).await.map_err(MirrorError::Destination)?;

    // A small copy can fit between two writes of a forgotten client. Wait only now, while the leases are being renewed.
    if let Some(remaining) = quiet_period.checked_sub(started.elapsed()) {
        eprintln!(
            "waiting {:.1} s to check that the source no longer changes (--quiet-period)",
            remaining.as_secs_f64()
        );
        leases.renew_at_source(&mirror.source);
        tokio::time::sleep(remaining).await;
    }

    mirror.require_same_source().await?;
    leases.require_alive().await.map_err(MirrorError::Destination)?;
    require_unchanged_source(mirror, revision).await?;
    mirror.destination.release().await.map_err(MirrorError::Destination)?;

    // These come last, where other warnings cannot bury them.
    for problem in problems.iter().chain(&partial_data) {
        warn(format_args!("{problem}"));
    }
    Ok(revision)
}

async fn require_unchanged_source(mirror: &Mirror, revision: i64) -> Result<(), MirrorError> {
    let changed_key = find_changed_key(mirror, revision).await.map_err(MirrorError::Source)?;
    changed_key.map_or(Ok(()), |key| Err(MirrorError::SourceChanged(key)))
}

/// Returns a mirrored key that the source has written or deleted since `revision`.
///
/// The stopped clients do not renew their leases, so a key that has ended with its lease does not count.
async fn find_changed_key(mirror: &Mirror, revision: i64) -> Result<Option<Bytes>, Error> {
    if mirror.source_header().await?.revision == revision {
        return Ok(None);
    }

    let mut range = first_page(&mirror.prefix);
    let mut ended_leases = BTreeSet::new();
    loop {
        let copied = mirror.source.range(RangeRequest { revision, ..range.clone() }).await?;
        let next = next_page_start(&copied);
        // With room for one more key than the copied page has, the response includes a new key if there is any.
        let same_span = RangeRequest {
            range_end: next.clone().unwrap_or_else(|| range.range_end.clone()),
            limit: range.limit + 1,
            keys_only: true,
            ..range.clone()
        };
        let current = mirror.source.range(same_span).await?.kvs;
        if let Some(written) = current.iter().find(|kv| kv.mod_revision > revision) {
            return Ok(Some(written.key.clone()));
        }

        for deleted in copied.kvs.iter().filter(|old| current.binary_search_by(|kv| kv.key.cmp(&old.key)).is_err()) {
            let has_lease_ended = deleted.lease != 0
                && (ended_leases.contains(&deleted.lease) || mirror.source.lease_times(deleted.lease).await?.is_none());
            if !has_lease_ended {
                return Ok(Some(deleted.key.clone()));
            }
            ended_leases.insert(deleted.lease);
        }

        let Some(next) = next else { return Ok(None) };
        range.key = next;
    }
}

/// Gives those warnings of `--finish` that need no survey, while there is time to act on them without a pause.
pub(super) async fn warn_in_advance(mirror: &Mirror, options: &cli::FinishOptions) -> Result<(), Error> {
    for warning in partial::warnings(mirror).await? {
        warn(format_args!("{warning}"));
    }

    let gap = mirror.source_header().await?.revision - mirror.destination_header().await?.revision;
    if gap > options.max_extra_writes.into() {
        warn(format_args!(
            "the destination's revision is {gap} below the source's, which exceeds --max-extra-writes. Raise it \
             before --finish, as docs/migration.md describes"
        ));
    }
    Ok(())
}

/// Reads all keys at `revision`, and the TTLs of their leases.
async fn survey_source(mirror: &Mirror, revision: i64) -> Result<(Survey, LeaseTtls), MirrorError> {
    let mut range = RangeRequest { revision, ..first_page(&mirror.prefix) };
    let mut survey = Survey::default();
    let mut ttls = LeaseTtls::new();
    loop {
        let page = mirror.source.range(range.clone()).await.map_err(MirrorError::Source)?;
        let next = next_page_start(&page);
        for kv in page.kvs {
            if kv.lease != 0
                && let Entry::Vacant(entry) = ttls.entry(kv.lease)
            {
                let times = mirror.source.lease_times(kv.lease).await.map_err(MirrorError::Source)?;
                entry.insert(times.map(|(_, granted)| granted));
            }
            survey.add(&mirror.renamed(kv), &mirror.dest_prefix);
        }
        if survey.bytes() > MAX_SURVEY_BYTES {
            return Err(MirrorError::TooLarge { max_bytes: MAX_SURVEY_BYTES });
        }

        let Some(next) = next else { return Ok((survey, ttls)) };
        range.key = next;
    }
}

fn list_problems(survey: &Survey, extra_writes: &ExtraWrites) -> Vec<String> {
    let unfinished = survey.unfinished.iter().map(|key| {
        format!("the saga or two-phase commit {} would get another ID; let it finish at the source", quote(key))
    });
    unfinished.chain(extra_writes.problems.iter().cloned()).collect()
}
