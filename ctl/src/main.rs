//! `conclavectl`: Conclave's etcdctl-compatible command line.
//!
//! `cli` parses the arguments, and `commands` runs the chosen command with the help of the other modules:
//!
//! | Module | Job |
//! |---|---|
//! | `invocation`, `arguments`, `words` | The global flags; keys and ranges; the words of a typed line |
//! | `client` | Connections, logins and retries |
//! | `contexts` | Named endpoints and credentials from the user's configuration file |
//! | `input`, `print`, `failure` | Line-oriented input; the five output formats; error messages and exit codes |
//! | `server_error` | Tells which error a server returned |
//! | `pages`, `load` | Long reads; the load of `bench` and `check` |
//! | `moments` | The times of revisions, and the revision of a time |
//! | `recipe_keys`, `older_etcd` | Recognize the keys of recipes; warn about data from an older etcd |
//! | `holding` | Holds a lock, and stops the user's program before it can pass on |
//! | `zookeeper` | Reads ZooKeeper's data and configuration |
//!
//! The crate `conclave-supervisor` runs other programs, and `conclave-agent` replaces Consul's agent.
//! See each `mod.rs` for details, and `docs/conclavectl.md` for a comparison with etcdctl.

mod arguments;
mod cli;
mod client;
mod commands;
mod contexts;
mod failure;
mod holding;
mod input;
mod invocation;
mod load;
mod moments;
mod older_etcd;
mod pages;
mod print;
mod recipe_keys;
mod server_error;
mod words;
mod znodes;
mod zookeeper;

use std::{ffi::OsString, process::ExitCode, time::Duration};

use conclave_supervisor::watchdog;

use cli::{Backup, Command, Read};
use failure::{Failure, code};

/// Tokio gives work to its idle threads in turn. With its default of 10 s, a command that writes files every few seconds
/// would keep each thread that it ever started, and that thread's memory.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(500);

/// Tokio's default.
const MAX_BLOCKING_THREADS: usize = 512;
/// glibc gives each concurrent thread an arena, which outlives the thread and keeps freed memory. A backup schedule reads
/// many files at once, so its memory would creep up in dozens of arenas. A test restore occupies one of these threads.
const MAX_BLOCKING_THREADS_OF_SCHEDULE: usize = 4;

fn main() -> ExitCode {
    let outcome = run();
    print::notices::finish(outcome.as_ref().err());

    let Err(failure) = outcome else { return ExitCode::SUCCESS };
    // A container's first process cannot die of its own signal.
    if let Some(signal) = failure.signal.filter(|_| !rustix::process::getpid().is_init()) {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    // All codes are below 256.
    std::process::exit(failure.code)
}

fn run() -> Result<(), Failure> {
    let line: Vec<_> = std::env::args_os().collect();
    // The supervisor starts this executable again, as a watchdog over the program that it runs.
    if line.get(1).is_some_and(|first| first == watchdog::FLAG) {
        return block_on(async { Ok(watchdog::run(&line[2..]).await?) }, MAX_BLOCKING_THREADS);
    }
    let environment: Vec<(OsString, OsString)> = std::env::vars_os().collect();
    match cli::read(line, &environment, &mut print::warn)? {
        Read::Show(text) => print::emit(text.as_bytes()),
        Read::Run(cli) => {
            let max_blocking_threads = match cli.command {
                Command::Backup(Backup::Run { .. }) => MAX_BLOCKING_THREADS_OF_SCHEDULE,
                _ => MAX_BLOCKING_THREADS,
            };
            block_on(commands::run(*cli), max_blocking_threads)
        }
    }
}

fn block_on(command: impl Future<Output = Result<(), Failure>>, max_blocking_threads: usize) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(max_blocking_threads)
        .thread_keep_alive(IDLE_THREAD_LIFETIME)
        .build()
        .map_err(|error| Failure::new(code::ERROR, format!("cannot start: {error}")))?;
    let done = tokio::task::LocalSet::new().block_on(&runtime, Box::pin(command));
    // A thread may be blocked reading the standard input.
    runtime.shutdown_background();
    done
}
