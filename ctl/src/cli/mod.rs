//! Defines and parses the command line.
//!
//! A command line that etcdctl 3.7.5 accepts has the same meaning here, and one that it rejects gets the same first
//! error line and exit code. [`parse`] adapts clap to Go's flag package: `--flag=false`, values that start with a dash,
//! and repeated flags where the last wins.
//!
//! [`read`] uses environment values as defaults for global flags, runs clap, translates errors and
//! returns a [`Cli`]. Execution is in `commands`, and output in `print`.
//!
//! Many commands take their positional arguments as a plain `args` list, hidden if they expect none. The command checks
//! the count itself, so that the error is etcdctl's and not clap's.
//!
//! *Invariants*
//!
//! - Every etcdctl flag exists with its default, or is listed as missing in `docs/conclavectl.md`
//!   (`parse::tests::every_etcdctl_flag_exists`).
//! - An environment variable applies only if its flag is absent. Unlike in etcdctl, both may be set
//!   (`parse::tests::environment_variables_set_flags`).

mod time;
mod value;

mod globals;

mod backup;
mod browse;
mod cluster;
mod concurrency;
pub(crate) mod consul;
mod context;
mod conversion;
mod follow;
mod import_export;
mod kv;
mod measure;
mod mirror;
mod probe;
mod program;
mod quota;
pub(crate) mod recipes;
mod revert;
mod service;
mod users;
pub(crate) mod zookeeper;

mod credentials;
mod help;
mod own_host;
mod parse;
#[cfg(test)]
mod reference;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

pub(crate) use backup::{Backup, Keep, RestoreTarget, Schedule, SnapshotArgs, Store};
pub(crate) use browse::{Diff, Edit, History, Tree};
pub(crate) use cluster::{
    Alarm, Cluster, Debug, Defrag, Downgrade, EndpointArgs, EndpointCommand, Member, MoveLeader, NewMember, Recover,
    Restore, Snapshot, Upgrade,
};
pub(crate) use concurrency::{Elect, Handover, Lock, Locks, Timeline};
pub(crate) use context::Context;
pub(crate) use conversion::{Conversion, EtcdDirs};
pub(crate) use follow::Follow;
pub(crate) use globals::{DEFAULT_ENDPOINT, FlagSource, GLOBAL, Globals};
pub(crate) use import_export::{Export, Import};
pub(crate) use kv::{Compaction, Del, Get, Lease, Put, Txn, TxnLine, TxnRequest, Watch, WatchLine};
pub(crate) use measure::{Bench, Check, CheckRun, Doctor, Top};
pub(crate) use mirror::{Ends, FinishOptions, MakeMirror, Mirror};
pub(crate) use parse::{Read, read, read_line, tree};
pub(crate) use probe::{CheckTarget, Probing, millis};
pub(crate) use program::Supervision;
pub(crate) use quota::{Quota, QuotaLimits};
pub(crate) use revert::Revert;
pub(crate) use service::{CheckStatus, InstanceName, Service, ServiceInstance};
pub(crate) use time::time;
pub(crate) use users::{Auth, Role, Span as RoleSpan, User};
pub(crate) use value::{int64_in, uint64_in};

/// The parsed command line.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "conclavectl",
    about = "Command-line client for Conclave and other servers that implement the etcd v3 API"
)]
#[command(infer_subcommands = true)]
#[command(after_help = "\
Commands, flags, output and exit codes are etcdctl's; the environment is read from CONCLAVECTL_… and ETCDCTL_….

Examples:
  conclavectl put greeting hello
  conclavectl get greeting
  conclavectl lock scheduler -- ./scheduler    run a program on one machine at a time
  conclavectl status                           the whole cluster on one screen
  conclavectl --endpoints=m1:2379,m2:2379,m3:2379 endpoint status -w table
  conclavectl help member add")]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) globals: Globals,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Command {
    /// Read a key or a range of keys
    Get(Get),
    /// Write a key
    Put(Put),
    /// Delete a key or a range of keys
    Del(Del),
    /// Show keys as a tree
    Tree(Tree),
    /// Show the past values of a key, or the revisions that wrote under a prefix
    History(History),
    /// Show the changes between two revisions or times
    Diff(Diff),
    /// Undo a mistake: return a key or a prefix to an earlier state
    Revert(Box<Revert>),
    /// Change a value in an editor
    Edit(Edit),
    /// Run a conditional transaction
    #[command(alias = "t")]
    Txn(Txn),
    /// Follow the changes of a key or a range of keys
    Watch(Watch),
    /// Keep a directory equal to a prefix, and run a command after each change
    Follow(Follow),
    /// Mirror keys to another cluster, resuming after interruptions
    Mirror(Mirror),
    /// Mirror keys to another cluster, as etcdctl does
    MakeMirror(MakeMirror),
    /// Discard the history before a revision
    Compaction(Compaction),
    /// Manage leases, whose keys expire unless they are renewed
    #[command(subcommand)]
    Lease(Lease),
    /// Hold a lock, or run a program while it is held
    Lock(Lock),
    /// Show the holders and waiters of locks and elections
    Locks(Locks),
    /// Ask the holder of a lock to step down for one of its standbys
    Handover(Handover),
    /// Show the past holders of a lock or instances of a service, and why each one ended
    Timeline(Timeline),
    /// Campaign in an election, or follow its leader
    Elect(Elect),
    /// Register and find service instances
    #[command(subcommand)]
    Service(Service),
    #[command(flatten)]
    Recipe(recipes::Recipe),
    /// Limit the size of the store, or the keys, bytes and write rate under a prefix
    #[command(subcommand)]
    Quota(Quota),
    /// Browse the ZooKeeper tree, or import that of an ensemble
    #[command(subcommand)]
    Zookeeper(zookeeper::Zookeeper),
    /// Import Consul's data, or register the services of its files
    #[command(subcommand)]
    Consul(consul::Consul),
    /// Summarise the cluster: members, leader, lag, sizes, alarms and problems
    Status,
    /// Diagnose the cluster and suggest fixes
    Doctor(Doctor),
    /// Show live request rates, latencies, sizes and watchers
    Top(Top),
    /// Check the cluster's performance and memory use
    #[command(subcommand)]
    Check(Check),
    /// Generate load and measure latency
    Bench(Bench),
    /// Show the health, status or hash of members
    Endpoint(EndpointArgs),
    /// Manage the members of the cluster
    #[command(subcommand)]
    Member(Member),
    /// Stop, drain and replace members safely
    #[command(subcommand)]
    Cluster(Cluster),
    /// Transfer leadership to another member
    MoveLeader(MoveLeader),
    /// List or clear alarms
    #[command(subcommand)]
    Alarm(Alarm),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(Auth),
    /// Manage users, their passwords and their roles
    #[command(subcommand)]
    User(User),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(Role),
    /// Reclaim unused disk space
    Defrag(Defrag),
    /// Complete a rolling upgrade
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// Downgrade the version of an etcd cluster
    #[command(subcommand)]
    Downgrade(Downgrade),
    /// Save, inspect or restore a snapshot file
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Check, undo or clean up the conversion of an etcd member's data directory
    #[command(subcommand)]
    Conversion(Conversion),
    /// Import data from etcd
    #[command(subcommand)]
    Import(Import),
    /// Export data to etcd
    #[command(subcommand)]
    Export(Export),
    /// Start a new cluster from the last surviving member
    Recover(Recover),
    /// Manage backups in a directory or an object store
    #[command(subcommand)]
    Backup(Backup),
    /// Inspect the data directory of a stopped member
    #[command(subcommand)]
    Debug(Debug),
    /// Save endpoints and credentials under a name
    #[command(subcommand)]
    Context(Context),
    /// Print the version
    Version,
    /// Print completions for a shell: bash, zsh, fish or powershell
    #[command(after_help = "\
Examples:
  source <(conclavectl completion bash)
  conclavectl completion zsh > \"${fpath[1]}/_conclavectl\"
  conclavectl completion fish > ~/.config/fish/completions/conclavectl.fish")]
    Completion {
        #[arg(value_name = "SHELL")]
        args: Vec<String>,
    },
    /// Write a manual page for each command to DIR, or print the main page
    #[command(after_help = "\
Examples:
  conclavectl man ~/.local/share/man/man1 && man conclavectl-lock
  conclavectl man | man -l -")]
    Man {
        #[arg(value_name = "DIR")]
        args: Vec<String>,
    },
    /// Copy this program into a directory, as an init container does for its Pod
    CopySelf {
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Show the options that every command takes
    Options,
}
