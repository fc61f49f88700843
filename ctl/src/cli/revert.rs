//! Arguments of `conclavectl revert`.

use std::{ffi::OsString, path::PathBuf};

use clap::{ArgAction, ArgMatches, Args};

use super::{RestoreTarget, backup, value};
use crate::failure::Failure;

/// `revert`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl history --prefix /app/                       find the revision of the mistake
  conclavectl revert --prefix=/app/ --undo=112             show what would change
  conclavectl revert --prefix=/app/ --undo=112..115 --yes  undo these revisions, and keep later writes
  conclavectl revert --prefix=/app/ --rev=100 --yes        undo everything after a revision
  conclavectl revert --prefix=/app/ --to-time=03:12        show how to undo everything after a time
  conclavectl revert /app/motd --snapshot=monday.db --yes
  conclavectl revert --prefix=/app/ --from=s3://bucket/prod --to-time=2026-12-24T17:29:59Z --only-deleted --yes

It leaves, and names, keys that change after it began, keys with a lease or a Consul holder, service records,
the recipes that it recognizes and Conclave's own keys. Znodes and users are not reverted.
Before its first write, it saves the values that it needs in a private file, and prints the command that resumes it.
That file, and a restored backup or snapshot, go to the first usable one of $TMPDIR, /var/tmp, /tmp, the working
directory and /dev/shm. The file is removed once the revert has succeeded.")]
#[command(mut_arg("snapshot", |flag| flag.help("Use this snapshot file; with --from, it is a file in that location")))]
#[command(mut_arg("to_time", |flag| flag.help(
    "Return to this time, such as 03:12, 2026-12-24T17:29:59Z, or 90m for 90 minutes ago; with --from, to the last \
     stored state up to it"
)))]
#[command(mut_arg("cluster_id", |flag| flag.help("Use a backup of this cluster instead of the connected one")))]
pub(crate) struct Revert {
    #[arg(value_name = "KEY")]
    pub(crate) args: Vec<OsString>,
    /// Revert all keys with this prefix; without a value, KEY is the prefix
    #[arg(long, action = ArgAction::Append, num_args = 0..=1, require_equals = true)]
    pub(crate) prefix: Option<Option<OsString>>,
    /// Revert every key of the store
    #[arg(long, conflicts_with_all = ["args", "prefix"])]
    pub(crate) all: bool,
    /// Undo this revision, or the revisions FIRST..LAST with both ends; keys that changed again later are left
    #[arg(long, value_name = "REVISION", value_parser = revisions, conflicts_with_all = ["rev", "began_at", "point"])]
    #[arg(action = ArgAction::Append)]
    pub(crate) undo: Option<(i64, i64)>,
    /// The revision to return to; it is read from the cluster's history, unless --from or --snapshot is given
    #[arg(long, value_name = "REVISION", value_parser = value::int64, conflicts_with = "point")]
    pub(crate) rev: Option<i64>,
    /// Make the changes, instead of showing them
    #[arg(long)]
    pub(crate) yes: bool,
    /// Only bring back deleted keys, and keep all existing ones as they are
    #[arg(long)]
    pub(crate) only_deleted: bool,
    /// Continue an interrupted revert from the file that it saved, even if the history is compacted by now
    #[arg(long, value_name = "FILE", conflicts_with_all = ["undo", "rev", "began_at", "only_deleted", "point"])]
    #[arg(conflicts_with_all = ["from", "snapshot", "backup", "cluster_id", "other_cluster", "namespace"])]
    pub(crate) resume: Option<PathBuf>,
    /// Leave the keys that changed after this revision, such as that of a preview [default: the current one]
    #[arg(long, value_name = "REVISION", value_parser = value::int64)]
    pub(crate) began_at: Option<i64>,
    /// Show only the keys in the preview
    #[arg(long)]
    pub(crate) keys_only: bool,
    #[command(flatten)]
    pub(crate) from: backup::From,
    /// Use this backup from `backup list`, without its increments unless a point is given too
    #[arg(long, value_name = "NAME")]
    pub(crate) backup: Option<String>,
    /// Accept a backup or snapshot file of another cluster, such as the one that this cluster was restored from
    #[arg(long)]
    pub(crate) other_cluster: bool,
    /// The namespace of the proxy that you connect through, which the stored keys begin with
    #[arg(long, value_name = "PREFIX")]
    pub(crate) namespace: Option<OsString>,
    #[command(flatten)]
    pub(crate) point: RestoreTarget,
}

/// The last value of a repeated flag usually wins. Here, that would silently repair only a part of a mistake.
pub(super) fn refuse_repeated_flags(matches: &ArgMatches) -> Result<(), Failure> {
    let Some(matches) = matches.subcommand_matches("revert") else { return Ok(()) };
    if matches.get_raw_occurrences("prefix").is_some_and(|prefixes| prefixes.count() > 1) {
        return Err(Failure::bad_args("revert takes only one --prefix").hint("Run it once for each prefix."));
    }

    let ranges: Vec<(i64, i64)> = matches.get_many("undo").into_iter().flatten().copied().collect();
    let whole = ranges.iter().copied().reduce(|(first, last), (from, to)| (first.min(from), last.max(to)));
    let Some((first, last)) = whole.filter(|_| ranges.len() > 1) else { return Ok(()) };
    Err(Failure::bad_args("revert takes only one --undo")
        .hint(format!("To undo these revisions and all between them, give --undo={first}..{last}.")))
}

/// Returns the first and the last revision.
fn revisions(text: &str) -> Result<(i64, i64), &'static str> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    match (first.parse::<i64>(), last.parse::<i64>()) {
        (Ok(first), Ok(last)) if first > last => Err("the older revision comes first"),
        (Ok(first @ 1..), Ok(last)) => Ok((first, last)),
        _ => Err("expected a revision such as 112, or a range such as 112..115"),
    }
}
