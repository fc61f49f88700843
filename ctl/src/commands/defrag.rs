//! `defrag`: asks members to reclaim unused space.

use std::time::{Duration, Instant};

use conclave_wire::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};

use super::endpoint;
use crate::{
    cli::{Defrag, Globals},
    client::{Client, Deadline, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Progress, duration, emit},
};

/// Rewriting a large store takes far longer than the default `--command-timeout`.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Returns the deadline for a request that waits for a rewrite of the store.
pub(super) async fn rewrite_deadline(globals: &Globals, client: &mut Client) -> Deadline {
    let usual = client.deadline();
    // An unreachable member must still fail in the usual time.
    let may_wait = !globals.sources.contains_key("command-timeout") && endpoint::status(client, usual).await.is_ok();
    if may_wait { Deadline::after(REWRITE_TIMEOUT) } else { usual }
}

/// Defragments members one at a time, so that at most one is affected.
pub(super) async fn run(globals: &Globals, args: &Defrag) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    let mut failed = false;
    for target in endpoint::targets(&invocation, args.cluster).await? {
        let mut client = endpoint::member_client(&invocation, target);
        let started = Instant::now();
        let progress = Progress::begin(&format!("defragmenting {}", client.endpoint()));
        let deadline = rewrite_deadline(globals, &mut client).await;
        let response = rpc!(client, by deadline, Repeat::No, MaintenanceClient.defragment, pb::DefragmentRequest {});
        progress.end();
        let elapsed = duration(started.elapsed());
        let name = client.endpoint();
        match response {
            Ok(_) => emit(format!("Finished defragmenting etcd member[{name}]. took {elapsed}\n").as_bytes())?,
            Err(fault) => {
                eprintln!("Failed to defragment etcd member[{name}]. took {elapsed}. ({})", fault.text());
                failed = true;
            }
        }
    }
    if failed { Err(Failure::silent(code::ERROR)) } else { Ok(()) }
}
