//! `mirror` and `make-mirror`

use std::ffi::OsString;

use clap::{ArgAction, Args};

use super::value;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl make-mirror other:2379                           all keys, and each change from then on
  conclavectl make-mirror other:2379 --prefix=/app/ --dest-prefix=/copy/

Runs until it is stopped, and says every 30 seconds how many changes it has copied. What one revision changed is changed together. It
goes on by itself when members on either side come and go. Leases are not copied: a key goes there when it goes here.")]
pub(crate) struct MakeMirror {
    #[command(flatten)]
    pub(crate) ends: Ends,
    /// Copy only changes, from this revision on; 0 for everything that is there, and then changes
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
    /// Once clients have stopped writing: compare all keys, give them their leases, remove the checkpoint, and end
    #[arg(long)]
    pub(crate) finish: bool,
    /// Begin though the destination has keys below the prefix; those that the source has not are deleted
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Where it notes at the destination how far it is [default: __conclave/mirror/ and the prefix there]
    #[arg(long, value_name = "KEY")]
    pub(crate) checkpoint_key: Option<OsString>,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Ends {
    #[arg(value_name = "DESTINATION")]
    pub(crate) args: Vec<String>,
    /// Only keys that begin so
    #[arg(long, default_value = "")]
    pub(crate) prefix: OsString,
    /// What keys begin with there, instead of --prefix
    #[arg(long, default_value = "")]
    pub(crate) dest_prefix: OsString,
    /// Leave --prefix away there
    #[arg(long)]
    pub(crate) no_dest_prefix: bool,
    /// Most changes that are written together
    #[arg(long, default_value = "128")]
    pub(crate) max_txn_ops: u32,
    /// USER or USER:PASSWORD there
    #[arg(long, default_value = "")]
    pub(crate) dest_user: String,
    /// Password of --dest-user
    #[arg(long, default_value = "")]
    pub(crate) dest_password: String,
    /// Certificate to show there (PEM)
    #[arg(long, default_value = "")]
    pub(crate) dest_cert: String,
    /// Key of --dest-cert (PEM)
    #[arg(long, default_value = "")]
    pub(crate) dest_key: String,
    /// Trust servers there whose certificate one of these signed (PEM)
    #[arg(long, default_value = "")]
    pub(crate) dest_cacert: String,
    /// Reach it without TLS, unless a certificate is given
    #[arg(long, action = ArgAction::Set, default_value = "true", default_missing_value = "true", num_args = 0..=1,
          require_equals = true, value_parser = value::boolean)]
    pub(crate) dest_insecure_transport: bool,
}
