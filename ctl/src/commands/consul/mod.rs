//! `consul`: the commands for users who move from Consul.

mod agent;
mod import;
mod register;
mod token;

use super::Session;
use crate::{
    cli::{Globals, consul::Consul},
    failure::Failure,
    print::Format,
};

pub(super) async fn run(globals: &Globals, command: Consul) -> Result<(), Failure> {
    let session = Session::new(globals)?;
    if !matches!(session.printer.format, Format::Simple | Format::Json) {
        return Err(session.printer.format.not_supported());
    }
    match command {
        Consul::Agent(args) => Box::pin(agent::run(globals, &session, &args)).await,
        Consul::Import(args) => import::run(&session, &args).await,
        Consul::Token(command) => token::run(&session, command).await,
        Consul::Register(args) => register::run(&session, &args).await,
    }
}
