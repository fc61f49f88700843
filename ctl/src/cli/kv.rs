//! Keys, transactions and watches.

use std::ffi::OsString;

use chrono::{DateTime, Utc};
use clap::{Args, Parser, Subcommand};

use super::{time, value};

/// `get`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl get greeting                     one key
  conclavectl get /app/ --prefix --keys-only   the keys under /app/
  conclavectl get a m                          from a up to, not including, m
  conclavectl get greeting --rev=17            an earlier value
  conclavectl get /app/ --prefix --at=03:12    the keys as they were at 03:12
  conclavectl get '' --prefix --count-only -w fields")]
pub(crate) struct Get {
    /// KEY, and optionally where a range ends (exclusive)
    #[arg(value_name = "KEY [RANGE_END]")]
    pub(crate) args: Vec<OsString>,
    /// l for a linearizable read; s for a serializable read, which may be stale
    #[arg(long, default_value = "l")]
    pub(crate) consistency: String,
    /// Sort order: ASCEND or DESCEND
    #[arg(long, default_value = "")]
    pub(crate) order: String,
    /// Sort field: CREATE, KEY, MODIFY, VALUE or VERSION
    #[arg(long, default_value = "")]
    pub(crate) sort_by: String,
    /// Maximum number of keys; 0 for no limit
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) limit: i64,
    /// All keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// All keys from KEY on
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Read at this revision; 0 for the latest
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) rev: i64,
    /// Read at this time, such as 03:12, "2027-01-08 03:12", 2027-01-08T03:12:00Z, or 90m for 90 minutes ago
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "rev")]
    pub(crate) at: Option<DateTime<Utc>>,
    /// Print keys only
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Only count (with --write-out=fields)
    #[arg(long)]
    pub(crate) count_only: bool,
    /// Print values only (with --write-out=simple)
    #[arg(long)]
    pub(crate) print_value_only: bool,
    /// Only keys created at or after this revision
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) min_create_rev: i64,
    /// Only keys created at or before this revision
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) max_create_rev: i64,
    /// Only keys changed last at or after this revision
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) min_mod_rev: i64,
    /// Only keys changed last at or before this revision
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) max_mod_rev: i64,
    /// Receive a large response in chunks
    #[arg(long)]
    pub(crate) stream: bool,
}

/// `put`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl put greeting hello
  conclavectl put greeting -- -5               a value that looks like a flag
  conclavectl put config < config.yaml         the value from the standard input
  conclavectl put greeting hallo --prev-kv     print the previous value
  conclavectl put lock me --lease=694d7c1      gone when the lease ends")]
pub(crate) struct Put {
    /// KEY and VALUE; without VALUE it is read from the standard input
    #[arg(value_name = "KEY [VALUE]")]
    pub(crate) args: Vec<OsString>,
    /// ID of the lease to attach the key to, in hexadecimal
    #[arg(long, default_value = "0")]
    pub(crate) lease: String,
    /// Print the previous value
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// Keep the current value
    #[arg(long)]
    pub(crate) ignore_value: bool,
    /// Keep the current lease
    #[arg(long)]
    pub(crate) ignore_lease: bool,
}

/// `del`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl del greeting
  conclavectl del /app/ --prefix --prev-kv     and print the deleted keys
  conclavectl del a m --range                  from a up to, not including, m, without the pause

To bring back keys that were deleted by mistake, see `conclavectl help revert`.")]
pub(crate) struct Del {
    /// KEY, and optionally where a range ends (exclusive)
    #[arg(value_name = "KEY [RANGE_END]")]
    pub(crate) args: Vec<OsString>,
    /// All keys that begin with KEY, which must not be empty
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Print the deleted keys and values
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// All keys from KEY on
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Delete a range without the warning pause
    #[arg(long)]
    pub(crate) range: bool,
}

/// `txn`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The standard input holds three lists, each ended by an empty line:
  compares            TARGET(\"KEY\") OP \"VALUE\", where TARGET is value, version, create, mod or lease
                      (a lease in hexadecimal), and OP is =, !=, < or >
  success requests    get, put and del lines, run if all compares hold
  failure requests    the same, run if one does not

Examples:
  printf 'version(\"lock\") = \"0\"\\n\\nput lock me\\n\\nget lock\\n\\n' | conclavectl txn
  conclavectl txn < change.txt
  conclavectl txn -i                           asks for each list")]
pub(crate) struct Txn {
    /// There are none: everything is read from the standard input
    #[arg(hide = true)]
    pub(crate) args: Vec<OsString>,
    /// Prompt for each list
    #[arg(long, short = 'i')]
    pub(crate) interactive: bool,
}

/// A line of a transaction.
#[derive(Clone, Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true, infer_subcommands = true)]
pub(crate) struct TxnLine {
    #[command(subcommand)]
    pub(crate) request: TxnRequest,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TxnRequest {
    Get(Get),
    Put(Put),
    Del(Del),
}

/// `watch`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl watch greeting
  conclavectl watch /app/ --prefix --prev-kv
  conclavectl watch greeting --rev=17          everything since revision 17, then live
  conclavectl watch /jobs/ --prefix -- sh -c 'echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY'
  conclavectl watch -i                         lines `watch KEY [flags]` and `progress` on the standard input

A command after -- is run for each event, with ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and
ETCD_WATCH_VALUE in its environment. ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END stand in for the arguments.")]
pub(crate) struct Watch {
    /// KEY, and optionally where a range ends (exclusive)
    #[arg(value_name = "KEY [RANGE_END]")]
    pub(crate) args: Vec<OsString>,
    /// Read watch requests from the standard input
    #[arg(long, short = 'i')]
    pub(crate) interactive: bool,
    /// All keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Start at this revision; 0 for new events only
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) rev: i64,
    /// Print the previous value with each event
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// Request periodic progress notifications
    #[arg(long)]
    pub(crate) progress_notify: bool,
    /// Command to run for each event
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) exec: Vec<OsString>,
}

/// A `watch` line of the interactive mode.
#[derive(Clone, Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
pub(crate) struct WatchLine {
    #[command(flatten)]
    pub(crate) watch: Watch,
}

/// `compaction`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl compaction 1700    discard the history before revision 1700")]
pub(crate) struct Compaction {
    #[arg(value_name = "REVISION")]
    pub(crate) args: Vec<String>,
    /// Wait until the member that receives the request has reclaimed the history's space
    #[arg(long)]
    pub(crate) physical: bool,
}

/// `lease …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Lease {
    /// Grant a lease with a TTL in seconds
    #[command(after_help = "Example:\n  conclavectl lease grant 60")]
    Grant {
        #[arg(value_name = "TTL")]
        args: Vec<String>,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        #[arg(value_name = "LEASE_ID")]
        args: Vec<String>,
    },
    /// Show how long a lease has left
    #[command(name = "timetolive")]
    TimeToLive {
        #[arg(value_name = "LEASE_ID")]
        args: Vec<String>,
        /// Show its keys too
        #[arg(long)]
        keys: bool,
    },
    /// Show all leases
    List,
    /// Renew a lease until it ends or this command is stopped
    KeepAlive {
        #[arg(value_name = "LEASE_ID")]
        args: Vec<String>,
        /// Renew it once
        #[arg(long)]
        once: bool,
    },
}
