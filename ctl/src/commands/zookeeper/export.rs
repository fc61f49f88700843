//! `zookeeper export`: writes the tree as a data directory from which ZooKeeper starts.
//!
//! The tree comes from a snapshot of one member, so it is consistent even while clients write.

use std::{convert::Infallible, fmt::Display, fs, io::Write as _, path::Path};

use conclave_state::{
    error::Error,
    snapshot::{Records, StreamValidator},
    znode::{Record, Summary, Tree, visit_records},
};
use conclave_storage::engine::{Batch, Engine, Family, Key};
use conclave_wire::{
    conclave::admin::v1::{ZnodesRequest, admin_client::AdminClient},
    etcdserverpb::SnapshotRequest,
};
use serde_json::json;

use super::json_line;
use crate::{
    client::{Deadline, Repeat, rpc, status_text},
    commands::snapshot::AtomicFile,
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, Progress, emit, warn},
    zookeeper::{files::VERSION_DIR, snapshot},
};

/// ZooKeeper keeps the leader's epoch above this many bits of a zxid.
const COUNTER_BITS: u32 = 32;
/// ZooKeeper cannot load a larger znode by default.
const DEFAULT_MAX_BUFFER: usize = 0xf_ffff;

pub(super) async fn run(invocation: &Invocation, data_dir: &Path) -> Result<(), Failure> {
    let dir = data_dir.join(VERSION_DIR);
    if fs::read_dir(&dir).is_ok_and(|mut files| files.next().is_some()) {
        return Err(failed(format_args!("{} is not empty", dir.display()))
            .hint("ZooKeeper would mix those files with the export. Name a new directory."));
    }
    let (summary, records) = download(invocation).await?;

    // Give the snapshot the first zxid of the next epoch, which has its whole counter left.
    let zxid = ((summary.zxid >> COUNTER_BITS) + 1) << COUNTER_BITS;
    let path = dir.join(format!("snapshot.{zxid:x}"));
    let unwritable = |error| failed(format_args!("cannot write {}: {error}", path.display()));
    fs::create_dir_all(&dir).map_err(unwritable)?;
    let mut part = AtomicFile::begin(&path)?;
    part.file.write_all(&snapshot::encode(&records)).map_err(unwritable)?;
    part.finish()?;

    warn_about(summary, &records);
    let znodes = records.len();
    let ephemerals = summary.ephemerals;
    let file = path.display().to_string();
    let report = if invocation.printer.format == Format::Json {
        json_line(
            &json!({ "file": file, "znodes": znodes, "ephemerals_skipped": ephemerals, "source_zxid": summary.zxid }),
        )
    } else {
        format!("Exported {znodes} znodes to {file}, as of zxid {:#x}; skipped {ephemerals} ephemeral\n", summary.zxid)
    };
    emit(report.as_bytes())
}

fn failed(reason: impl Display) -> Failure {
    Failure::new(code::ERROR, format!("cannot export the tree: {reason}"))
}

async fn download(invocation: &Invocation) -> Result<(Summary, Vec<Record>), Failure> {
    let mut client = invocation.client();
    // This read is linearizable, so its zxid covers every acknowledged write. The snapshot comes from one member's
    // local state, and is rejected below if its zxid is lower.
    let root = ZnodesRequest { limit: 1, ..ZnodesRequest::default() };
    let acknowledged = rpc!(client, Repeat::Yes, AdminClient.znodes, root)?;
    if acknowledged.total_nodes == 0 {
        return Err(failed("the cluster has no znodes"));
    }

    // Load the snapshot's znodes into a store in memory, from which they can be read as a tree.
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    let mut keep_znodes = |block: Records| {
        if block.family == Family::Zk {
            block.records.into_iter().for_each(|(key, value)| batch.put(&Key::Zk(&key), value));
        }
    };
    let mut validator = StreamValidator::new();
    let mut progress = Progress::new();
    let mut bytes_read = 0;
    let mut parts = rpc!(client, by Deadline::NEVER, Repeat::Yes, AdminClient.archive, SnapshotRequest {})?;
    while let Some(part) = parts.message().await.map_err(|status| failed(status_text(&status)).caused_by(&status))? {
        validator.push(&part.blob, &mut keep_znodes).map_err(failed)?;
        bytes_read += part.blob.len() as u64;
        progress.show(bytes_read, part.remaining_bytes);
    }
    validator.finish(&mut keep_znodes).map_err(failed)?;
    engine.write(batch);

    let summary = Tree::new(engine.view()).summary();
    if summary.importing.is_some() {
        return Err(failed(Error::ZnodeImportUnfinished.text()));
    }
    if summary.zxid < acknowledged.zxid {
        return Err(failed("the member that sent the snapshot is behind").hint("Pass one member in --endpoints."));
    }

    let mut records = Vec::new();
    let Ok(()) = visit_records::<Infallible>(&engine.view(), |record| {
        records.push(record);
        Ok(())
    });
    Ok((summary, records))
}

fn warn_about(summary: Summary, records: &[Record]) {
    if summary.sessions > 0 {
        warn(format_args!("{} sessions are open; their later writes are not in the export", summary.sessions));
    }
    if records.iter().any(|record| record.ttl_ms > 0) {
        warn("the tree has TTL nodes; start ZooKeeper with extendedTypesEnabled=true");
    }
    let largest = records.iter().filter_map(|record| Some(record.data.as_ref()?.len())).max().unwrap_or(0);
    if largest > DEFAULT_MAX_BUFFER {
        warn(format_args!("a znode has {largest} bytes; start ZooKeeper with a larger -Djute.maxbuffer"));
    }
}
