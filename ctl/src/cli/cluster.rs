//! Arguments of the member, status and data file commands.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::value;

/// `endpoint …`
#[derive(Clone, Debug, Args)]
pub(crate) struct EndpointArgs {
    /// Use every member of the cluster instead of --endpoints
    #[arg(long, global = true)]
    pub(crate) cluster: bool,
    #[command(subcommand)]
    pub(crate) command: EndpointCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum EndpointCommand {
    /// Check that each endpoint can commit and has no alarm
    Health,
    /// Show the status of each endpoint
    Status,
    /// Show the hash of each endpoint's keys; consistent members have equal hashes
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
    /// Add a member; start it afterwards
    #[command(after_help = "\
Examples:
  conclavectl member add m4 --peer-urls=http://10.0.0.4:2380 --learner
  conclavectl member promote 2f8a1c9e…         when it has caught up
  conclavectl member add r1 --peer-urls=http://10.0.0.5:2380 --read-replica")]
    Add {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Peer URLs of the new member, separated by commas
        #[arg(long, default_value = "")]
        peer_urls: String,
        /// Add it as a learner, which does not vote until it is promoted
        #[arg(long)]
        learner: bool,
        /// Add it as a read replica, which serves clients but never votes
        #[arg(long, conflicts_with = "learner")]
        read_replica: bool,
    },
    /// Remove a member
    Remove {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Change the peer URLs of a member
    Update {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
        /// The new URLs, separated by commas
        #[arg(long, default_value = "")]
        peer_urls: String,
    },
    /// Show all members
    List {
        /// l for a linearizable read; s for a serializable read, which may be stale
        #[arg(long, default_value = "l")]
        consistency: String,
    },
    /// Promote a learner to a voter
    Promote {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
}

/// `cluster …`: operations that etcd's API lacks. Separate from `member`, so that etcdctl's abbreviations still work there.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Cluster {
    /// Show the replication progress of each member
    Progress,
    /// Check that a member can be removed safely; exits with 1 if not
    #[command(
        after_help = "Example:\n  conclavectl cluster can-remove 2f8a1c9e4b7d6a53 && conclavectl member remove 2f8a1c9e4b7d6a53"
    )]
    CanRemove {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Check that a member can be restarted safely; exits with 1 if not
    #[command(
        after_help = "Example:\n  conclavectl cluster can-stop 2f8a1c9e4b7d6a53 && conclavectl --endpoints=m2:2379 cluster drain"
    )]
    CanStop {
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Replace a voter with a learner in one step, or in place after it has lost its data
    #[command(after_help = "\
Example, for a failed or a running member (the number of voters never changes):
  conclavectl member add m4 --peer-urls=http://10.0.0.4:2380 --learner    and start it
  conclavectl cluster progress                                            until it is ready
  conclavectl cluster replace 8e9e05c52164694d 2f8a1c9e4b7d6a53           the old id, then the new one

Example, for a stopped member that will join again from the same address with an empty directory:
  conclavectl cluster replace m2")]
    Replace {
        #[arg(value_name = "OLD_ID NEW_ID | NAME")]
        args: Vec<String>,
    },
    /// Show the certificates that each endpoint presents and trusts, and their expiry
    #[command(after_help = "\
Example, to confirm that a new certificate is in use:
  openssl x509 -in server.pem -noout -fingerprint -sha256
  conclavectl --endpoints=m1:2379,m2:2379,m3:2379 cluster certificates")]
    Certificates,
    /// Prepare the member at --endpoints to stop: transfer leadership and ask clients to move
    #[command(after_help = "Example:\n  conclavectl --endpoints=http://10.0.0.2:2379 cluster drain")]
    Drain {
        /// End the drain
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
    /// Use every member of the cluster instead of --endpoints
    #[arg(long)]
    pub(crate) cluster: bool,
}

/// `upgrade …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Upgrade {
    /// Enable the new version's features. Members can then no longer return to the previous version
    Finalize {
        /// Finalize even if a learner or read replica is outdated. It cannot run until it is upgraded
        #[arg(long)]
        voters_only: bool,
    },
}

/// `downgrade …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Downgrade {
    /// Check that the cluster can be downgraded to a version
    Validate {
        #[arg(value_name = "VERSION")]
        args: Vec<String>,
    },
    /// Start a downgrade
    Enable {
        #[arg(value_name = "VERSION")]
        args: Vec<String>,
    },
    /// Cancel a downgrade
    Cancel,
}

/// `snapshot …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Save a snapshot of one member to a file
    #[command(after_help = "\
Examples:
  conclavectl snapshot save /backup/monday --endpoints=m1:2379
  conclavectl snapshot verify /backup/monday

The file has etcd's format, so both `snapshot restore` and etcdutl can restore it. It has every write that was
acknowledged before the command started, unless you pass --consistency=s.")]
    Save {
        /// Use Conclave's format, which is faster and includes the idempotency records
        #[arg(long)]
        archive: bool,
        /// l (linearizable) includes every acknowledged write; s (serializable) takes the member's state and needs no quorum
        #[arg(long, default_value = "l")]
        consistency: String,
        #[arg(value_name = "FILE")]
        args: Vec<PathBuf>,
    },
    /// Verify a snapshot file and summarise it
    Status {
        #[arg(value_name = "FILE")]
        args: Vec<PathBuf>,
    },
    /// Verify a snapshot file; exits with 0 if it is intact
    Verify {
        #[arg(value_name = "FILE")]
        args: Vec<PathBuf>,
    },
    /// Create the data directory of a new cluster's member from a snapshot
    Restore(Restore),
}

/// `snapshot restore`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl snapshot restore /backup/monday --data-dir=/var/lib/conclave
  conclavectl snapshot restore /backup/monday --data-dir=/var/lib/conclave --name=m1 \\
    --initial-cluster=m1=http://a:2380,m2=http://b:2380,m3=http://c:2380 \\
    --initial-advertise-peer-urls=http://a:2380 --initial-cluster-token=after-the-fire

The new cluster's IDs derive from FILE, --initial-cluster, --initial-cluster-token and --bump-revision, so these must be
the same on every machine. Use a new token to restore the same file again. Then start each member with its usual flags.

The new cluster takes its first revision from the clock, so fencing tokens rise however often you restore. Data of a
cluster that was not finalized at feature level 6 rises by 1000000000 instead, with a warning. The history is compacted, so
watchers of the old cluster get a compaction error and list again. With --bump-revision=0, clients that were ahead of the
snapshot miss changes silently: use it only for a copy that they cannot reach.

Nothing is written until all of FILE is verified. If the command is interrupted, run it again.")]
pub(crate) struct Restore {
    #[arg(value_name = "FILE")]
    pub(crate) args: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) member: NewMember,
    /// Accept a file without a final digest; only Conclave's format has internal checksums
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct NewMember {
    /// Data directory to create; must be empty or absent [default: NAME.etcd]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Name of this member in --initial-cluster
    #[arg(long, default_value = "default")]
    pub(crate) name: String,
    /// All members of the new cluster: name=URL,name=URL [default: this one alone]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) initial_cluster: String,
    /// The peer URLs of this member
    #[arg(long, value_name = "URLS", default_value = "http://localhost:2380")]
    pub(crate) initial_advertise_peer_urls: String,
    /// Token from which the cluster and member IDs are derived
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    pub(crate) initial_cluster_token: String,
    /// Exact amount to add to the revision; 0 keeps revisions and history [default: rise past all earlier restores]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) bump_revision: Option<u64>,
    /// Accepted for compatibility with etcdutl; --bump-revision implies it
    #[arg(long)]
    pub(crate) mark_compacted: bool,
}

/// `recover`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl recover --new-cluster --data-dir=/var/lib/conclave
  conclavectl recover --new-cluster --data-dir=/var/lib/conclave --yes-the-others-are-gone

Use this when a majority is lost permanently. The stopped member in DIR becomes the only member of a new cluster. It keeps
all its data, including log entries that may not have been committed. Writes that only the lost members had are lost.
Members of the old cluster are rejected by their cluster ID.

The other members are contacted first. If enough respond to form a majority, start this member instead. Otherwise confirm
with --yes-the-others-are-gone; if they do return, there will be two clusters.

The revision rises and the history is compacted, as in `snapshot restore`. The old log stays in DIR as `log.aside-…`.
Copy DIR first if there is space. If the command is interrupted, run it again.

In scripts, set CONCLAVECTL_LOST_CLUSTER_ID to the old cluster's ID in hexadecimal. The command then does nothing if DIR
was already recovered from that cluster.")]
pub(crate) struct Recover {
    /// Confirm that a new cluster is created (required)
    #[arg(long)]
    pub(crate) new_cluster: bool,
    /// The data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Exact amount to add to the revision; 0 keeps revisions and history [default: rise past all earlier restores]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) bump_revision: Option<u64>,
    /// Confirm that the unreachable members will never return
    #[arg(long)]
    pub(crate) yes_the_others_are_gone: bool,
}

/// `debug …`: a stopped member's data directory. Only `skip-entry` changes it.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Debug {
    /// Show the identity of the member
    Identity {
        /// The member's data directory
        data_dir: PathBuf,
    },
    /// Show the term, vote, commit index and extent of the Raft log
    HardState {
        /// The member's data directory
        data_dir: PathBuf,
    },
    /// Print the entries of the Raft log, one per line
    Log {
        /// The member's data directory
        data_dir: PathBuf,
        /// Index of the first entry
        #[arg(long, default_value = "0")]
        from: u64,
        /// Stop before this index; 0 for the end
        #[arg(long, default_value = "0")]
        to: u64,
    },
    /// Print the records of the store, one per line
    Store {
        /// The member's data directory
        data_dir: PathBuf,
        /// Only this family (cur, log, idx, gone, count, leases, lease_keys, requests, auth, members, meta, val, superseded, zk)
        #[arg(long, default_value = "")]
        family: String,
        /// Maximum number of records per family; 0 for no limit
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
