//! `consul`: the commands for users who move from Consul.

mod agent;
mod import;
mod register;
mod token;

use conclave_agent::{ApiError, Error};

use crate::{
    cli::{Globals, consul::Consul},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, library_log},
};

pub(super) async fn run(globals: &Globals, command: Consul) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    if !matches!(invocation.printer.format, Format::Simple | Format::Json) {
        return Err(invocation.printer.format.not_supported());
    }
    library_log::show_agent_log();
    match command {
        Consul::Agent(args) => Box::pin(agent::run(globals, &invocation, &args)).await,
        Consul::Import(args) => import::run(&invocation, &args).await,
        Consul::Token(command) => token::run(&invocation, command).await,
        Consul::Register(args) => register::run(&invocation, &args).await,
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        let code = if matches!(error, ApiError::Unreachable { .. }) { code::BAD_CONNECTION } else { code::ERROR };
        Self::new(code, error.to_string())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Argument(reason) => Self::bad_args(reason),
            Error::Configuration(reason) => Self::new(code::INVALID_INPUT, reason),
            Error::DataDir(reason) => Self::new(code::ERROR, reason).hint("--data-dir chooses another directory."),
            Error::HttpClient(reason) => Self::new(code::ERROR, reason),
            Error::Api(error) => error.into(),
            Error::Supervisor(error) => error.into(),
        }
    }
}
