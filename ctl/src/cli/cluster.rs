//! Members, their state and their files.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::value;

/// `endpoint …`
#[derive(Clone, Debug, Args)]
pub(crate) struct EndpointArgs {
    /// Ask every member of the cluster, not only those of --endpoints
    #[arg(long, global = true)]
    pub(crate) cluster: bool,
    #[command(subcommand)]
    pub(crate) command: EndpointCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum EndpointCommand {
    /// Whether each endpoint can commit and has no alarm
    Health,
    /// Where each endpoint stands
    Status,
    /// Hash of the key space on each endpoint; equal where members agree
    #[command(name = "hashkv")]
    HashKv {
        /// Up to this revision; 0 for the newest
        #[arg(long, default_value = "0", value_parser = value::int64)]
        rev: i64,
    },
}

/// `member …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Member {
    /// Register a member, which is then started
    #[command(after_help = "\
Examples:
  conclavectl member add m4 --peer-urls=http://10.0.0.4:2380 --learner
  conclavectl member promote 2f8a1c9e…         when it has caught up")]
    Add {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Where the other members reach it, separated by commas
        #[arg(long, default_value = "")]
        peer_urls: String,
        /// It gets the log, and does not vote until it is promoted
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member
    Remove {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Change where the other members reach a member
    Update {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
        /// The new URLs, separated by commas
        #[arg(long, default_value = "")]
        peer_urls: String,
    },
    /// Show all members
    List {
        /// l asks a majority first, s answers from the one member at once
        #[arg(long, default_value = "l")]
        consistency: String,
    },
    /// Make a voter of a learner
    Promote {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
}

/// `cluster …`: what etcd's API has no call for. Not under `member`, whose subcommands may be shortened as etcdctl's.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Cluster {
    /// How far each member is, as the leader sees it
    Progress,
    /// Would the cluster go on if this member were removed now? Ends with 1 if not; nothing is changed
    #[command(
        after_help = "Example:\n  conclavectl cluster can-remove 2f8a1c9e4b7d6a53 && conclavectl member remove 2f8a1c9e4b7d6a53"
    )]
    CanRemove {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Would the cluster go on if this member were stopped and started again? Ends with 1 if not; nothing is changed
    #[command(
        after_help = "Example:\n  conclavectl cluster can-stop 2f8a1c9e4b7d6a53 && conclavectl --endpoints=m2:2379 cluster drain"
    )]
    CanStop {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Let a learner take the place of a voter, in one step
    #[command(after_help = "\
At no time is the number of voters even or a quorum smaller, so this is how a member is replaced, dead or alive:
  conclavectl member add m4 --peer-urls=http://10.0.0.4:2380 --learner    and start it
  conclavectl cluster progress                                            until it is ready
  conclavectl cluster replace 8e9e05c52164694d 2f8a1c9e4b7d6a53           the old id, then the new one")]
    Replace {
        #[arg(value_name = "OLD_ID NEW_ID")]
        args: Vec<String>,
    },
    /// Which certificates each endpoint shows and trusts, and until when they are valid
    #[command(after_help = "\
After an exchange of files, to see that it counts:
  openssl x509 -in server.pem -noout -fingerprint -sha256
  conclavectl --endpoints=m1:2379,m2:2379,m3:2379 cluster certificates")]
    Certificates,
    /// Make the member at the one endpoint ready to be stopped: clients go elsewhere, another member leads
    #[command(after_help = "Example:\n  conclavectl --endpoints=http://10.0.0.2:2379 cluster drain")]
    Drain {
        /// Serve clients again
        #[arg(long)]
        undo: bool,
    },
}

/// `move-leader`
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  conclavectl move-leader 2f8a1c9e4b7d6a53 --endpoints=m1:2379,m2:2379,m3:2379")]
pub(crate) struct MoveLeader {
    #[arg(value_name = "MEMBER_ID")]
    pub(crate) args: Vec<String>,
}

/// `alarm …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Alarm {
    /// Clear all alarms
    Disarm {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Show all alarms
    List {
        #[arg(hide = true)]
        args: Vec<String>,
    },
}

/// `defrag`
#[derive(Clone, Debug, Args)]
pub(crate) struct Defrag {
    /// Ask every member of the cluster, not only those of --endpoints
    #[arg(long)]
    pub(crate) cluster: bool,
}

/// `downgrade …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Downgrade {
    /// Whether the cluster could go to an older version
    Validate {
        #[arg(value_name = "VERSION")]
        args: Vec<String>,
    },
    /// Begin going to an older version
    Enable {
        #[arg(value_name = "VERSION")]
        args: Vec<String>,
    },
    /// Stop going there
    Cancel,
}

/// `snapshot …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Store the whole state of one member in a file
    #[command(after_help = "\
Examples:
  conclavectl snapshot save /backup/monday --endpoints=m1:2379
  conclavectl snapshot verify /backup/monday

The file is etcd's: `snapshot restore` takes it, and so does etcdutl.")]
    Save {
        /// Conclave's own format: quicker to save and to restore, and with the answers that are remembered for retries
        #[arg(long)]
        archive: bool,
        #[arg(value_name = "FILE")]
        args: Vec<PathBuf>,
    },
    /// Show what a file holds, after checking all of it
    Status {
        #[arg(value_name = "FILE")]
        args: Vec<PathBuf>,
    },
    /// Check every byte of a file; exit code 0 if all of it is sound
    Verify {
        #[arg(value_name = "FILE")]
        args: Vec<PathBuf>,
    },
    /// Make the data folder of a member of a new cluster from a file
    Restore(Restore),
}

/// `snapshot restore`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The new cluster has ids of its own: they come from --initial-cluster, --initial-cluster-token, the bytes of FILE and
--bump-revision. So run it on every machine with the same file and the same of these flags, and with another
--initial-cluster-token than before if the same file is restored once more. Then start every member, with the flags it had.

Revisions go up by --bump-revision, and what was before is compacted: whoever watched the old cluster, and may have seen
revisions that the backup does not have, is told so (\"required revision has been compacted\") and lists again. With
--bump-revision=0 revisions and history stay, and clients that were ahead of the backup go on silently: only for a copy that
none of them reaches.

Nothing is written before all of FILE was read and found sound. Interrupted, it is done again by the same command.

Examples:
  conclavectl snapshot restore /backup/monday --data-dir=/var/lib/conclave
  conclavectl snapshot restore /backup/monday --data-dir=/var/lib/conclave --name=m1 \\
    --initial-cluster=m1=http://a:2380,m2=http://b:2380,m3=http://c:2380 \\
    --initial-advertise-peer-urls=http://a:2380 --initial-cluster-token=after-the-fire")]
pub(crate) struct Restore {
    #[arg(value_name = "FILE")]
    pub(crate) args: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) member: NewMember,
    /// Take a file without a digest at its end; an archive has checksums within, etcd's file has none
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct NewMember {
    /// The folder to make; it must be empty, or not be there [default: NAME.etcd]
    #[arg(long, value_name = "DIR", default_value = "", hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
    /// Which of the members of --initial-cluster this one is
    #[arg(long, default_value = "default")]
    pub(crate) name: String,
    /// All members of the new cluster: name=URL,name=URL [default: this one alone]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) initial_cluster: String,
    /// The peer URLs of this member
    #[arg(long, value_name = "URLS", default_value = "http://localhost:2380")]
    pub(crate) initial_advertise_peer_urls: String,
    /// Goes into the ids of cluster and members
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    pub(crate) initial_cluster_token: String,
    /// How much later revisions become; 0 keeps revisions and history
    #[arg(long, value_name = "NUMBER", default_value = "1000000000")]
    pub(crate) bump_revision: u64,
    /// What --bump-revision implies; named for scripts around etcdutl
    #[arg(long)]
    pub(crate) mark_compacted: bool,
}

/// `recover`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
For when a majority is lost for good: the member in DIR, which must not run, becomes the only member of a new cluster with all
that it has, including the end of its log that may not have been committed. What only the lost members had is lost. Members
of the old cluster that come back are refused by their cluster id.

The members that DIR knows are asked first. While enough of them answer to make a majority with this one, there is nothing to
recover: start it. Otherwise --yes-the-others-are-gone says that they will not come back: if they do, there are two clusters.

Revisions go up by --bump-revision, and history is compacted, as with `snapshot restore`. The old log stays in DIR as
`log.aside-…`. Interrupted, it is done again by the same command. Copy DIR first if there is room.

Examples:
  conclavectl recover --new-cluster --data-dir=/var/lib/conclave
  conclavectl recover --new-cluster --data-dir=/var/lib/conclave --yes-the-others-are-gone")]
pub(crate) struct Recover {
    /// Leave the old cluster behind; there is no other way to recover offline
    #[arg(long)]
    pub(crate) new_cluster: bool,
    /// The data folder of a stopped member
    #[arg(long, value_name = "DIR", default_value = "", hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
    /// How much later revisions become; 0 keeps revisions and history
    #[arg(long, value_name = "NUMBER", default_value = "1000000000")]
    pub(crate) bump_revision: u64,
    /// The members that do not answer never come back
    #[arg(long)]
    pub(crate) yes_the_others_are_gone: bool,
}

/// `debug …`: a stopped member's data folder, read only.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Debug {
    /// Who the member is
    Identity {
        /// The member's data folder
        data_dir: PathBuf,
    },
    /// Term, vote and commit index, and what the raft log holds
    HardState {
        /// The member's data folder
        data_dir: PathBuf,
    },
    /// The entries of the raft log, decoded, one line each
    Log {
        /// The member's data folder
        data_dir: PathBuf,
        /// First entry
        #[arg(long, default_value = "0")]
        from: u64,
        /// Stop in front of this entry; 0 for the end
        #[arg(long, default_value = "0")]
        to: u64,
    },
    /// The records of the state, one line each
    Store {
        /// The member's data folder
        data_dir: PathBuf,
        /// Only this family (cur, log, idx, gone, count, leases, lease_keys, requests, auth, members, meta)
        #[arg(long, default_value = "")]
        family: String,
        /// At most so many records of a family; 0 for all
        #[arg(long, default_value = "0")]
        limit: u64,
        /// Show values too, not only their size
        #[arg(long)]
        values: bool,
    },
    /// Skip a log entry that crashes every member. Run it on all members before starting any of them
    SkipEntry {
        /// Data directory of the stopped member
        data_dir: PathBuf,
        /// Index of the entry, from the member's last log message
        #[arg(long)]
        index: u64,
        /// Term of the entry, from the same message
        #[arg(long)]
        term: u64,
    },
}
