//! `import` and `export`

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Import {
    /// Make a member's data folder of etcd's file: the same keys, revisions, history, leases, users and roles
    #[command(after_help = "\
Examples:
  conclavectl import etcd-snapshot last.db --data-dir=/var/lib/conclave --name=m1
  conclavectl import etcd-snapshot /var/lib/etcd/member/snap/db --skip-hash-check --data-dir=/var/lib/conclave

Run it on every machine with the same FILE, then start conclave with etcd's flags and the new --data-dir. Clients go on from the
revisions that they know, so nothing may have been written since FILE was taken; for an older one use `snapshot restore`, which
makes them list again. Nothing is written before all of FILE was found sound.")]
    EtcdSnapshot {
        file: PathBuf,
        /// The folder to make; it must be empty, or not be there
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Which of the members this one is, if there are several
        #[arg(long)]
        name: Option<String>,
        /// All members: name=URL,name=URL [default: the voters that FILE names]
        #[arg(long)]
        initial_cluster: Option<String>,
        /// Goes into the ids of cluster and members
        #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
        initial_cluster_token: String,
        /// Take a file without a digest at its end: the database of an etcd that was stopped in order
        #[arg(long)]
        skip_hash_check: bool,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Export {
    /// Write the state of a stopped or restored member as etcd's file, for `etcdutl snapshot restore`
    #[command(after_help = "\
Example, from a backup:
  conclavectl backup restore --from=s3://bucket/prod --bump-revision=0 --data-dir=restored
  conclavectl export etcd-snapshot for-etcd.db --data-dir=restored

Of a member that runs, `snapshot save` gives the same file.")]
    EtcdSnapshot {
        file: PathBuf,
        /// The member's folder; it is left as it is
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
}
