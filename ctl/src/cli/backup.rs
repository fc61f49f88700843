//! Backups in folders and clouds.

use std::{path::PathBuf, time::Duration};

use chrono::{DateTime, Utc};
use clap::{Args, Subcommand};

use super::{NewMember, value};

/// `backup …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Backup {
    /// Store the whole state of the cluster, now
    #[command(after_help = "\
Examples:
  conclavectl backup create --to=file:///backups
  conclavectl backup create --to=s3://bucket/prod --endpoints=m1:2379,m2:2379,m3:2379
  conclavectl backup create --to=s3://bucket/prod --store-endpoint=https://minio.local:9000

Of several endpoints a follower is asked, which spares the leader. What was acknowledged before the
backup began is in it, unless --consistency=s says otherwise.")]
    Create {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        to: To,
        #[command(flatten)]
        taken: Taken,
        /// Write into this file, as JSON, what was stored; in a container /dev/termination-log tells it to Kubernetes
        #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
        manifest: String,
    },
    /// Store the whole state again and again, until it is stopped
    #[command(after_help = "\
Examples:
  conclavectl backup run --to=s3://bucket/prod --every=1h --keep-last=24 --keep-days=14
  conclavectl backup run --to=s3://bucket/prod --increments-every=10s --encryption-key-file=key --trial-in=/var/tmp

It goes on from the newest backup that is there, so a restart makes no backup too many. If its first
backup fails it ends; later it tries --retries times, misses that one and goes on, and ends
with code 1 when --max-missed in a row were missed.")]
    Run {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        to: To,
        #[command(flatten)]
        taken: Taken,
        #[command(flatten)]
        schedule: Schedule,
        #[command(flatten)]
        keep: Keep,
    },
    /// Show the backups that are there
    List {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
    },
    /// Read a backup and its increments back and check every byte; the newest one, if none is named
    Verify {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
        /// All of them
        #[arg(long)]
        all: bool,
        /// Restore it too, with its increments, in a folder below this one that is removed again
        #[arg(long, value_name = "DIR")]
        trial_in: Option<PathBuf>,
    },
    /// Get a backup into a file, for `snapshot restore`; the newest one, if none is named
    #[command(after_help = "\
Example:
  conclavectl backup fetch --from=s3://bucket/prod /tmp/restore.archive")]
    Fetch {
        #[arg(value_name = "[NAME] FILE")]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
    },
    /// Make the data folder of a member of a new cluster from a backup; from all that is stored, if none is named
    #[command(after_help = "\
Examples:
  conclavectl backup restore --from=s3://bucket/prod --data-dir=/var/lib/conclave --name=m1
  conclavectl backup restore --from=s3://bucket/prod --data-dir=/var/lib/conclave --to-time=2026-12-24T17:29:59Z

It is `backup fetch` and `snapshot restore` in one, with the flags of both. Meanwhile the archive stands beside the folder, as
DIR.restoring. A backup that is named is restored as it is, unless a point behind it is named too. Where several members are
restored, name the backup or the point: what is stored meanwhile would give them other ids.")]
    Restore {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
        #[command(flatten)]
        member: NewMember,
        #[command(flatten)]
        moment: Moment,
        /// If the folder holds a member, leave it as it is and end well: for what runs before each start
        #[arg(long)]
        once: bool,
    },
    /// Delete backups that are neither among the last nor young
    #[command(after_help = "\
Example:
  conclavectl backup prune --from=s3://bucket/prod --keep-last=24 --keep-days=14 --dry-run

A backup stays if either rule keeps it; each cluster's backups count by themselves. The newest good one of
each cluster stays whatever the rules say, and so do damaged ones and whatever was not put there by this program.")]
    Prune {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        from: From,
        #[command(flatten)]
        keep: Keep,
        /// Show what would be done, and do nothing
        #[arg(long)]
        dry_run: bool,
        /// First read back the newest good one of each cluster
        #[arg(long)]
        verify: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Moment {
    /// With exactly the writes up to this revision
    #[arg(long, value_name = "NUMBER", value_parser = value::int64, conflicts_with = "to_time")]
    pub(crate) to_revision: Option<i64>,
    /// With exactly the writes up to this time, by the members' clocks: 2026-12-24T17:29:59Z
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) to_time: Option<DateTime<Utc>>,
}

fn time(text: &str) -> Result<DateTime<Utc>, &'static str> {
    text.parse().map_err(|_| "a time has its zone, like 2026-12-24T17:29:59Z or 2026-12-24T18:29:59.5+01:00")
}

#[derive(Clone, Debug, Args)]
pub(crate) struct To {
    /// Where to: file:///folder, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix
    #[arg(long, value_name = "URL", default_value = "")]
    pub(crate) to: String,
    #[command(flatten)]
    pub(crate) store: Store,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct From {
    /// Where they are: file:///folder, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix
    #[arg(long, value_name = "URL", default_value = "")]
    pub(crate) from: String,
    #[command(flatten)]
    pub(crate) store: Store,
}

/// A store that is not a cloud's own. Who asks is taken from the environment, as each cloud's own tools do.
#[derive(Clone, Debug, Args)]
pub(crate) struct Store {
    /// Ask this store instead of the cloud's own; http:// for one without TLS
    #[arg(long, value_name = "URL", default_value = "")]
    pub(crate) store_endpoint: String,
    /// Trust a store whose certificate one of these signed (PEM)
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) store_cacert: String,
    /// Do not check who the store is: for tests only, anybody in between can read and change everything
    #[arg(long)]
    pub(crate) store_insecure_skip_tls_verify: bool,
    /// Encrypt with the first key in this file, decrypt with any: 32 random bytes in base64 on each line
    #[arg(long, value_name = "FILE")]
    pub(crate) encryption_key_file: Option<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Taken {
    /// l: nothing that was acknowledged may be missing; s: what a member has, which needs no majority
    #[arg(long, default_value = "l")]
    pub(crate) consistency: String,
    /// Read it back once it is there
    #[arg(long)]
    pub(crate) verify: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Schedule {
    /// Time from the begin of one backup to the begin of the next
    #[arg(long, default_value = "1h", value_parser = value::duration)]
    pub(crate) every: Duration,
    /// Between backups store so often what has happened, so that any revision or time can be restored
    #[arg(long, value_name = "TIME", value_parser = value::duration)]
    pub(crate) increments_every: Option<Duration>,
    /// Restore a backup on trial now and then, in a folder below this one that is removed again
    #[arg(long, value_name = "DIR")]
    pub(crate) trial_in: Option<PathBuf>,
    /// The least time between two trials; each follows a backup
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = value::duration)]
    pub(crate) trial_every: Duration,
    /// Try so often again what failed, with pauses of 5 s to 5 min
    #[arg(long, default_value = "5", value_parser = value::int64)]
    pub(crate) retries: i64,
    /// End with code 1 once so many in a row were missed; 0 to go on for ever
    #[arg(long, default_value = "3", value_parser = value::int64)]
    pub(crate) max_missed: i64,
    /// Keep in this file how the last one went, for Prometheus' node exporter (--collector.textfile)
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) status_file: String,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Keep {
    /// Keep so many of the newest good ones of each cluster
    #[arg(long, value_name = "N", default_value = "0", value_parser = value::int64)]
    pub(crate) keep_last: i64,
    /// Keep those that are younger than so many days
    #[arg(long, value_name = "D", default_value = "0", value_parser = value::int64)]
    pub(crate) keep_days: i64,
}

#[cfg(test)]
mod tests {
    /// clap finds some mistakes only when a command is used.
    #[test]
    fn every_command_can_be_asked_for() {
        crate::cli::tree().debug_assert();
    }
}
