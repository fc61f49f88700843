//! Implements the commands, one per file.
//!
//! [`run`] dispatches to a command, which builds its request, creates an [`Invocation`] (validating the global flags),
//! sends and prints. As in etcdctl, invalid arguments and output formats are reported before any request is sent.
//!
//! *Invariants*
//!
//! - A command ends on its response or `--command-timeout`. Long-running ones (`watch`, `lease keep-alive`, `lock`,
//!   `elect`, `snapshot save`, `backup`) end with their operation or when the output closes.
//! - An incomplete response is never printed (`print`).
//!
//! Flags are in `cli`, retries in `client`, output formats in `print`, and backup storage in `backup`.

mod words;

mod del;
mod follow;
mod get;
mod put;
mod quota;
mod txn;
mod watch;
mod watcher;

mod diff;
mod edit;
mod history;
mod pages;
mod revert;
mod tree;

mod compaction;
mod lease;

mod auth;
mod consul;
mod death_proof;
mod elect;
mod lock;
mod locks;
mod nested;
mod preflight;
mod program;
mod program_check;
mod readiness;
mod recipes;
mod role;
mod run_marker;
mod service;
mod session;
mod standby;
mod systemd_watchdog;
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
mod load;
mod member;
mod move_leader;
mod older_etcd;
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

use std::{ffi::OsString, os::unix::ffi::OsStringExt};

use bytes::Bytes;
use conclave_state::state;

use crate::{
    cli::{Cli, Command, Globals, tree},
    client::{Client, Config},
    contexts,
    failure::{Failure, code},
    print::{Format, Printable, Printer, emit},
};

/// The supported etcd API version.
const API_VERSION: &str = "3.7";
/// The smallest key. As a range's end, it means no upper bound.
const ZERO_BYTE: &[u8] = b"\0";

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

/// The connection settings and printer of a command.
struct Invocation {
    config: Config,
    printer: Printer,
}

impl Invocation {
    /// # Errors
    /// Fails if the global flags are invalid.
    fn new(globals: &Globals) -> Result<Self, Failure> {
        let globals = &contexts::applied(globals)?;
        if globals.debug {
            // Redact secrets.
            let hidden = |secret: &str| if secret.is_empty() { String::new() } else { "(given)".to_owned() };
            let displayed = Globals {
                user: hidden(&globals.user),
                password: hidden(&globals.password),
                auth_jwt_token: hidden(&globals.auth_jwt_token),
                ..globals.clone()
            };
            eprintln!("debug: {displayed:?}");
        }
        let config = Config::new(globals)?;
        config.warn_about_credential_files(globals);
        let printer = Printer::new(Format::parse(&globals.write_out)?, globals.hex);
        Ok(Self { config, printer })
    }

    fn client(&self) -> Client {
        Client::new(self.config.clone())
    }

    fn print(&self, response: &Printable) -> Result<(), Failure> {
        self.printer.print(response)
    }
}

/// Creates a gRPC stub with a higher response limit; the default is far below etcd's.
macro_rules! stub {
    ($service:ident, $channel:expr, $limit:expr) => {
        $service::new($channel).max_decoding_message_size($limit)
    };
}
use stub;

/// Sends a request to any of the client's endpoints, within the command timeout or the given deadline.
///
/// `rpc!(client, Repeat::Yes, KvClient.range, request)` awaits the response, and gives a `Result<_, Fault>`.
macro_rules! rpc {
    ($client:ident, by $deadline:expr, $repeat:expr, $service:ident.$method:ident, $request:expr) => {{
        let limit = $client.config.max_recv;
        $client
            .call($repeat, $deadline, $request, async |channel, request| {
                $crate::commands::stub!($service, channel, limit).$method(request).await
            })
            .await
    }};
    ($client:expr, $repeat:expr, $service:ident.$method:ident, $request:expr) => {{
        let client = &mut $client;
        let deadline = client.deadline();
        $crate::commands::rpc!(client, by deadline, $repeat, $service.$method, $request)
    }};
}
use rpc;

fn bytes(word: OsString) -> Bytes {
    Bytes::from(word.into_vec())
}

/// How a key argument expands to a range.
#[derive(Clone, Copy)]
enum Span {
    /// The key alone, or the range up to an explicit end.
    Given,
    Prefix,
    FromKey,
}

impl Span {
    /// Validates the two range flags, as etcdctl does.
    fn of(prefix: bool, from_key: bool) -> Result<Self, Failure> {
        match (prefix, from_key) {
            (true, true) => {
                Err(Failure::bad_args("`--prefix` and `--from-key` cannot be set at the same time, choose one"))
            }
            (true, false) => Ok(Self::Prefix),
            (false, true) => Ok(Self::FromKey),
            (false, false) => Ok(Self::Given),
        }
    }

    /// # Errors
    /// Fails if `end` is combined with `--prefix` or `--from-key`.
    fn range(self, key: OsString, end: Option<OsString>) -> Result<(Bytes, Bytes), Failure> {
        let key = bytes(key);
        if end.is_some() && !matches!(self, Self::Given) {
            return Err(Failure::bad_args(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ));
        }
        Ok(match self {
            Self::Given => (key, end.map(bytes).unwrap_or_default()),
            Self::FromKey if !key.is_empty() => (key, ZERO_BYTE.into()),
            Self::Prefix | Self::FromKey => Self::prefix_range(key),
        })
    }

    fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
        if prefix.is_empty() {
            (ZERO_BYTE.into(), ZERO_BYTE.into())
        } else {
            (prefix.clone(), state::prefix_end(&prefix))
        }
    }
}

/// Parses `--consistency`, returning true for serializable reads.
fn serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(Failure::new(
            code::BAD_FEATURE,
            format!("unknown consistency flag {}", crate::print::quote(other.as_bytes())),
        )
        .hint("--consistency is l (linearizable) or s (serializable).")),
    }
}
