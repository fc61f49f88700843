//! `compaction`: discards the history before a revision.

use conclave_wire::etcdserverpb::{self as pb, kv_client::KvClient};

use super::defrag::rewrite_deadline;
use crate::{
    cli::{Compaction, Globals, int64_in},
    client::{Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Progress, emit},
};

pub(super) async fn run(globals: &Globals, args: &Compaction) -> Result<(), Failure> {
    let [revision] = args.args.as_slice() else {
        return Err(Failure::bad_args("compaction command needs 1 argument"));
    };
    let revision = int64_in(revision, 10).map_err(|reason| Failure::new(code::ERROR, reason))?;
    let mut client = Invocation::new(globals)?.client();
    let progress = Progress::begin("compacting");
    let deadline = if args.physical { rewrite_deadline(globals, &mut client).await } else { client.deadline() };
    let request = pb::CompactionRequest { revision, physical: args.physical };
    rpc!(client, by deadline, Repeat::No, KvClient.compact, request)?;
    progress.end();
    emit(format!("compacted revision {revision}\n").as_bytes())
}
