//! `downgrade`: validates, enables or cancels a downgrade.

use conclave_wire::etcdserverpb::{
    self as pb, downgrade_request::DowngradeAction, maintenance_client::MaintenanceClient,
};

use crate::{
    cli::{Downgrade, Globals},
    client::{Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    print::Printable,
};

pub(super) async fn run(globals: &Globals, command: Downgrade) -> Result<(), Failure> {
    let (action, name, args) = match command {
        Downgrade::Validate { args } => (DowngradeAction::Validate, "validate", args),
        Downgrade::Enable { args } => (DowngradeAction::Enable, "enable", args),
        Downgrade::Cancel => (DowngradeAction::Cancel, "cancel", Vec::new()),
    };
    let version = match (args.as_slice(), action) {
        (_, DowngradeAction::Cancel) => String::new(),
        ([], _) => return Err(Failure::bad_args("TARGET_VERSION not provided")),
        ([version], _) if version.is_empty() => return Err(Failure::bad_args("target version not provided")),
        ([version], _) => version.clone(),
        _ => return Err(Failure::bad_args("too many arguments")),
    };
    let invocation = Invocation::new(globals)?;
    let request = pb::DowngradeRequest { action: action as i32, version };
    let response = rpc!(invocation.client(), Repeat::No, MaintenanceClient.downgrade, request)?;
    invocation.print(&Printable::Downgrade { action: name, response })
}
