//! `snapshot restore`, and the options and reports that `backup restore` and `import` share with it.

use std::path::Path;

use conclave_net::initial_cluster;
use conclave_node::{
    datadir::DataDirError,
    startup::{InitialMember, error::StartError},
};
use conclave_offline::restore::{Restore, RestoreFailed, Restored, Source, Stage};

use crate::{
    cli::{self, Globals, NewMember},
    failure::{Failure, code},
    print::{Format, Progress, emit, humanize, quote},
};

pub(super) fn run(globals: &Globals, given: &cli::Restore) -> Result<(), Failure> {
    let [file] = given.args.as_slice() else {
        return Err(Failure::bad_args("snapshot restore requires exactly one argument"));
    };
    make(globals, &Restore { file: file.clone(), bare: given.skip_hash_check, ..work(&given.member)? }, None)
}

/// Builds the restore options, except for the source.
pub(super) fn work(member: &NewMember) -> Result<Restore, Failure> {
    if member.bump_revision == 0 && member.mark_compacted {
        return Err(Failure::bad_args("--mark-compacted required if --revision-bump > 0")
            .hint("Set --bump-revision above 0, or omit --mark-compacted to keep the history."));
    }
    Ok(Restore {
        data_dir: member.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", member.name).into()),
        name: member.name.clone(),
        initial: initial(&member.name, &member.initial_cluster, &member.initial_advertise_peer_urls)?,
        token: member.initial_cluster_token.clone(),
        bump: member.bump_revision,
        ..Restore::default()
    })
}

/// Parses `--initial-cluster`, checking that member `name` has the URLs `own`.
pub(super) fn initial(name: &str, all: &str, own: &str) -> Result<Vec<InitialMember>, Failure> {
    let all = initial_cluster::parse(name, all, own).map_err(Failure::bad_args)?.into_iter();
    Ok(all
        .map(|(name, urls)| InitialMember { name, peer_urls: urls.iter().map(ToString::to_string).collect() })
        .collect())
}

/// Verifies a whole file. With `bare`, it may lack the final digest.
pub(super) fn check(file: &Path, bare: bool) -> Result<Source, Failure> {
    let mut progress = Progress::new();
    let checked = Source::check(file, bare, &mut |at, total| progress.show(at, total.saturating_sub(at)));
    progress.end();
    checked.map_err(|bad| failure(&bad.into()))
}

/// Creates the member's data directory. `checked` is the source, if already verified.
pub(super) fn make(globals: &Globals, work: &Restore, checked: Option<Source>) -> Result<(), Failure> {
    let format = report_format(globals)?;
    let restored = with_progress(|show| match checked {
        Some(source) => work.make(source, show),
        None => work.run(show),
    })?;
    report(format, &work.file.to_string_lossy(), work, &restored)
}

pub(super) fn report_format(globals: &Globals) -> Result<Format, Failure> {
    match Format::parse(&globals.write_out)? {
        format @ (Format::Simple | Format::Json) => Ok(format),
        other => Err(other.not_supported()),
    }
}

/// Runs a restore, and shows its progress.
pub(super) fn with_progress(
    restore: impl FnOnce(&mut dyn FnMut(Stage, u64, u64)) -> Result<Restored, RestoreFailed>,
) -> Result<Restored, Failure> {
    let mut progress = Progress::new();
    let outcome = restore(&mut |stage, at, total| {
        progress.report(|| format!("{stage:?}: {} of {}", humanize(at), humanize(total)));
    });
    progress.end();
    outcome.map_err(|error| failure(&error))
}

/// Prints the result. `source` is the name by which the user knows the input.
pub(super) fn report(format: Format, source: &str, work: &Restore, restored: &Restored) -> Result<(), Failure> {
    match format {
        Format::Json => emit(json(restored).as_bytes()),
        _ => emit(simple(source, restored, work).as_bytes()),
    }
}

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

fn simple(source: &str, restored: &Restored, work: &Restore) -> String {
    let Restored { cluster, member, members, origin, held } = restored;
    let mut text = format!(
        "Restored {source} ({} keys, {}, {}) to {}\nmember {:x} of the new cluster {:x}{}\n",
        held.keys,
        held.counts,
        humanize(held.bytes),
        work.data_dir.display(),
        member.0,
        cluster.0,
        if origin.cluster.0 == 0 {
            String::new()
        } else {
            format!("; the backup was of cluster {:x}", origin.cluster.0)
        },
    );

    if origin.began == origin.revision {
        text += &format!("revision {}, with its history\n", origin.began);
    } else {
        text +=
            &format!("revision {} (the backup had {}); earlier history is compacted\n", origin.began, origin.revision);
    }
    if origin.index > held.point.index {
        text += &format!(
            "{} entries were applied after revision {}, up to index {}\n",
            origin.index.0 - held.point.index.0,
            held.point.revision,
            origin.index
        );
    }
    if held.counts.znodes > 0 {
        text += "ZooKeeper sessions and ephemeral znodes were not restored\n";
    }
    for alarm in &held.alarms {
        let name = alarm.kind.name().unwrap_or("of an unknown type");
        text += &format!("the alarm {name} of the old member {:x} was not restored\n", alarm.member.0);
    }
    if members.len() > 1 {
        text +=
            &format!("restore the other {} with the same file and flags, then start all of them\n", members.len() - 1);
    }
    text
}

fn json(restored: &Restored) -> String {
    let Restored { cluster, member, origin, held, .. } = restored;
    format!(
        "{{\"cluster_id\":{},\"member_id\":{},\"revision\":{},\"compact_revision\":{},\"restored\":{{\"cluster_id\":{},\
         \"revision\":{},\"totalKey\":{},\"totalSize\":{},\"sha256\":{},\"index\":{},\"counts\":{}}}}}\n",
        cluster.0,
        member.0,
        origin.began,
        origin.compacted,
        origin.cluster.0,
        origin.revision,
        held.keys,
        held.bytes,
        quote(held.digest.as_bytes()),
        origin.index,
        serde_json::json!(held.counts),
    )
}
