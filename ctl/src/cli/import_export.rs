//! `import` and `export`

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Import {
    /// Create a data directory from an etcd snapshot, with its keys, history, leases, users and roles
    #[command(after_help = "\
Examples:
  conclavectl import etcd-snapshot last.db --data-dir=/var/lib/conclave --name=m1
  conclavectl import etcd-snapshot /var/lib/etcd/member/snap/db --skip-hash-check --data-dir=/var/lib/conclave

Run it on every machine with the same FILE, then start conclave with etcd's flags and the new --data-dir. Clients keep their
revisions, so etcd must have had no writes since FILE was taken. For an older file use `snapshot restore`, which makes
clients list again. Nothing is written until all of FILE is verified.")]
    EtcdSnapshot {
        file: PathBuf,
        /// Data directory to create; must be empty or absent
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Name of this member, if there are several
        #[arg(long)]
        name: Option<String>,
        /// All members: name=URL,name=URL [default: the voters that FILE names]
        #[arg(long)]
        initial_cluster: Option<String>,
        /// Token from which the cluster and member IDs are derived
        #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
        initial_cluster_token: String,
        /// Accept a file without a final digest, such as the database of a cleanly stopped etcd
        #[arg(long)]
        skip_hash_check: bool,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Export {
    /// Write a stopped member's data as an etcd snapshot, for `etcdutl snapshot restore`
    #[command(after_help = "\
Example, from a backup:
  conclavectl backup restore --from=s3://bucket/prod --bump-revision=0 --data-dir=restored
  conclavectl export etcd-snapshot for-etcd.db --data-dir=restored

For a running member, `snapshot save` writes the same file.")]
    EtcdSnapshot {
        file: PathBuf,
        /// The member's data directory, which is not modified
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
}
