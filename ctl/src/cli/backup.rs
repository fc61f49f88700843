//! Flags and help of `conclavectl backup`.

use std::{path::PathBuf, time::Duration};

use chrono::{DateTime, Utc};
use clap::{Args, Subcommand};

use super::{NewMember, time, value};

/// `backup …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Backup {
    /// Take a full backup of the cluster
    #[command(after_help = "\
Examples:
  conclavectl backup create --to=file:///backups
  conclavectl backup create --to=s3://bucket/prod --endpoints=m1:2379,m2:2379,m3:2379
  conclavectl backup create --to=s3://bucket/prod --store-endpoint=https://minio.local:9000

With several endpoints, a follower is preferred to the leader. The backup contains every write that was
acknowledged before the command started, unless you pass --consistency=s.")]
    Create {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        to: DestinationArgs,
        #[command(flatten)]
        snapshot_args: SnapshotArgs,
        /// Also write the backup's manifest (JSON) to this file, such as /dev/termination-log in a Pod
        #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
        manifest: String,
    },
    /// Take backups on a schedule until stopped
    #[command(after_help = "\
Examples:
  conclavectl backup run --to=s3://bucket/prod --every=1h --keep-last=24 --keep-days=14
  conclavectl backup run --to=s3://bucket/prod --increments-every=10s --encryption-key-file=key --test-restore-dir=/var/tmp

After a restart, the schedule continues from the cluster's newest backup. It prunes only that cluster's backups.
It exits with code 1 if its first backup fails, or after --max-missed consecutive backups have failed.")]
    Run {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        to: DestinationArgs,
        #[command(flatten)]
        snapshot_args: SnapshotArgs,
        #[command(flatten)]
        schedule: Schedule,
        #[command(flatten)]
        keep: Keep,
    },
    /// List the stored backups and the restorable ranges
    List {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
    },
    /// Check every byte of a backup and its increments; by default, those that a restore would use
    Verify {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
        /// Check all backups
        #[arg(long)]
        all: bool,
        /// Also restore the backup and its increments into a temporary directory under DIR
        #[arg(long, value_name = "DIR")]
        test_restore_dir: Option<PathBuf>,
    },
    /// Download a full backup, by default the newest, as a file for `snapshot restore`
    #[command(after_help = "\
Example:
  conclavectl backup fetch --from=s3://bucket/prod /tmp/restore.archive")]
    Fetch {
        #[arg(value_name = "[NAME] FILE")]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
        /// Proceed even if newer data is damaged, or another history of the cluster may hold more
        #[arg(long)]
        allow_incomplete: bool,
    },
    /// Restore a backup into the data directory of a member of a new cluster
    #[command(after_help = "\
Examples:
  conclavectl backup restore --from=s3://bucket/prod --data-dir=/var/lib/conclave --name=m1
  conclavectl backup restore --from=s3://bucket/prod --data-dir=/var/lib/conclave --to-time=2026-12-24T17:29:59Z

Without NAME, the latest stored state is restored, including increments. If that would leave out newer data, the
command says which and fails. With NAME, increments are applied only if you pass one of the --to-* flags.
When you restore several members, name the backup or the point, so that all get the same state and cluster ID.
Downloads are kept inside the data directory until the command ends.")]
    Restore {
        #[arg(id = "backup", value_name = "NAME")]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
        #[command(flatten)]
        member: NewMember,
        #[command(flatten)]
        moment: RestoreTarget,
        /// Succeed without changes if the data directory already holds a member, as in an init container
        #[arg(long)]
        once: bool,
        /// If no increments reach --to-time, restore the last stored state before it
        #[arg(long, requires = "to_time")]
        or_earlier: bool,
        /// Describe the restored data (JSON) in this file, such as /dev/termination-log in a Pod, even if --once skips the restore
        #[arg(long, value_name = "FILE")]
        report: Option<PathBuf>,
    },
    /// Delete old backups and the increments that only they need
    #[command(after_help = "\
Example:
  conclavectl backup prune --from=s3://bucket/prod --keep-last=24 --keep-days=14 --dry-run

A backup is kept if either rule keeps it. Pruning always keeps a cluster's newest backup, the backup that the
latest increments need, damaged backups, and objects that conclavectl did not write.

If one cluster replaced another in the location, only the later one is pruned. If clusters write there side by
side, pruning fails without --cluster-id (or $CONCLAVE_PRUNE_CLUSTER_ID) or --all-clusters.")]
    Prune {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
        #[command(flatten)]
        keep: Keep,
        /// Prune only the backups of this cluster (hexadecimal, as shown by `backup list`)
        #[arg(long, value_name = "ID", value_parser = cluster_id)]
        cluster_id: Option<String>,
        /// Prune every cluster in the location, counting each one's backups separately
        #[arg(long)]
        all_clusters: bool,
        /// Show the decision for each backup without deleting anything
        #[arg(long)]
        dry_run: bool,
        /// Delete nothing unless the newest backups and their increments pass verification
        #[arg(long)]
        verify: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct RestoreTarget {
    /// Restore only a backup of this cluster; --once needs this or NAME if the location holds several clusters
    #[arg(long, value_name = "ID", value_parser = cluster_id)]
    pub(crate) cluster_id: Option<String>,
    /// Restore this file in the location, written by `etcdctl snapshot save`, instead of a backup
    #[arg(long, value_name = "FILE", conflicts_with_all = ["backup", "cluster_id", "point"])]
    pub(crate) snapshot: Option<String>,
    /// Restore exactly the writes up to this Raft index, which every write advances
    #[arg(long, value_name = "NUMBER", group = "point")]
    pub(crate) to_index: Option<u64>,
    /// Apply all increments that follow the named backup
    #[arg(long, group = "point")]
    pub(crate) to_end: bool,
    /// Restore exactly the writes up to this revision; writes to znodes, leases and users create none
    #[arg(long, value_name = "NUMBER", value_parser = value::int64, group = "point")]
    pub(crate) to_revision: Option<i64>,
    /// Restore exactly the writes up to this time on the members' clocks, such as 2026-12-24T17:29:59Z
    #[arg(long, value_name = "TIME", value_parser = time, group = "point")]
    pub(crate) to_time: Option<DateTime<Utc>>,
    /// Proceed even if newer data is unusable, or another history of the cluster might be the one that you want
    #[arg(long)]
    pub(crate) allow_incomplete: bool,
}

fn cluster_id(text: &str) -> Result<String, &'static str> {
    u64::from_str_radix(text, 16).map(|id| format!("{id:016x}")).map_err(|_| "expected up to 16 hexadecimal digits")
}

#[derive(Clone, Debug, Args)]
pub(crate) struct DestinationArgs {
    /// Backup location: file:///directory, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix
    #[arg(long, value_name = "URL", default_value = "")]
    pub(crate) to: String,
    #[command(flatten)]
    pub(crate) store: Store,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct From {
    /// Backup location: file:///directory, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix
    #[arg(long, value_name = "URL", default_value = "")]
    pub(crate) from: String,
    #[command(flatten)]
    pub(crate) store: Store,
}

/// Access to the object store. Credentials come from each cloud's standard environment variables.
#[derive(Clone, Debug, Args)]
pub(crate) struct Store {
    /// URL of the object store; overrides the environment, and http:// disables TLS
    #[arg(long, value_name = "URL", default_value = "")]
    pub(crate) store_endpoint: String,
    /// CA certificates (PEM) to trust for the object store, in addition to the system's
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) store_cacert: String,
    /// Skip verification of the object store's TLS certificate (insecure; for tests only)
    #[arg(long)]
    pub(crate) store_insecure_skip_tls_verify: bool,
    /// File of keys, each a line of 32 random bytes in base64; the first encrypts, and any decrypts
    #[arg(long, value_name = "FILE")]
    pub(crate) encryption_key_file: Option<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct SnapshotArgs {
    /// l (linearizable) includes every acknowledged write; s (serializable) takes one member's state and needs no quorum
    #[arg(long, default_value = "l")]
    pub(crate) consistency: String,
    /// Read the upload back, and record the backup only if it is intact
    #[arg(long)]
    pub(crate) verify: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Schedule {
    /// Interval between the starts of full backups
    #[arg(long, default_value = "1h", value_parser = value::duration)]
    pub(crate) every: Duration,
    /// Also store new writes at this interval (1s to 5m), for point-in-time restores
    #[arg(long, value_name = "TIME", value_parser = value::duration)]
    pub(crate) increments_every: Option<Duration>,
    /// Periodically restore a backup into a temporary directory under DIR; pruning pauses while this fails
    #[arg(long, value_name = "DIR")]
    pub(crate) test_restore_dir: Option<PathBuf>,
    /// Minimum interval between test restores; each runs after a full backup
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = value::duration)]
    pub(crate) test_restore_interval: Duration,
    /// Number of retries of a failed backup, with pauses that grow from 5s to 5m
    #[arg(long, default_value = "5", value_parser = value::int64)]
    pub(crate) retries: i64,
    /// Exit with code 1 after this many consecutive failed backups; 0 never exits
    #[arg(long, default_value = "3", value_parser = value::int64)]
    pub(crate) max_missed: i64,
    /// Write Prometheus metrics to this file, for the node exporter's textfile collector
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) status_file: String,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Keep {
    /// Keep the newest N usable backups of each cluster; 0 disables this rule
    #[arg(long, value_name = "N", default_value = "0", value_parser = value::int64)]
    pub(crate) keep_last: i64,
    /// Keep backups younger than D days; 0 disables this rule
    #[arg(long, value_name = "D", default_value = "0", value_parser = value::int64)]
    pub(crate) keep_days: i64,
}

#[cfg(test)]
mod tests {
    /// clap finds some mistakes only when a command is used.
    #[test]
    fn command_definitions_are_valid() {
        crate::cli::tree().debug_assert();
    }
}
