//! Arguments of `conclavectl revert`.

use std::ffi::OsString;

use clap::Args;

use super::{RestoreTarget, backup, value};

/// `revert`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl revert --prefix=/app/ --rev=1200             show what would change
  conclavectl revert --prefix=/app/ --rev=1200 --yes
  conclavectl revert /app/motd --snapshot=monday.db --yes
  conclavectl revert --prefix=/app/ --from=s3://bucket/prod --to-time=2026-12-24T17:29:59Z --only-deleted --yes

It leaves, and names, keys that change after it began, keys with a lease or a Consul holder, service records and
Conclave's own keys. It refuses the recipes that it recognizes. Znodes and users are not reverted.
A backup or snapshot is restored into a private directory under $TMPDIR, which is removed afterwards.")]
#[command(mut_arg("snapshot", |flag| flag.help("Use this snapshot file; with --from, it is a file in that location")))]
#[command(mut_arg("cluster_id", |flag| flag.help("Use a backup of this cluster instead of the connected one")))]
pub(crate) struct Revert {
    #[arg(value_name = "KEY")]
    pub(crate) args: Vec<OsString>,
    /// Revert all keys with this prefix; without a value, KEY is the prefix
    #[arg(long, num_args = 0..=1, require_equals = true)]
    pub(crate) prefix: Option<Option<OsString>>,
    /// Revert every key of the store
    #[arg(long, conflicts_with_all = ["args", "prefix"])]
    pub(crate) all: bool,
    /// The revision to return to; it is read from the cluster's history, unless --from or --snapshot is given
    #[arg(long, value_name = "REVISION", value_parser = value::int64, conflicts_with = "point")]
    pub(crate) rev: Option<i64>,
    /// Make the changes, instead of showing them
    #[arg(long)]
    pub(crate) yes: bool,
    /// Only bring back deleted keys, and keep all existing ones as they are
    #[arg(long)]
    pub(crate) only_deleted: bool,
    /// Resume the revert that began at this revision; keys that changed after it are left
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
