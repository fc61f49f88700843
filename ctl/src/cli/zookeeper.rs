//! The ZooKeeper tree.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `zookeeper`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Zookeeper {
    /// List the children of a znode
    Ls {
        #[arg(value_name = "PATH", default_value = "/")]
        path: String,
        /// List the paths of all znodes below PATH
        #[arg(long, short = 'R')]
        recursive: bool,
    },
    /// Print the data of a znode
    Get {
        #[arg(value_name = "PATH")]
        path: String,
    },
    /// Show the kind, versions, times and ACL of a znode
    Stat {
        #[arg(value_name = "PATH")]
        path: String,
    },
    /// Copy the tree of a ZooKeeper ensemble into the running cluster
    Import(ZookeeperImport),
    /// Write the tree as a data directory from which ZooKeeper starts
    Export {
        /// The new dataDir
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Print the server flags that correspond to a zoo.cfg, and the settings that have none
    Config {
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct ZookeeperImport {
    /// The dataDir of a stopped server, or a running ensemble as zk://HOST:PORT,HOST:PORT
    #[arg(value_name = "SOURCE")]
    pub(crate) source: Option<PathBuf>,
    /// The server's dataLogDir, if it differs from its dataDir
    #[arg(long, value_name = "DIR")]
    pub(crate) log_dir: Option<PathBuf>,
    /// Read no transaction logs, which loses the changes after the newest snapshot
    #[arg(long)]
    pub(crate) snapshot_only: bool,
    /// Digest credentials for a running ensemble; prompts if the password is omitted; can be repeated
    #[arg(long, value_name = "USER[:PASSWORD]")]
    pub(crate) digest: Vec<String>,
    /// Replace the znodes that the cluster already has, once all new ones have arrived
    #[arg(long)]
    pub(crate) replace: bool,
    /// Add the tree below this new znode, and keep the cluster's other znodes and sessions
    #[arg(long, value_name = "PATH")]
    pub(crate) chroot: Option<String>,
    /// Read and check the source without contacting the cluster
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Discard the znodes of an interrupted import; takes no SOURCE
    #[arg(long)]
    pub(crate) abort: bool,
}
