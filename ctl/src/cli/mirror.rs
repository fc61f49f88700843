//! `mirror` and `make-mirror`

use std::{ffi::OsString, time::Duration};

use clap::{ArgAction, Args};

use super::value;

#[derive(Clone, Debug, Args)]
#[command(after_help = "Examples:
  conclavectl make-mirror other:2379                           all keys, and each change from then on
  conclavectl make-mirror other:2379 --prefix=/app/ --dest-prefix=/copy/

Runs until it is stopped, and reports every 30 seconds how many changes it has copied. Changes of one revision are written together. It
reconnects when a member on either side fails. Leases are not copied: a mirrored key is deleted when its source key expires.")]
pub(crate) struct MakeMirror {
    #[command(flatten)]
    pub(crate) ends: Ends,
    /// Copy only the changes from this revision on; 0 copies all existing keys first
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) rev: i64,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl mirror --endpoints=old1:2379,old2:2379 new1:2379,new2:2379
  conclavectl mirror --endpoints=old1:2379,old2:2379 new1:2379,new2:2379 --finish

Each side can be etcd or Conclave. After a restart or a lost connection, the mirror compares all keys, repairs any
differences and continues from its checkpoint. It exits if the source has gone back to a revision before the checkpoint.
Other clients must not write under the destination prefix. Revisions and users are not copied; `conclavectl import` keeps both.")]
pub(crate) struct Mirror {
    #[command(flatten)]
    pub(crate) ends: Ends,
    /// Compare all keys, attach their leases, remove the checkpoint and exit; fails if the source still changes
    #[arg(long)]
    pub(crate) finish: bool,
    /// Start even if the destination has keys under the prefix; keys that the source lacks are deleted
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Destination key that records progress [default: __conclave/mirror/ followed by the destination prefix]
    #[arg(long, value_name = "KEY")]
    pub(crate) checkpoint_key: Option<OsString>,
    #[command(flatten)]
    pub(crate) finish_options: FinishOptions,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct FinishOptions {
    /// Maximum number of writes that --finish makes to keep the revision and job IDs from going back
    #[arg(long, value_name = "COUNT", default_value = "10000")]
    pub(crate) max_extra_writes: u32,
    /// Let --finish continue although the revision would go back, or a queue, saga or two-phase commit would break
    #[arg(long)]
    pub(crate) allow_broken_recipes: bool,
    /// Minimum time for which --finish checks that the source does not change; the copy counts towards it
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = value::duration)]
    pub(crate) quiet_period: Duration,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Ends {
    #[arg(value_name = "DESTINATION")]
    pub(crate) args: Vec<String>,
    /// Mirror only keys with this prefix
    #[arg(long)]
    pub(crate) prefix: Option<OsString>,
    /// Prefix that replaces --prefix at the destination
    #[arg(long)]
    pub(crate) dest_prefix: Option<OsString>,
    /// Strip --prefix from keys at the destination
    #[arg(long)]
    pub(crate) no_dest_prefix: bool,
    /// Maximum number of changes per transaction
    #[arg(long, default_value = "128")]
    pub(crate) max_txn_ops: u32,
    /// USER or USER:PASSWORD for the destination
    #[arg(long, default_value = "")]
    pub(crate) dest_user: String,
    /// Password of --dest-user
    #[arg(long, default_value = "")]
    pub(crate) dest_password: String,
    /// Client certificate for the destination (PEM)
    #[arg(long, default_value = "")]
    pub(crate) dest_cert: String,
    /// Key of --dest-cert (PEM)
    #[arg(long, default_value = "")]
    pub(crate) dest_key: String,
    /// CA certificates that verify the destination (PEM)
    #[arg(long, default_value = "")]
    pub(crate) dest_cacert: String,
    /// Connect to the destination without TLS, unless a certificate is given
    #[arg(long, action = ArgAction::Set, default_value = "true", default_missing_value = "true", num_args = 0..=1,
          require_equals = true, value_parser = value::boolean)]
    pub(crate) dest_insecure_transport: bool,
}
