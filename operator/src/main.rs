//! The `conclave-operator` binary, which runs the operator or the sync, or prints the operator's next steps.

#![forbid(unsafe_code)]

use std::{
    io::IsTerminal,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use clap::{Args, Parser, Subcommand};
use conclave_operator::{
    api_client,
    control::{self, Lease, Observation},
    members::UnreachableSince,
    metrics::{self, Metrics},
    observe::eligible_nodes,
    plan::{Plan, plan},
    resource::{ConclaveCluster, definitions},
    sync,
};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};
use tracing_subscriber::EnvFilter;

/// Bounds the wait for a silent API server. It exceeds the 290 s for which a watch may be idle.
const API_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs Conclave clusters on Kubernetes.
#[derive(Parser)]
#[command(name = "conclave-operator", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Manage clusters until SIGTERM
    Run(Run),
    /// Sync annotated Services with Conclave's catalog until SIGTERM
    Sync(Box<sync::Flags>),
    /// Show the next step for each cluster without taking it
    Plan(Show),
    /// Print the CRDs, for `kubectl apply --server-side -f -`
    Crd,
    /// Print the version
    Version,
}

#[derive(Args)]
struct Run {
    /// Manage only this namespace [default: all namespaces]
    #[arg(long, env = "CONCLAVE_NAMESPACE")]
    namespace: Option<String>,
    /// Deliver CA bundles and users' Secrets to applications' namespaces, which needs more permissions
    #[arg(long, env = "CONCLAVE_DELIVERY")]
    delivery: bool,
    /// Identity of this process in leader election
    #[arg(long, env = "POD_NAME", default_value_t = default_name())]
    name: String,
    /// Address for /metrics, /livez and /readyz
    #[arg(long, env = "CONCLAVE_LISTEN", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// Write logs as JSON, one object a line
    #[arg(long, env = "CONCLAVE_LOG_JSON")]
    log_json: bool,
}

#[derive(Args)]
struct Show {
    /// Name of a ConclaveCluster [default: all]
    cluster: Option<String>,
    /// Namespace of the cluster [default: the context's namespace]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Has no effect: this command never changes anything
    #[arg(long)]
    dry_run: bool,
}

fn default_name() -> String {
    format!("process-{}", std::process::id())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Run(args) => run(args).await,
        Command::Sync(flags) => run_sync(&flags).await,
        Command::Plan(args) => print_plans(args).await,
        Command::Crd => print_crds(),
        Command::Version => {
            println!("conclave-operator {}", env!("CARGO_PKG_VERSION"));
            Ok(())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("conclave-operator: {error}");
            ExitCode::FAILURE
        }
    }
}

type Done = Result<(), Box<dyn std::error::Error>>;

fn start_logging(as_json: bool) {
    let filter = EnvFilter::try_from_env("CONCLAVE_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    let log = log.with_ansi(std::io::stderr().is_terminal());
    if as_json { log.json().init() } else { log.init() }
}

/// Completes on SIGTERM or SIGINT, after it has logged `message`.
fn stop_signal(message: &'static str) -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! { _ = terminate.recv() => (), _ = interrupt.recv() => () }
        tracing::info!("{message}");
    })
}

async fn run_sync(flags: &sync::Flags) -> Done {
    start_logging(flags.log_json);
    let stop = stop_signal("shutting down")?;

    let metrics = Arc::<sync::Metrics>::default();
    let served = Arc::clone(&metrics);
    let probed = Arc::clone(&metrics);
    tokio::spawn(metrics::serve(listen(flags.listen).await?, move || served.text(), move || probed.is_ready()));

    Ok(Box::pin(sync::run(flags, connect()?, metrics, stop)).await?)
}

async fn run(args: Run) -> Done {
    start_logging(args.log_json);

    let metrics = Arc::<Metrics>::default();
    let served = Arc::clone(&metrics);
    tokio::spawn(metrics::serve(listen(args.listen).await?, move || served.text(), || true));

    let client = connect()?;
    // Operators compete only with those that manage the same clusters.
    let lease_name = args
        .namespace
        .as_ref()
        .map_or_else(|| "conclave-operator".to_owned(), |name| format!("conclave-operator-{name}"));
    let mut lease = Lease::new(&client, client.default_namespace(), &lease_name, &args.name);

    let mut stop = Box::pin(stop_signal("shutting down after the current reconciliations")?);

    // Reconcile only while holding the lease.
    tokio::select! {
        () = lease.acquire() => (),
        () = &mut stop => return Ok(()),
    }
    metrics.became_leader();
    let namespace = args.namespace.as_deref();
    tokio::select! {
        result = control::run(client.clone(), namespace, args.delivery, &args.name, metrics, stop) => result?,
        lost = lease.keep() => return Err(lost.into()),
    }
    lease.release().await;
    Ok(())
}

fn connect() -> Result<Client, api_client::Error> {
    api_client::connect(api_client::Options { read_timeout: Some(API_READ_TIMEOUT), ..Default::default() })
}

/// `[::]` falls back to IPv4 on a kernel without IPv6.
async fn listen(address: SocketAddr) -> Result<TcpListener, String> {
    let bound = match TcpListener::bind(address).await {
        Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    };
    bound.map_err(|error| format!("cannot listen on {address}: {error}"))
}

async fn print_plans(args: Show) -> Done {
    let client = connect()?;
    let namespace = args.namespace.unwrap_or_else(|| client.default_namespace().to_owned());
    let names = match args.cluster {
        Some(name) => vec![name],
        None => {
            let clusters: Api<ConclaveCluster> = Api::namespaced(client.clone(), &namespace);
            clusters.list_metadata(&ListParams::default()).await?.iter().map(ResourceExt::name_any).collect()
        }
    };
    let nodes = match Api::<Node>::all(client.clone()).list(&ListParams::default()).await {
        Ok(nodes) => nodes.items,
        Err(error) => {
            eprintln!("planning without the list of nodes: {error}");
            Vec::new()
        }
    };

    for name in names {
        let objects = control::read(&client, &namespace, &name).await?;
        let objects = objects.ok_or_else(|| format!("there is no ConclaveCluster {name} in {namespace}"))?;
        let urls = objects.urls();
        let has_pods = !urls.is_empty();
        let mut observation = Observation::query(urls, objects, &mut UnreachableSince::default()).await?;
        observation.observed.nodes = eligible_nodes(&observation.objects.cluster, &nodes);
        if has_pods && observation.responses.clusters.is_empty() {
            eprintln!("no Pod of {name} responds; this is expected outside the Kubernetes network");
        }
        match plan(&observation.observed) {
            Plan::Act(act) => println!("{name}: {:?}\n  because {}", act.step, act.reason),
            Plan::Wait(description) => println!("{name}: waiting for {description}"),
            Plan::Blocked(blocked) => {
                println!("{name}: {:?}: {}\n  {}", blocked.reason, blocked.message, blocked.remedy)
            }
            Plan::Settled => println!("{name}: nothing to do"),
        }
    }
    Ok(())
}

fn print_crds() -> Done {
    for definition in definitions() {
        print!("---\n{}", serde_saphyr::to_string(&definition)?);
    }
    Ok(())
}
