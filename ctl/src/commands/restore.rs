//! `snapshot restore`, and the options and reports that `backup restore` and `import` share with it.
//!
//! A restore creates the data directory of one member of a new cluster. By default it
//! [bumps](conclave_state::bump) the revision and compacts the history, so that watchers of the old cluster get a
//! compaction error.

use std::path::Path;

use conclave_net::initial_cluster;
use conclave_node::{
    datadir::{DataDirError, Origin},
    startup::{InitialMember, error::StartError},
};
use conclave_offline::restore::{Restore, RestoreFailed, Restored, Source, Stage, amount_to_clock};
use conclave_state::bump::Bump;

use crate::{
    cli::{self, Globals, NewMember},
    failure::{Failure, code},
    older_etcd,
    print::{Format, Progress, emit, humanize, quote, warn},
};

pub(super) fn run(globals: &Globals, flags: &cli::Restore) -> Result<(), Failure> {
    let [file] = flags.args.as_slice() else {
        return Err(Failure::bad_args("snapshot restore requires exactly one argument"));
    };
    // A bare file is one without the final digest.
    let options = Restore { file: file.clone(), bare: flags.skip_hash_check, ..member_options(&flags.member)? };
    create_data_dir(globals, &options, None)
}

/// Builds the restore options that describe the new member. The caller sets the file to restore.
pub(super) fn member_options(member: &NewMember) -> Result<Restore, Failure> {
    // A bump always compacts, so etcdutl's `--mark-compacted` adds nothing. Without a bump it cannot be honoured.
    if member.bump_revision == Some(0) && member.mark_compacted {
        return Err(Failure::bad_args("--mark-compacted required if --revision-bump > 0")
            .hint("Set --bump-revision above 0, or omit --mark-compacted to keep the history."));
    }
    Ok(Restore {
        data_dir: member.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", member.name).into()),
        name: member.name.clone(),
        initial: initial_members(&member.name, &member.initial_cluster, &member.initial_advertise_peer_urls)?,
        token: member.initial_cluster_token.clone(),
        bump: member.bump_revision.map_or(Bump::ToClock, Bump::By),
        ..Restore::default()
    })
}

/// Parses `--initial-cluster`, checking that member `name` has the URLs `own_urls`.
pub(super) fn initial_members(name: &str, members: &str, own_urls: &str) -> Result<Vec<InitialMember>, Failure> {
    let members = initial_cluster::parse(name, members, own_urls).map_err(Failure::bad_args)?.into_iter();
    Ok(members
        .map(|(name, urls)| InitialMember { name, peer_urls: urls.iter().map(ToString::to_string).collect() })
        .collect())
}

/// Verifies a whole file. With `skip_hash_check`, it may lack the final digest.
pub(super) fn verify_file(file: &Path, skip_hash_check: bool) -> Result<Source, Failure> {
    let mut progress = Progress::new();
    let checked = Source::check(file, skip_hash_check, &mut |bytes_read, total| {
        progress.show(bytes_read, total.saturating_sub(bytes_read))
    });
    checked.map_err(|error| failure(&error.into()))
}

/// Restores `options.file` and prints the report. A `verified_source` from [`verify_file`] saves verifying it again.
pub(super) fn create_data_dir(
    globals: &Globals,
    options: &Restore,
    verified_source: Option<Source>,
) -> Result<(), Failure> {
    let format = report_format(globals)?;
    let restored = with_progress(|show_progress| match verified_source {
        Some(source) => options.make(source, show_progress),
        None => options.run(show_progress),
    })?;
    report(format, &options.file.to_string_lossy(), options, &restored)
}

pub(super) fn report_format(globals: &Globals) -> Result<Format, Failure> {
    match Format::parse(&globals.write_out)? {
        format @ (Format::Simple | Format::Json) => Ok(format),
        other => Err(other.not_supported()),
    }
}

/// Runs `restore` with a callback that shows its stage, the bytes done and the total bytes.
pub(super) fn with_progress(
    restore: impl FnOnce(&mut dyn FnMut(Stage, u64, u64)) -> Result<Restored, RestoreFailed>,
) -> Result<Restored, Failure> {
    let mut progress = Progress::new();
    let outcome = restore(&mut |stage, bytes_done, total| {
        progress.report(|| format!("{stage:?}: {} of {}", humanize(bytes_done), humanize(total)));
    });
    outcome.map_err(|error| failure(&error))
}

/// Prints the result. `source` is the name by which the user knows the input.
pub(super) fn report(format: Format, source: &str, options: &Restore, restored: &Restored) -> Result<(), Failure> {
    if options.bump == Bump::ToClock && !restored.origin.bumps_to_clock {
        warn(format_args!(
            "the data is from a cluster that was not finalized, so every restore of it starts at revision {}. If its cluster \
             has been restored or recovered since, fencing tokens would repeat. In that case, restore all members \
             again with --bump-revision={}",
            restored.origin.began,
            amount_to_clock(restored.origin.revision)
        ));
    }

    match format {
        Format::Json => emit(json_report(restored).as_bytes()),
        _ => emit(text_report(source, restored, options).as_bytes()),
    }
}

/// Converts an error, and adds a hint where the user can correct it.
pub(super) fn failure(error: &RestoreFailed) -> Failure {
    let failure = Failure::new(code::ERROR, error.to_string());
    match error {
        RestoreFailed::File(bad) if bad.is_unknown_format() => failure.hint(
            "The file is not an etcd snapshot either. Use a file written by `conclavectl snapshot save FILE` or \
             `conclavectl backup fetch --from=LOCATION FILE`.",
        ),
        RestoreFailed::File(_) => {
            failure.hint("Nothing was written. `conclavectl snapshot verify FILE` checks other backups.")
        }
        RestoreFailed::Directory(DataDirError::Occupied(_) | DataDirError::NotOurs { .. } | DataDirError::Etcd(_)) => {
            failure.hint("Nothing was written. Name another directory with --data-dir, or move that one away.")
        }
        RestoreFailed::Members(StartError::NotInitial(_) | StartError::SameUrls) => {
            failure.hint("--name, --initial-cluster and --initial-advertise-peer-urls must name the same member.")
        }
        _ => failure,
    }
}

/// Returns the line of a report that says at which revision the new cluster begins. `old_label` introduces the revision
/// of its data.
pub(super) fn revision_line(origin: &Origin, old_label: &str) -> String {
    let Origin { began, revision, .. } = origin;
    if origin.bumps_to_clock {
        format!(
            "the revision rises to the clock at the first start ({old_label} {revision}); earlier history is compacted\n"
        )
    } else if began == revision {
        format!("revision {began}, with its history\n")
    } else {
        format!("revision {began} ({old_label} {revision}); earlier history is compacted\n")
    }
}

fn text_report(source: &str, restored: &Restored, options: &Restore) -> String {
    // `snapshot` describes the file. `origin` has the old cluster's ID and the point that was restored.
    let Restored { cluster, member, members, origin, held: snapshot, .. } = restored;
    // etcd's format does not record the cluster ID.
    let is_etcd_snapshot = origin.cluster.0 == 0;
    let old_cluster =
        if is_etcd_snapshot { String::new() } else { format!("; the backup was of cluster {:x}", origin.cluster.0) };
    let mut text = format!(
        "Restored {source} ({} keys, {}, {}) to {}\nmember {:x} of the new cluster {:x}{old_cluster}\n",
        snapshot.keys,
        snapshot.counts,
        humanize(snapshot.bytes),
        options.data_dir.display(),
        member.0,
        cluster.0,
    );

    text += &revision_line(origin, "the backup had");
    // `backup restore` can apply later log entries on top of the snapshot.
    if origin.index > snapshot.point.index {
        text += &format!(
            "{} entries were applied after revision {}, up to index {}\n",
            origin.index.0 - snapshot.point.index.0,
            snapshot.point.revision,
            origin.index
        );
    }

    if snapshot.counts.znodes > 0 {
        text += "ZooKeeper sessions and ephemeral znodes were not restored\n";
    }
    for alarm in &snapshot.alarms {
        let name = alarm.kind.name().unwrap_or("of an unknown type");
        text += &format!("the alarm {name} of the old member {:x} was not restored\n", alarm.member.0);
    }
    for warning in older_etcd::warnings(snapshot.setup) {
        text += &format!("warning: {warning}\n");
    }
    if members.len() > 1 {
        text += "restore the same data for each other member, changing these flags, then start all of them:\n";
        for other in options.initial.iter().filter(|other| other.name != options.name) {
            text += &format!("  --name={} --initial-advertise-peer-urls={}\n", other.name, other.peer_urls.join(","));
        }
    }
    text
}

/// The outer fields describe the new cluster, and `restored` the data that it started from.
fn json_report(restored: &Restored) -> String {
    let Restored { cluster, member, origin, held: snapshot, .. } = restored;
    format!(
        "{{\"cluster_id\":{},\"member_id\":{},\"revision\":{},\"compact_revision\":{},\"restored\":{{\"cluster_id\":{},\
         \"revision\":{},\"totalKey\":{},\"totalSize\":{},\"sha256\":{},\"index\":{},\"counts\":{}}},\
         \"client_warnings\":{},\"bumps_to_clock\":{}}}\n",
        cluster.0,
        member.0,
        origin.began,
        origin.compacted,
        origin.cluster.0,
        origin.revision,
        snapshot.keys,
        snapshot.bytes,
        quote(snapshot.digest.as_bytes()),
        origin.index,
        serde_json::json!(snapshot.counts),
        serde_json::json!(older_etcd::warnings(snapshot.setup)),
        origin.bumps_to_clock,
    )
}
