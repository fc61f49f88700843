//! `defrag`: asks members to reclaim unused space.

use std::time::{Duration, Instant};

use conclave_wire::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};

use super::{Session, endpoint, rpc};
use crate::{
    cli::{Defrag, Globals},
    client::Repeat,
    failure::{Failure, code},
    print::{duration, emit},
};

/// Rewriting a large store takes far longer than the default `--command-timeout`.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Opens a session for requests that wait for a rewrite of the store.
pub(super) fn rewrite_session(globals: &Globals) -> Result<Session, Failure> {
    let mut session = Session::new(globals)?;
    if !globals.sources.contains_key("command-timeout") {
        session.config.command_timeout = REWRITE_TIMEOUT;
    }
    Ok(session)
}

/// Defragments members one at a time, so that at most one is affected.
pub(super) async fn run(globals: &Globals, args: &Defrag) -> Result<(), Failure> {
    let session = rewrite_session(globals)?;
    let mut failed = false;
    for target in endpoint::targets(&session, args.cluster).await? {
        let mut client = endpoint::member_client(&session, target);
        let started = Instant::now();
        let response = rpc!(client, Repeat::No, MaintenanceClient.defragment, pb::DefragmentRequest {});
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
