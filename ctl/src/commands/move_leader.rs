//! `move-leader`: transfers leadership to another voter.

use conclave_wire::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};

use super::endpoint;
use crate::{
    cli::{Globals, MoveLeader, uint64_in},
    client::{Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    print::Printable,
};

pub(super) async fn run(globals: &Globals, args: &MoveLeader) -> Result<(), Failure> {
    let [text] = args.args.as_slice() else { return Err(Failure::bad_args("move-leader command needs 1 argument")) };
    let to = uint64_in(text, 16).map_err(Failure::bad_args)?;

    let invocation = Invocation::new(globals)?;
    let deadline = invocation.client().deadline();
    for target in invocation.config.targets.clone() {
        let mut client = endpoint::member_client(&invocation, target);
        let status = endpoint::status(&mut client, deadline).await?;
        if status.header.unwrap_or_default().member_id != status.leader {
            continue;
        }
        let request = pb::MoveLeaderRequest { target_id: to };
        let response = rpc!(client, by deadline, Repeat::No, MaintenanceClient.move_leader, request)?;
        return invocation.print(&Printable::MoveLeader { from: status.leader, to, response });
    }

    let endpoints: Vec<_> = invocation.config.targets.iter().map(|target| target.text.as_str()).collect();
    Err(Failure::bad_args(format!("no leader endpoint given at [{}]", endpoints.join(" "))).hint(
        "Only the leader can transfer leadership, so list all members in --endpoints. `conclavectl status` shows the \
         leader.",
    ))
}
