//! `mirror` and etcdctl's `make-mirror`: copy the keys of one cluster to another, and then each change.
//!
//! `mirror` owns the keys under its prefix at the destination. It also keeps a *checkpoint* there: a key that says up
//! to which source revision the copy is complete. During an interruption, the source may be restored or bootstrapped
//! again, and then have other data under the same cluster ID and revision. After every interruption, the mirror
//! therefore looks for the newest put that it knows (the `witness`), and stops if the source lacks it. It then compares
//! all keys at the checkpoint's revision before it applies later changes. With `--finish`, it makes one last copy
//! instead, which also carries leases and recipes over (`finish`).
//!
//! `make-mirror` has no checkpoint and cannot repair the destination. It exits if its watcher detects that the source
//! was restored or replaced.

mod copy;
mod counters;
mod deferred;
mod destination;
mod error;
mod extra_writes;
mod finish;
mod leases;
mod partial;
mod survey;
mod witness;

use std::convert::Infallible;

use bytes::Bytes;
use conclave_client::{Backoff, Error};
use conclave_state::znode::BUILT_IN;
use conclave_supervisor::Stop;
use conclave_wire::{
    conclave::admin::v1::{ZnodesRequest, admin_client::AdminClient},
    etcdserverpb::{RangeRequest, ResponseHeader},
};

use crate::{
    arguments::bytes,
    cli::{self, Globals},
    client::{Client, Config, Fault, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{emit, quote, warn},
};
use copy::{Mirror, Selection, common_keys, has_keys};
use destination::{Checkpoint, Destination};
use error::MirrorError;

/// As in etcd's API, revision 0 stands for the current one.
const CURRENT_REVISION: i64 = 0;

/// Reports a transient error and waits before the next attempt.
async fn back_off(backoff: &mut Backoff, error: &Error) {
    warn(format_args!("{error}; reconnecting"));
    backoff.wait().await;
}

/// Connects to both clusters.
async fn connect(globals: &Globals, command: &str, ends: cli::Ends) -> Result<Mirror, Failure> {
    let [destination] = &ends.args[..] else {
        return Err(Failure::bad_args(format!("{command} takes one destination argument")));
    };
    let mut source_config = Invocation::new(globals)?.config;
    source_config.is_long_running = true;
    let source = source_config.connect().await.map_err(Fault::from)?;
    let destination_config = Config::new(&Globals {
        endpoints: destination.split(',').map(str::to_owned).collect(),
        user: ends.dest_user,
        password: ends.dest_password,
        cert: ends.dest_cert,
        key: ends.dest_key,
        cacert: ends.dest_cacert,
        insecure_transport: ends.dest_insecure_transport,
        auth_jwt_token: String::new(),
        token_file: String::new(),
        password_file: String::new(),
        secret: None,
        ..globals.clone()
    })?;
    let max_txn_ops = usize::try_from(ends.max_txn_ops).unwrap_or(usize::MAX);
    let destination =
        Destination::new(destination_config.connect().await.map_err(MirrorError::Destination)?, max_txn_ops);

    let prefix = bytes(ends.prefix.unwrap_or_default());
    let dest_prefix = match (ends.no_dest_prefix, bytes(ends.dest_prefix.unwrap_or_default())) {
        (true, _) => Bytes::new(),
        (false, given) if given.is_empty() => prefix.clone(),
        (false, given) => given,
    };

    warn_of_znodes(&mut Client::new(source_config.clone())).await;
    Ok(Mirror { source, source_config, destination, prefix, dest_prefix })
}

/// Warns if the source holds ZooKeeper data, which is not mirrored. Errors are ignored: the request fails if the source
/// is etcd, or if the user may not see the znodes.
async fn warn_of_znodes(source: &mut Client) {
    let root = ZnodesRequest { limit: 1, ..ZnodesRequest::default() };
    if let Ok(tree) = rpc!(*source, Repeat::No, AdminClient.znodes, root)
        && tree.total_nodes > BUILT_IN.len() as u64
    {
        warn(format_args!("the source's {} znodes are not mirrored; only backups include them", tree.total_nodes));
    }
}

pub(super) async fn run_make_mirror(globals: &Globals, args: cli::MakeMirror) -> Result<(), Failure> {
    let mut mirror = connect(globals, "make-mirror", args.ends).await?;
    let mut stop = Stop::new()?;
    let mut has_copied = args.rev > 0;
    let work = async {
        let from = if args.rev > 0 {
            args.rev
        } else {
            let copied_revision = mirror.copy(CURRENT_REVISION, Selection::All).await?;
            has_copied = true;
            copied_revision + 1
        };
        // The closure formats a progress line, which here is only the number of changes copied.
        mirror.follow(from, |copied, _| copied.to_string()).await
    };
    tokio::select! {
        Err(error) = work => Err(Failure::from(error)),
        () = stop.requested() => stopped(has_copied),
    }
}

/// A signal is the normal end of a mirror, unless the destination has only a part of the keys.
fn stopped(has_copied: bool) -> Result<(), Failure> {
    if has_copied {
        Ok(())
    } else {
        Err(Failure::new(code::INTERRUPTED, "interrupted before the first copy was complete"))
    }
}

pub(super) async fn run(globals: &Globals, args: cli::Mirror) -> Result<(), Failure> {
    let prefixes = [&args.ends.prefix, &args.ends.dest_prefix];
    if args.overwrite && prefixes.into_iter().flatten().any(|prefix| prefix.is_empty()) {
        return Err(Failure::bad_args("a prefix is empty, so --overwrite could delete keys that you did not name")
            .hint("Check for an unset variable. To mirror without a prefix, leave out its flag."));
    }

    let mut mirror = connect(globals, "mirror", args.ends).await?;
    let key = match args.checkpoint_key {
        Some(key) => bytes(key),
        None => [b"__conclave/mirror/", &mirror.dest_prefix[..]].concat().into(),
    };
    claim_checkpoint(&mut mirror, key, args.overwrite).await?;
    if args.finish {
        let revision = match finish::run(&mut mirror, &args.finish_options).await {
            Err(MirrorError::Source(Error::Compacted)) => Err(MirrorError::CompactedDuringFinish),
            outcome => outcome,
        }?;
        return emit(format!("the destination has the keys and leases of revision {revision}\n").as_bytes());
    }

    // If a cluster is unreachable, the loop below reports it and waits.
    let _ = finish::warn_in_advance(&mirror, &args.finish_options).await;
    let mut stop = Stop::new()?;
    tokio::select! {
        Err(failure) = mirror_until_error(&mut mirror) => Err(failure),
        () = stop.requested() => stopped(mirror.destination.revision() > 0),
    }
}

/// Writes this run's checkpoint to `key`, which makes any other mirror that uses the key stop at its next write.
///
/// - If the stored checkpoint is for this source and these prefixes, the new one keeps its revision.
/// - If the destination has no checkpoint and no keys under the prefix, the new one starts at revision 0.
/// - Otherwise the destination holds other data, and starting at revision 0 needs `overwrite`.
async fn claim_checkpoint(mirror: &mut Mirror, key: Bytes, overwrite: bool) -> Result<(), Failure> {
    // Read the checkpoint first. Otherwise a running mirror could advance it past the source revision read here, and
    // the source would seem to have gone back to an earlier state.
    let stored = mirror.destination.client.get(key.clone()).await.map_err(MirrorError::Destination)?;
    let source = mirror.source_header().await.map_err(MirrorError::Source)?;
    let destination_has_keys =
        has_keys(&mirror.destination.client, &mirror.dest_prefix).await.map_err(MirrorError::Destination)?;
    let fresh = Checkpoint::new(source.cluster_id, &mirror.prefix, &mirror.dest_prefix);
    let mut resumed = stored.as_ref().and_then(|stored| fresh.try_resume_from(&stored.value, source.revision));
    if let Some(witness) = resumed.as_ref().and_then(|checkpoint| checkpoint.witness.as_ref())
        && witness.is_refuted_by(&mirror.source, source.revision).await.map_err(MirrorError::Source)?
    {
        resumed = None;
    }

    let has_other_data = resumed.is_none() && (destination_has_keys || stored.is_some());
    if has_other_data && !overwrite {
        let prefix = quote(&mirror.dest_prefix);
        return Err(Failure::new(
            code::ERROR,
            format!("the destination's keys under {prefix} are not a mirror of this source"),
        )
        .hint(
            "Choose another --dest-prefix, or pass --overwrite to replace them and delete keys that the source lacks. \
             After a successful --finish, do neither, unless it warned and no client has started yet.",
        ));
    }

    let written_value =
        mirror.destination.claim(key.clone(), resumed.unwrap_or(fresh)).await.map_err(MirrorError::Destination)?;
    // If both sides are the same cluster and the prefixes overlap, the mirror would copy its own writes endlessly.
    // Cluster IDs cannot identify a cluster here, because separate clusters that start with the same flags have the
    // same ID. Instead, check whether the checkpoint that was just written to the destination appears at the source.
    if common_keys(&mirror.prefix, &mirror.dest_prefix).is_none() {
        return Ok(());
    }
    let is_same_cluster = match mirror.source.get(key.clone()).await {
        Ok(at_source) => at_source.is_some_and(|checkpoint| checkpoint.value == written_value),
        // The source's user may be limited to the mirrored prefix.
        Err(Error::Refused { code: tonic::Code::PermissionDenied, .. }) => {
            has_source_advanced_with_checkpoint(mirror, key, &source).await?
        }
        Err(error) => return Err(MirrorError::Source(error).into()),
    };
    if is_same_cluster {
        mirror.destination.release().await.map_err(MirrorError::Destination)?;
        return Err(Failure::bad_args(
            "source and destination are one cluster, and the mirror would copy its own copies",
        ));
    }
    Ok(())
}

/// Whether the checkpoint was written under the source's cluster ID, at a revision that the source has passed since the
/// header `before`. Separate clusters would have to reach the same revision at the same moment.
async fn has_source_advanced_with_checkpoint(
    mirror: &Mirror,
    key: Bytes,
    before: &ResponseHeader,
) -> Result<bool, MirrorError> {
    let request = RangeRequest { key, ..Default::default() };
    let stored = mirror.destination.client.range(request).await.map_err(MirrorError::Destination)?;
    let has_same_id = stored.header.is_some_and(|destination| destination.cluster_id == before.cluster_id);
    let after = mirror.source_header().await.map_err(MirrorError::Source)?;
    let passed_revisions = before.revision + 1..=after.revision;
    Ok(has_same_id && stored.kvs.iter().any(|checkpoint| passed_revisions.contains(&checkpoint.mod_revision)))
}

/// Mirrors through interruptions, until an error needs the user.
async fn mirror_until_error(mirror: &mut Mirror) -> Result<Infallible, Failure> {
    let mut backoff = Backoff::default();
    let mut is_compacted = false;
    loop {
        let Err(error) = compare_and_follow(mirror, &mut is_compacted).await;
        match error {
            MirrorError::Source(Error::Compacted) => {
                eprintln!("Warning: the source has compacted the checkpoint's revision; comparing all keys");
                is_compacted = true;
                backoff.wait().await;
            }
            MirrorError::Source(error) if mirror.source_config.can_retry(&error) => {
                back_off(&mut backoff, &error).await
            }
            MirrorError::Destination(error) if error.is_transient() => back_off(&mut backoff, &error).await,
            _ => return Err(error.into()),
        }
    }
}

/// Makes the destination equal to the source, and then follows changes. Returns only with an error.
///
/// `Mirror::copy` compares all keys and repairs those that differ. It normally runs at the checkpoint's revision. If
/// no copy has finished yet (revision 0), or the source has compacted that revision (`is_compacted`), it runs at the
/// current revision instead. That gives the checkpoint a new revision, so `is_compacted` is cleared.
async fn compare_and_follow(mirror: &mut Mirror, is_compacted: &mut bool) -> Result<Infallible, MirrorError> {
    mirror.require_same_source().await?;

    let can_resume = !*is_compacted && mirror.destination.revision() > 0;
    if !can_resume {
        mirror.copy(CURRENT_REVISION, Selection::All).await?;
        *is_compacted = false;
    }

    let revision = mirror.destination.revision();
    let copied_before = mirror.destination.copied;
    let _ = emit(format!("following from revision {revision}\n").as_bytes());
    if can_resume {
        mirror.copy(revision, Selection::All).await?;
        let repaired = mirror.destination.copied - copied_before;
        if repaired > 0 {
            eprintln!("Warning: repaired {repaired} keys that differed from the source at revision {revision}");
        }
    }
    mirror.follow(revision + 1, |copied, revision| format!("at revision {revision}, {copied} changes copied")).await
}
