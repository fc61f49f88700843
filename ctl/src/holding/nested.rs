//! `lock -- conclavectl service register`: lets the two commands cooperate.
//!
//! This applies only if `lock` runs that command directly. A script in between may register any number of instances.

use std::{env, ffi::OsString, io, path::PathBuf, process::Command};

use conclave_supervisor::{LAST_CALL, PROOF_FILE, UNDER_LOCK};
use tokio::signal::unix::{self, SignalKind};

use super::program;
use crate::{
    cli::{self, Read, Service, ServiceInstance},
    failure::Failure,
};

/// The value of [`UNDER_LOCK`] if `--pass-quit` applies. The two commands must agree on the stop signals.
const PASS_QUIT: &str = "pass-quit";

/// Returns the arguments of a lock's program, if that is `service register` with a program of its own.
pub(crate) fn registration(words: &[OsString]) -> Result<Option<ServiceInstance>, Failure> {
    let may_register = words.iter().take_while(|word| *word != "--").any(|word| word == "register");
    if !may_register || !program::is_conclavectl(words) {
        return Ok(None);
    }
    let environment: Vec<_> = env::vars_os().collect();
    let Read::Run(nested) = cli::read(words.to_vec(), &environment, &mut drop)? else { return Ok(None) };
    let cli::Command::Service(Service::Register(instance)) = nested.command else { return Ok(None) };

    if instance.ready_url.is_some() {
        return Err(Failure::bad_args("under a lock, --ready-url belongs to `lock`, not to the nested command")
            .hint("A standby must be ready too, and it does not run that command yet."));
    }
    Ok(instance.has_program().then_some(*instance))
}

/// Tells the nested command that it runs under a lock.
pub(crate) fn mark(command: &mut Command, passes_quit: bool, proof_file: Option<PathBuf>) {
    command.envs(proof_file.map(|path| (PROOF_FILE, path)));
    command.env(UNDER_LOCK, if passes_quit { PASS_QUIT } else { "true" });
}

/// Whether `lock` runs this command directly.
pub(crate) fn is_under_lock() -> bool {
    env::var_os(UNDER_LOCK).is_some()
}

/// Receives the lock's warning that it is about to kill this command and its program.
pub(crate) fn last_calls() -> io::Result<unix::Signal> {
    unix::signal(SignalKind::from_raw(LAST_CALL.as_raw()))
}

pub(crate) fn lock_passes_quit() -> bool {
    env::var_os(UNDER_LOCK).is_some_and(|value| value == PASS_QUIT)
}
