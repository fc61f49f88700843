//! `kubectl conclave`: inspects and manages clusters on Kubernetes.
//!
//! ```text
//! target → the selected cluster      forward → port forwarding to its members
//! status → a one-screen summary      report → a diagnostic archive
//! operation → one-off operations      change → changes to the spec      connect → client access
//! backup → backups      restore → the dialogue of a restore
//! ```
//!
//! The plugin changes a cluster only by writing resources. The operator makes every decision that could lose data.

#![forbid(unsafe_code)]

mod backup;
mod change;
mod child;
mod connect;
mod forward;
mod operation;
mod report;
mod restore;
mod status;
mod target;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, process::ExitCode};

use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use conclave_operator::resource::{Compact, MoveLeader, RecoverQuorum, Replace, Restart, RotateAuthority, Task};
use target::{ContextArgs, TargetCluster};

/// The result of a command. `main` prints the error.
type Done<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Inspects and manages Conclave clusters on Kubernetes.
#[derive(Parser)]
#[command(name = "kubectl-conclave", bin_name = "kubectl conclave", version, arg_required_else_help = true)]
struct Cli {
    #[command(flatten)]
    context: ContextArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Show a cluster's members, conditions, running operations and problems
    #[command(after_help = "Example:\n  kubectl conclave status orders --namespace shop")]
    Status(Cluster),
    /// List the members
    #[command(after_help = "Example:\n  kubectl conclave members orders")]
    Members(Cluster),
    /// Transfer leadership to a member
    #[command(after_help = "Example:\n  kubectl conclave move-leader orders orders-2")]
    MoveLeader(Member),
    /// Restart one member, or all of them in turn with the leader last
    #[command(after_help = "Examples:\n  kubectl conclave restart orders orders-2\n  kubectl conclave restart orders")]
    Restart {
        #[command(flatten)]
        cluster: Cluster,
        /// Pod name of the member [default: all members]
        member: Option<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Replace a member with a new one on a new disk
    #[command(after_help = "Example:\n  kubectl conclave replace orders orders-2")]
    Replace(Member),
    /// Discard old revisions; current values are kept
    #[command(after_help = "Example:\n  kubectl conclave compact orders --revision 120000")]
    Compact {
        #[command(flatten)]
        cluster: Cluster,
        /// Oldest revision to keep [default: the current revision]
        #[arg(long)]
        revision: Option<i64>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Replace the CA and reissue all certificates
    #[command(after_help = "Example:\n  kubectl conclave rotate-authority orders --client-seconds 3600")]
    RotateAuthority {
        #[command(flatten)]
        cluster: Cluster,
        /// Seconds for which client certificates from the old CA remain valid
        #[arg(long, default_value_t = 3_600)]
        client_seconds: i32,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Take a backup
    #[command(after_help = "Examples:\n  kubectl conclave backup orders\n  \
                            kubectl conclave backup orders --url s3://bucket/prod --credentials bucket")]
    Backup {
        #[command(flatten)]
        cluster: Cluster,
        #[command(flatten)]
        to: backup::LocationArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Replace the cluster's data with a backup; the backup is checked and shown before anything stops
    #[command(after_help = "Examples:\n  kubectl conclave restore orders --to-time=2026-12-24T17:29:59Z\n  \
                            kubectl conclave restore orders --backup=NAME --yes")]
    Restore {
        #[command(flatten)]
        cluster: Cluster,
        #[command(flatten)]
        args: Box<restore::RestoreArgs>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Stop all Pods and keep the disks
    #[command(after_help = "Example:\n  kubectl conclave hibernate orders")]
    Hibernate(ChangeArgs),
    /// Start the Pods of a hibernated cluster
    #[command(after_help = "Example:\n  kubectl conclave wake orders")]
    Wake(ChangeArgs),
    /// Stop the operator from changing the cluster
    #[command(after_help = "Example:\n  kubectl conclave pause orders")]
    Pause(ChangeArgs),
    /// Let the operator manage the cluster again
    #[command(after_help = "Example:\n  kubectl conclave resume orders")]
    Resume(ChangeArgs),
    /// Rebuild the cluster from one member after a majority was lost permanently
    #[command(after_help = "Example:\n  kubectl conclave recover-quorum orders orders-2")]
    RecoverQuorum {
        #[command(flatten)]
        survivor: Member,
        /// Do not ask before discarding writes that reached only the lost members
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Write a diagnostic archive that contains no secrets
    #[command(after_help = "Example:\n  kubectl conclave report orders --output orders.tar.gz")]
    Report {
        #[command(flatten)]
        cluster: Cluster,
        /// File to create [default: NAME-report.tar.gz]
        #[arg(long, short)]
        output: Option<PathBuf>,
    },
    /// Forward a local port to a ready member while a command runs, or until Ctrl-C
    #[command(after_help = "Examples:\n  kubectl conclave connect orders -- etcdctl get --prefix greet\n  \
                            kubectl conclave connect orders --user billing -- etcdctl get /billing/rate\n  \
                            kubectl conclave connect orders --port 2379")]
    Connect {
        #[command(flatten)]
        cluster: Cluster,
        /// Local port [default: any free port]
        #[arg(long, default_value_t = 0, hide_default_value = true)]
        port: u16,
        /// Connect as this ConclaveUser [default: the shared client certificate]
        #[arg(long)]
        user: Option<String>,
        /// Command to run, with the address in ETCDCTL_ENDPOINTS
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Start the command of `connect`
    #[command(hide = true)]
    ExecChild {
        parent: u32,
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Print a shell completion script
    #[command(after_help = "Example:\n  source <(kubectl conclave completion bash)")]
    Completion { shell: Shell },
}

#[derive(Args)]
struct Cluster {
    /// Name of a ConclaveCluster
    cluster: String,
}

#[derive(Args)]
struct Member {
    #[command(flatten)]
    cluster: Cluster,
    /// Pod name of the member
    member: String,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Args)]
struct ChangeArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Args)]
struct WaitArgs {
    /// Return without waiting for the result
    #[arg(long)]
    no_wait: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Cli { context, command } = Cli::parse();
    match run(&context, command).await {
        Ok(code) => code,
        Err(error) => {
            let message = match error.downcast_ref() {
                // The API server's message names the object and the missing permission.
                Some(kube::Error::Api(status)) => status.message.clone(),
                _ => error.to_string(),
            };
            eprintln!("kubectl conclave: {message}");
            ExitCode::FAILURE
        }
    }
}

async fn run(context: &ContextArgs, command: Command) -> Done<ExitCode> {
    let target = async |cluster: Cluster| TargetCluster::find(context, cluster.cluster).await;
    let run_task = async |cluster: Cluster, task: Task, wait: WaitArgs| {
        operation::execute(&target(cluster).await?, task, !wait.no_wait).await
    };
    let set_spec_field = async |args: ChangeArgs, field: &str, value: bool| {
        change::change(&target(args.cluster).await?, field, value, !args.wait.no_wait).await
    };

    match command {
        Command::Status(cluster) => print!("{}", status::screen(&target(cluster).await?.get().await?)),
        Command::Members(cluster) => print!("{}", status::members(&target(cluster).await?.get().await?)),
        Command::MoveLeader(Member { cluster, member, wait }) => {
            run_task(cluster, Task::MoveLeader(MoveLeader { to: member }), wait).await?;
        }
        Command::Restart { cluster, member, wait } => {
            run_task(cluster, Task::Restart(Restart { member }), wait).await?;
        }
        Command::Replace(Member { cluster, member, wait }) => {
            run_task(cluster, Task::Replace(Replace { member }), wait).await?;
        }
        Command::Compact { cluster, revision, wait } => {
            run_task(cluster, Task::Compact(Compact { revision }), wait).await?;
        }
        Command::RotateAuthority { cluster, client_seconds, wait } => {
            run_task(cluster, Task::RotateAuthority(RotateAuthority { client_seconds }), wait).await?;
        }
        Command::Backup { cluster, to, wait } => {
            backup::take(&target(cluster).await?, to, !wait.no_wait).await?;
        }
        Command::Restore { cluster, args, wait } => {
            args.refuse_copy()?;
            restore::run(&target(cluster).await?, &args, context, !wait.no_wait).await?;
        }
        Command::RecoverQuorum { survivor: Member { cluster, member: survivor, wait }, accept_data_loss } => {
            if !accept_data_loss {
                operation::confirm_data_loss()?;
            }
            run_task(cluster, Task::RecoverQuorum(RecoverQuorum { survivor, accept_data_loss: true }), wait).await?;
        }
        Command::Hibernate(args) => set_spec_field(args, "hibernate", true).await?,
        Command::Wake(args) => set_spec_field(args, "hibernate", false).await?,
        Command::Pause(args) => set_spec_field(args, "paused", true).await?,
        Command::Resume(args) => set_spec_field(args, "paused", false).await?,
        Command::Report { cluster, output } => report::write(&target(cluster).await?, output).await?,
        Command::Connect { cluster, port, user, command } => {
            return connect::connect(&target(cluster).await?, port, user.as_deref(), command).await;
        }
        Command::ExecChild { parent, command } => child::exec(parent, &command)?,
        Command::Completion { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "kubectl-conclave", &mut std::io::stdout());
        }
    }
    Ok(ExitCode::SUCCESS)
}
