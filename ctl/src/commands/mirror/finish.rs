//! `mirror --finish`: the last copy, after which clients can move to the destination.
//!
//! Every step can be repeated, so the remedy for an interruption is to run the command again.

use std::collections::btree_map::Entry;

use conclave_client::Error;
use conclave_wire::etcdserverpb::RangeRequest;

use super::{
    copy::{Mirror, Selection, first_page, next_page_start},
    deferred::DEPENDENT,
    error::MirrorError,
    extra_writes::ExtraWrites,
    leases::{LeaseTtls, Leases},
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
    let (survey, ttls) = survey_source(mirror, revision).await?;
    let max_writes = options.max_extra_writes.into();
    let extra_writes =
        ExtraWrites::plan(mirror, &survey, revision, max_writes).await.map_err(MirrorError::Destination)?;
    let problems = list_problems(&survey, &extra_writes);
    if !problems.is_empty() && !options.allow_broken_recipes {
        return Err(MirrorError::BrokenRecipes(problems));
    }
    let partial_data = partial::warnings(mirror).await.map_err(MirrorError::Source)?;
    let leases = Leases::grant(ttls, mirror.destination.client.clone()).await?;

    // Raise the revision first, so that the keys written below get high revisions too.
    extra_writes.run(mirror).await.map_err(MirrorError::Destination)?;

    // Remove each kind of key before those on which it depends. The copy then removes the leased keys.
    mirror.require_same_source().await?;
    for prefix in DEPENDENT.iter().rev() {
        mirror.clear_destination(prefix).await.map_err(MirrorError::Destination)?;
    }
    mirror.copy(revision, Selection::WithoutHeldBack).await?;
    survey.counters.correct(&mut mirror.destination).await?;

    // The tokens of the copied locks follow this revision.
    let reached_revision = mirror.destination_header().await.map_err(MirrorError::Destination)?.revision;
    survey.deferred.write(&mut mirror.destination, &leases).await.map_err(MirrorError::Destination)?;
    leases.require_alive().await.map_err(MirrorError::Destination)?;
    mirror.destination.release().await.map_err(MirrorError::Destination)?;

    // These come last, where other warnings cannot bury them.
    for problem in problems.iter().chain(&partial_data) {
        warn(format_args!("{problem}"));
    }
    if reached_revision < revision {
        warn(format_args!(
            "fencing tokens go back, and so do sequence numbers and numbered keys: the destination reached revision \
             {reached_revision}, and the source {revision}. If you use them, raise the revision as docs/migration.md \
             describes, and repeat this command with --overwrite before any client starts"
        ));
    }
    Ok(revision)
}

/// Gives those warnings of `--finish` that need no survey, while there is time to act on them without a pause.
pub(super) async fn warn_in_advance(mirror: &Mirror, options: &cli::FinishOptions) -> Result<(), Error> {
    for warning in partial::warnings(mirror).await? {
        warn(format_args!("{warning}"));
    }

    let gap = mirror.source_header().await?.revision - mirror.destination_header().await?.revision;
    if gap > options.max_extra_writes.into() {
        warn(format_args!(
            "the destination's revision is {gap} below the source's, which exceeds --max-extra-writes. If you use \
             fencing tokens, sequences or numbered keys, raise it before --finish, as docs/migration.md describes"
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
