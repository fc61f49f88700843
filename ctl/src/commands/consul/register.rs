//! `consul register`: keeps the definitions of a machine's Consul files registered, and reports their checks.
//!
//! Unlike an agent, it shares its node with programs that call the members directly. So its registrations name no node,
//! and the members find that by the source address.

use conclave_agent::{
    Definitions,
    machine::{Link, Machine, Mode, Options, default_data_dir, host_name},
};
use serde_json::json;

use crate::{
    cli::consul::ConsulRegister,
    failure::{Failure, code},
    invocation::Invocation,
    print::{emit, escaped_json, notices, warn},
};

const NO_DEFINITIONS: &str = "the files define no service or check";

pub(super) async fn run(invocation: &Invocation, args: &ConsulRegister) -> Result<(), Failure> {
    let options = Options {
        mode: if args.once { Mode::Once } else { Mode::Register },
        paths: args.paths.clone(),
        allows_scripts: args.enable_script_checks,
        interval: args.interval,
        data_dir: default_data_dir(&host_name(), &args.paths).filter(|_| !args.once),
        address: None,
    };
    let link = (!args.dry_run).then(|| Link::new(&args.to, invocation.config.consul_access())).transpose()?;
    let files = Definitions::read(&args.paths, options.mode)?;
    let is_empty = files.entries.is_empty();
    if is_empty && (args.dry_run || !args.once) {
        warn(NO_DEFINITIONS);
    }
    let Some(link) = link else { return print_definitions(&options, &files) };

    notices::write_in_background()?;
    let machine = Machine::start(link, options, files).await?;
    if !args.once {
        return Ok(machine.run().await?);
    }
    match machine.synchronize().await?.len() + machine.mistake_count() {
        0 if is_empty => Err(Failure::new(code::INVALID_INPUT, NO_DEFINITIONS)),
        0 => Ok(()),
        refused => Err(Failure::new(code::ERROR, format!("the cluster refused {refused} of the definitions"))),
    }
}

pub(super) fn print_definitions(options: &Options, files: &Definitions) -> Result<(), Failure> {
    let (specs, mut mistakes) = options.parse(files)?;
    mistakes.reasons.extend(options.misplaced_checks(&specs));
    for definition in files.entries.values() {
        let line = json!({ definition.kind.name(): definition.body }).to_string();
        emit((escaped_json(&line) + "\n").as_bytes())?;
    }
    if mistakes.reasons.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(code::INVALID_INPUT, mistakes.reasons.join("; ")))
    }
}
