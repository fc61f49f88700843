//! Implements the commands, one per module.
//!
//! [`run`] dispatches to a command, which builds its request, creates an `Invocation` (validating the global flags),
//! sends and prints. As in etcdctl, invalid arguments and output formats are reported before any request is sent.
//!
//! *Invariants*
//!
//! - A command ends on its response or `--command-timeout`. Long-running ones (`watch`, `lease keep-alive`, `lock`,
//!   `elect`, `snapshot save`, `backup`) end with their operation or when the output closes.
//! - An incomplete response is never printed (`print`).
//!
//! Flags are in `cli`, retries in `client`, output formats in `print`, and backup storage in `backup`.

mod del;
mod follow;
mod get;
mod put;
mod quota;
mod txn;
mod watch;

mod diff;
mod edit;
mod history;
mod revert;
mod tree;

mod compaction;
mod lease;

mod auth;
mod consul;
mod elect;
mod handover;
mod lock;
mod locks;
mod recipes;
mod role;
mod service;
mod timeline;
mod user;
mod zookeeper;

mod alarm;
mod backup;
mod bench;
mod check;
mod cluster;
mod conversion;
mod defrag;
mod diagnose;
mod doctor;
mod downgrade;
mod endpoint;
mod import_export;
mod member;
mod move_leader;
mod recover;
mod restore;
mod snapshot;
mod status;
mod top;
mod upgrade;

mod completion;
mod context;
mod copy_self;
mod debug;
mod man;
mod mirror;

use crate::{
    cli::{Cli, Command, Globals, tree},
    failure::{Failure, code},
    holding::systemd_watchdog,
    print::emit,
};

/// The supported etcd API version.
const API_VERSION: &str = "3.7";

pub(crate) async fn run(mut cli: Cli) -> Result<(), Failure> {
    if matches!(cli.command, Command::Lock(_) | Command::Service(_) | Command::Recipe(_) | Command::Follow(_)) {
        systemd_watchdog::keep_answering();
    }
    discover(&mut cli.globals).await?;
    let globals = &cli.globals;
    match cli.command {
        Command::Get(args) => get::run(globals, args).await,
        Command::Put(args) => put::run(globals, args).await,
        Command::Del(args) => del::run(globals, args).await,
        Command::Tree(args) => tree::run(globals, args).await,
        Command::History(args) => history::run(globals, args).await,
        Command::Diff(args) => diff::run(globals, args).await,
        Command::Revert(args) => revert::run(globals, *args).await,
        Command::Edit(args) => edit::run(globals, args).await,
        Command::Txn(args) => txn::run(globals, &args).await,
        Command::Watch(args) => watch::run(globals, args).await,
        Command::Follow(args) => follow::run(globals, args).await,
        Command::Mirror(args) => mirror::run(globals, args).await,
        Command::MakeMirror(args) => mirror::run_make_mirror(globals, args).await,
        Command::Compaction(args) => compaction::run(globals, &args).await,
        Command::Lease(command) => lease::run(globals, command).await,
        Command::Lock(args) => lock::run(globals, args).await,
        Command::Locks(args) => locks::run(globals, args).await,
        Command::Handover(args) => handover::run(globals, args).await,
        Command::Timeline(args) => timeline::run(globals, args).await,
        Command::Elect(args) => elect::run(globals, args).await,
        Command::Quota(command) => quota::run(globals, command).await,
        Command::Service(command) => service::run(globals, command).await,
        Command::Recipe(command) => recipes::run(globals, command).await,
        Command::Zookeeper(command) => zookeeper::run(globals, command).await,
        Command::Consul(command) => consul::run(globals, command).await,
        Command::Status => status::run(globals).await,
        Command::Doctor(args) => doctor::run(globals, &args).await,
        Command::Top(args) => top::run(globals, &args).await,
        Command::Check(command) => check::run(globals, command).await,
        Command::Bench(args) => bench::run(globals, &args).await,
        Command::Endpoint(args) => endpoint::run(globals, &args).await,
        Command::Member(command) => member::run(globals, command).await,
        Command::Cluster(command) => cluster::run(globals, command).await,
        Command::MoveLeader(args) => move_leader::run(globals, &args).await,
        Command::Alarm(command) => alarm::run(globals, &command).await,
        Command::Auth(command) => auth::run(globals, &command).await,
        Command::User(command) => user::run(globals, command).await,
        Command::Role(command) => role::run(globals, command).await,
        Command::Defrag(args) => defrag::run(globals, &args).await,
        Command::Upgrade(command) => upgrade::run(globals, command).await,
        Command::Downgrade(command) => downgrade::run(globals, command).await,
        Command::Snapshot(command) => snapshot::run(globals, command).await,
        Command::Conversion(command) => conversion::run(globals, command).await,
        Command::Import(command) => import_export::import(globals, command),
        Command::Export(command) => import_export::export(&command),
        Command::Recover(args) => recover::run(globals, &args).await,
        Command::Backup(command) => backup::run(globals, command).await,
        Command::Debug(command) => debug::run(&command),
        Command::Context(command) => context::run(globals, command),
        Command::Version => {
            let version = env!("CARGO_PKG_VERSION");
            emit(format!("conclavectl version: {version}\nAPI version: {API_VERSION}\n").as_bytes())
        }
        Command::Completion { args } => completion::run(&args),
        Command::CopySelf { directory } => copy_self::run(&directory),
        Command::Man { args } => man::run(&args),
        Command::Options => {
            let help = tree().disable_help_subcommand(true).render_long_help().to_string();
            let options = help.split_once("Global options:").map_or(help.as_str(), |(_, options)| options);
            emit(format!("Options of every command:\n{options}").as_bytes())
        }
    }
}

/// `--discovery-srv`: the members that DNS names, instead of `--endpoints`.
async fn discover(globals: &mut Globals) -> Result<(), Failure> {
    if globals.discovery_srv.is_empty() {
        return Ok(());
    }
    let found = conclave_net::dns::for_clients(&globals.discovery_srv, &globals.discovery_srv_name).await;
    let found = found.map_err(|reason| {
        Failure::new(code::ERROR, reason)
            .hint("Use --endpoints to list members. --discovery-srv-name sets the suffix of the SRV record names.")
    })?;
    globals.endpoints.clear();
    for (_, url) in found {
        if url.tls || globals.insecure_discovery {
            globals.endpoints.push(url.to_string());
        } else {
            eprintln!("ignoring discovered insecure endpoint \"{url}\"");
        }
    }
    Ok(())
}
