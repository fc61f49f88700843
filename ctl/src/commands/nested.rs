//! `lock -- conclavectl service register`: lets the two commands cooperate.
//!
//! This applies only if `lock` runs that command directly. A script in between may register any number of instances.

use std::{env, ffi::OsString, process::Command};

use super::program;
use crate::{
    cli::{self, Read, Service, ServiceInstance},
    failure::Failure,
    supervisor::UNDER_LOCK,
};

/// The value of [`UNDER_LOCK`] if `--pass-quit` applies. The two commands must agree on the stop signals.
const PASS_QUIT: &str = "pass-quit";

/// Returns the arguments of a lock's program, if that is `service register` with a program of its own.
pub(super) fn registration(words: &[OsString]) -> Result<Option<ServiceInstance>, Failure> {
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
pub(super) fn mark(command: &mut Command, passes_quit: bool) {
    command.env(UNDER_LOCK, if passes_quit { PASS_QUIT } else { "true" });
}

/// Whether `lock` runs this command directly.
pub(super) fn is_under_lock() -> bool {
    env::var_os(UNDER_LOCK).is_some()
}

pub(super) fn lock_passes_quit() -> bool {
    env::var_os(UNDER_LOCK).is_some_and(|value| value == PASS_QUIT)
}
