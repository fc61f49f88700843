//! Checks a standby's program before it has to run, so that a release that could not lead never counts as ready.

use std::{env, ffi::OsString};

use super::health_check;
use crate::{
    cli::{self, Cli, Command, Read, Service},
    commands::{discover, service},
    failure::Failure,
    holding::{nested, program},
    invocation::Invocation,
};

/// Checks that the program exists. For `conclavectl`, also checks its arguments, its registration and its own program.
pub(super) async fn check(words: &[OsString]) -> Result<(), Failure> {
    let environment: Vec<_> = env::vars_os().collect();
    let mut words = words.to_vec();
    while !words.is_empty() {
        program::check_executable(&words)?;
        if !program::is_conclavectl(&words) {
            break;
        }

        let Read::Run(nested) = cli::read(words, &environment, &mut drop)? else { break };
        let Cli { mut globals, command } = *nested;
        words = match command {
            Command::Lock(nested_lock) => {
                let program = nested_lock.args.get(1..).unwrap_or_default();
                health_check(&nested_lock, nested::registration(program)?.as_ref())?;
                program.to_vec()
            }
            Command::Service(Service::Register(instance)) => {
                // The nested command may have other endpoints or credentials.
                discover(&mut globals).await?;
                service::check_registration(&Invocation::new(&globals)?.config, &instance).await?;
                instance.program.words
            }
            _ => break,
        };
    }
    Ok(())
}
