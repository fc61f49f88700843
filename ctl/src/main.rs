//! `conclavectl`: Conclave's etcdctl-compatible command line.
//!
//! ```text
//! cli → argument parsing      client → connections and retries      print → the five output formats
//! backup → backups in directories and object stores      contexts → named clusters, from a file
//! zookeeper → reads an ensemble's tree for an import      consul → Consul's API, files and checks
//! commands → one file per command, built on the other modules
//! ```
//!
//! See each `mod.rs` for details, and `docs/conclavectl.md` for a comparison with etcdctl.

mod cli;
mod client;
mod commands;
mod consul;
mod contexts;
mod failure;
mod input;
mod print;
mod supervisor;
mod zookeeper;

use std::{ffi::OsString, process::ExitCode};

use cli::Read;
use failure::{Failure, code};

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprint!("{failure}");
            // All codes are below 256.
            std::process::exit(failure.code)
        }
    }
}

fn run() -> Result<(), Failure> {
    let line: Vec<_> = std::env::args_os().collect();
    if line.get(1).is_some_and(|first| first == supervisor::watchdog::FLAG) {
        return block_on(supervisor::watchdog::run(&line[2..]));
    }
    let environment: Vec<(OsString, OsString)> = std::env::vars_os().collect();
    match cli::read(line, &environment, &mut print::warn)? {
        Read::Show(text) => print::emit(text.as_bytes()),
        Read::Run(cli) => block_on(commands::run(*cli)),
    }
}

fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(code::ERROR, format!("cannot start: {error}")))?;
    let done = tokio::task::LocalSet::new().block_on(&runtime, Box::pin(command));
    // A thread may be blocked reading the standard input.
    runtime.shutdown_background();
    done
}
