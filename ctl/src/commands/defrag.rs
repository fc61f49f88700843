//! `defrag`: asks members to reclaim unused space.

use std::time::Instant;

use conclave_wire::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};

use super::{Session, endpoint, rpc};
use crate::{
    cli::{Defrag, Globals},
    client::Repeat,
    failure::{Failure, code},
    print::{duration, emit},
};

/// Defragments members one at a time, so that at most one is affected.
pub(super) async fn run(globals: &Globals, args: &Defrag) -> Result<(), Failure> {
    let session = Session::new(globals)?;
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
