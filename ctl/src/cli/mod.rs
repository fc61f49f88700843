//! The command line: which commands there are, what they take, and how a line that makes no sense is answered.
//!
//! It promises that a line which etcdctl 3.7.1 takes is taken with the same meaning, and that a line which etcdctl
//! refuses is refused with the same first line of text and the same exit code. clap reads the line; [`parse`] bends it
//! where Go's flag package differs (`--flag=false`, values that begin with a dash, the last of two counts).
//!
//! *Invariants*
//! - Every flag of etcdctl is known here, with its default, or its absence is listed in `docs/conclavectl.md`
//!   (`parse::tests::flags_of_etcdctl`).
//! - A setting in the environment counts only if no flag says otherwise, and both at once are refused
//!   (`parse::tests::environment`).
//!
//! *Life of a line*: [`read`] gives each global flag the environment's value as its default, lets clap parse, refuses
//! conflicts, and hands out a [`Cli`]; texts of clap's errors become those of etcdctl's.
//!
//! *Not here*: what the commands do (`commands`), values in answers (`print`).

mod value;

mod globals;

mod backup;
mod cluster;
mod concurrency;
mod context;
mod kv;
mod look;
mod measure;
mod mirror;
mod moving;
mod quota;
pub(crate) mod recipes;
mod service;
mod users;

mod parse;

use clap::{Parser, Subcommand};

pub(crate) use backup::{Backup, Keep, Moment, Schedule, Store, Taken};
pub(crate) use cluster::{
    Alarm, Cluster, Debug, Defrag, Downgrade, EndpointArgs, EndpointCommand, Member, MoveLeader, NewMember, Recover,
    Restore, Snapshot,
};
pub(crate) use concurrency::{Elect, Lock};
pub(crate) use context::Context;
pub(crate) use globals::{GLOBAL, Globals, SaidBy};
pub(crate) use kv::{Compaction, Del, Get, Lease, Put, Txn, TxnLine, TxnRequest, Watch, WatchLine};
pub(crate) use look::{Diff, Edit, History, Tree};
pub(crate) use measure::{Bench, Check, CheckRun, Doctor, Top};
pub(crate) use mirror::{Ends, MakeMirror, Mirror};
pub(crate) use moving::{Export, Import};
pub(crate) use parse::{Read, read, read_line, tree};
pub(crate) use quota::{Quota, QuotaLimits};
pub(crate) use service::{Service, ServiceInstance};
pub(crate) use users::{Auth, Role, Span as RoleSpan, User};
pub(crate) use value::{int64_in, uint64_in};

/// A whole line.
#[derive(Clone, Debug, Parser)]
#[command(name = "conclavectl", about = "Command line of Conclave, and of any server that speaks the etcd v3 API")]
#[command(infer_subcommands = true)]
#[command(after_help = "\
Commands, flags, output and exit codes are etcdctl's; the environment is read from CONCLAVECTL_… and ETCDCTL_….

Examples:
  conclavectl put greeting hello
  conclavectl get greeting
  conclavectl status                           the whole cluster on one screen
  conclavectl --endpoints=m1:2379,m2:2379,m3:2379 endpoint status -w table
  conclavectl help member add

`conclavectl options` shows what every command takes.")]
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
    /// Show what a key was, revision by revision
    History(History),
    /// Show what changed between two revisions
    Diff(Diff),
    /// Change a value in an editor
    Edit(Edit),
    /// Run several requests as one, on conditions
    #[command(alias = "t")]
    Txn(Txn),
    /// Follow the changes of a key or a range of keys
    Watch(Watch),
    /// Keep a copy of keys in another cluster, across any break
    Mirror(Mirror),
    /// Copy keys to another cluster, and each change of them, as etcdctl does
    MakeMirror(MakeMirror),
    /// Forget history
    Compaction(Compaction),
    /// Leases: keys that end when nobody renews them
    #[command(subcommand)]
    Lease(Lease),
    /// Hold a lock, or run a program while it is held
    Lock(Lock),
    /// Lead, or show who leads
    Elect(Elect),
    /// Services: who offers one, and where
    #[command(subcommand)]
    Service(Service),
    #[command(flatten)]
    Recipe(recipes::Recipe),
    /// What may lie below a prefix: keys, bytes, writes a second
    #[command(subcommand)]
    Quota(Quota),
    /// The cluster on one screen: members, leader, lag, sizes, alarms, what is wrong and what to do
    Status,
    /// What is wrong with the cluster, what follows from it, and what mends it
    Doctor(Doctor),
    /// What members do, live: requests, times, sizes, watchers
    Top(Top),
    /// Whether the cluster is fast enough, and what its keys take
    #[command(subcommand)]
    Check(Check),
    /// What the cluster does: load it, and see how long requests take
    Bench(Bench),
    /// Health, status and hash of members
    Endpoint(EndpointArgs),
    /// The members of the cluster
    #[command(subcommand)]
    Member(Member),
    /// What operators ask before and do when they stop or replace a member
    #[command(subcommand)]
    Cluster(Cluster),
    /// Have another member lead
    MoveLeader(MoveLeader),
    /// Alarms
    #[command(subcommand)]
    Alarm(Alarm),
    /// Whether users are asked who they are
    #[command(subcommand)]
    Auth(Auth),
    /// Users, their passwords and roles
    #[command(subcommand)]
    User(User),
    /// Roles, and what they permit
    #[command(subcommand)]
    Role(Role),
    /// Have members give unused space back
    Defrag(Defrag),
    /// Go to an older version of the cluster
    #[command(subcommand)]
    Downgrade(Downgrade),
    /// One backup as a file
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Move in from etcd
    #[command(subcommand)]
    Import(Import),
    /// Move out to etcd
    #[command(subcommand)]
    Export(Export),
    /// Make the last member of a lost cluster the first of a new one
    Recover(Recover),
    /// Backups in a folder or a cloud: on demand, on a schedule, with retention
    #[command(subcommand)]
    Backup(Backup),
    /// Look into a stopped member's data folder
    #[command(subcommand)]
    Debug(Debug),
    /// Names for clusters, with how to reach them and as whom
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
    /// Write manual pages, one for each command; without a folder, print the first
    #[command(after_help = "\
Examples:
  conclavectl man ~/.local/share/man/man1 && man conclavectl-lock
  conclavectl man | man -l -")]
    Man {
        #[arg(value_name = "FOLDER")]
        args: Vec<String>,
    },
    /// Show the options that every command takes
    Options,
}
