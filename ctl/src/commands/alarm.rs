//! `alarm`: lists and clears alarms.

use conclave_wire::etcdserverpb::{self as pb, alarm_request::AlarmAction, maintenance_client::MaintenanceClient};

use super::endpoint;
use crate::{
    cli::{Alarm, Globals},
    client::{Client, Deadline, Fault, Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    print::Printable,
};

pub(super) async fn run(globals: &Globals, command: &Alarm) -> Result<(), Failure> {
    let (name, args) = match command {
        Alarm::Disarm { args } => ("disarm", args),
        Alarm::List { args } => ("list", args),
    };
    if !args.is_empty() {
        return Err(Failure::bad_args(format!("alarm {name} command accepts no arguments")));
    }
    let invocation = Invocation::new(globals)?;
    let mut client = invocation.client();
    let deadline = client.deadline();
    let response = match command {
        Alarm::List { .. } => endpoint::alarms(&mut client, deadline).await,
        Alarm::Disarm { .. } => disarm_all(&mut client, deadline).await,
    };
    invocation.print(&Printable::Alarm(response?))
}

/// Clears each active alarm and returns those cleared.
async fn disarm_all(client: &mut Client, deadline: Deadline) -> Result<pb::AlarmResponse, Fault> {
    let raised = endpoint::alarms(client, deadline).await?;
    let mut cleared = pb::AlarmResponse::default();
    for alarm in raised.alarms {
        let request =
            pb::AlarmRequest { action: AlarmAction::Deactivate as i32, member_id: alarm.member_id, alarm: alarm.alarm };
        let response = rpc!(client, by deadline, Repeat::Yes, MaintenanceClient.alarm, request)?;
        cleared.alarms.extend(response.alarms);
    }
    Ok(cleared)
}
