//! `conversion`

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// The directories of one etcd member.
#[derive(Clone, Debug, Args)]
pub(crate) struct EtcdDirs {
    /// The member's data directory
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// The member's --wal-dir, if it has one
    #[arg(long, value_name = "DIR")]
    pub(crate) wal_dir: Option<PathBuf>,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Conversion {
    /// Rehearse the conversion, and report its time, space and blockers; exits with 1 if it would fail
    Check {
        #[command(flatten)]
        dirs: EtcdDirs,
        /// A recent snapshot of this member, needed while etcd is running
        #[arg(long, value_name = "FILE")]
        snapshot: Option<PathBuf>,
        /// Directory for the temporary copy of the data [default: the data directory]
        #[arg(long, value_name = "DIR")]
        scratch_dir: Option<PathBuf>,
        /// Accept the loss of keys in etcd's v2 store, as the server does with this flag
        #[arg(long, value_name = "STAGE", value_parser = ["write-only-drop-data", "gone"])]
        v2_deprecation: Option<String>,
    },
    /// Undo an unfinished conversion of a stopped member, so that etcd starts again; never discards a write
    Abandon {
        #[command(flatten)]
        dirs: EtcdDirs,
    },
    /// Return a stopped member to the data that etcd had before the conversion
    Rollback {
        #[command(flatten)]
        dirs: EtcdDirs,
        /// Discard the writes made since the conversion. Without this flag they are only counted
        #[arg(long)]
        discard_writes: bool,
    },
    /// Delete etcd's files from a converted member, which may be running; no rollback is possible afterwards
    Cleanup {
        #[command(flatten)]
        dirs: EtcdDirs,
        /// Delete them even if etcd has changed them since the conversion
        #[arg(long)]
        discard_writes: bool,
    },
}
