//! `consul`: the commands for users who move from Consul.

mod agent;
mod import;
mod register;
mod token;

use crate::{
    cli::{Globals, consul::Consul},
    failure::Failure,
    invocation::Invocation,
    print::Format,
};

pub(super) async fn run(globals: &Globals, command: Consul) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    if !matches!(invocation.printer.format, Format::Simple | Format::Json) {
        return Err(invocation.printer.format.not_supported());
    }
    match command {
        Consul::Agent(args) => Box::pin(agent::run(globals, &invocation, &args)).await,
        Consul::Import(args) => import::run(&invocation, &args).await,
        Consul::Token(command) => token::run(&invocation, command).await,
        Consul::Register(args) => register::run(&invocation, &args).await,
    }
}
