//! `import` and `export`: convert between an etcd snapshot and a data directory, preserving revisions.

use std::path::Path;

use conclave_node::{datadir::RestoreDir, startup::InitialMember};
use conclave_offline::{inspect::StoppedMember, restore::Restore};

use super::{restore, snapshot::AtomicFile};
use crate::{
    cli::{Export, Globals, Import},
    failure::{Failure, code},
    print::{Progress, emit, humanize},
};

pub(super) fn import(globals: &Globals, command: Import) -> Result<(), Failure> {
    let Import::EtcdSnapshot { file, data_dir, name, initial_cluster, initial_cluster_token, skip_hash_check } =
        command;
    // Reject an occupied data directory before reading the whole file.
    RestoreDir::may_begin(&data_dir).map_err(|error| restore::failure(&error.into()))?;
    let source = restore::verify_file(&file, skip_hash_check)?;
    // A snapshot in etcd's format has no cluster ID.
    if source.held.meta.cluster.0 != 0 {
        return Err(Failure::new(code::ERROR, format!("{} is a snapshot in Conclave's format", file.display()))
            .hint("Restore it with `conclavectl snapshot restore FILE --data-dir=NEW_DIR`."));
    }

    // A restore by etcd 3.4 leaves the old cluster's members in the database, next to the new ones.
    let listed = &source.members;
    let shares_urls =
        listed.iter().any(|member| conclave_state::members::is_url_in_use(listed, member.id, &member.peer_urls));
    if shares_urls && initial_cluster.is_none() {
        return Err(Failure::new(code::ERROR, format!("{} lists several members with one peer URL", file.display()))
            .hint("Some are left over from an earlier restore. Name the members with --initial-cluster."));
    }

    // The new cluster defaults to the snapshot's voters. One that never started has no name, so it is left out.
    let voters = source.members.iter().filter(|member| !member.learner && member.has_started());
    let named = voters.flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
    let member_list = initial_cluster.unwrap_or_else(|| named.collect::<Vec<_>>().join(","));
    let (name, initial) = members(&member_list, name)?;
    let options = Restore { file, data_dir, name, initial, token: initial_cluster_token, ..Restore::default() };
    restore::create_data_dir(globals, &options, Some(source))
}

/// Returns this member's name, which is optional for a single member, and the member list.
fn members(member_list: &str, name: Option<String>) -> Result<(String, Vec<InitialMember>), Failure> {
    let pairs: Vec<_> = member_list.split(',').filter_map(|pair| pair.split_once('=')).collect();
    // The list is `NAME=URL,NAME=URL`, and repeats the name of a member that has several URLs.
    let first_name = pairs.first().map(|(member, _)| *member);
    let sole_name = first_name.filter(|first| pairs.iter().all(|(member, _)| member == first));
    let name = name.or(sole_name.map(str::to_owned)).unwrap_or_default();

    let own_urls: Vec<_> = pairs.iter().filter(|(member, _)| *member == name).map(|(_, url)| *url).collect();
    if own_urls.is_empty() {
        return Err(Failure::bad_args(format!("--name must be one of these members: {member_list}"))
            .hint("To use different members than those in the file, set --initial-cluster."));
    }
    let initial = restore::initial_members(&name, member_list, &own_urls.join(","))?;
    Ok((name, initial))
}

pub(super) fn export(Export::EtcdSnapshot { file, data_dir }: &Export) -> Result<(), Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::new(code::ERROR, error.to_string());
    let stopped = StoppedMember::open(data_dir)
        .map_err(|error| failed(&error).hint("For a running member, use `conclavectl snapshot save FILE`."))?;
    let (last_index, _) = stopped.log().map_err(|error| failed(&error))?.last;
    // The empty path leaves the directory of RocksDB's info log at its default.
    let state = stopped.state(Path::new("")).map_err(|error| failed(&error))?;
    // Only the store is exported, so it must have applied the whole log.
    let applied = state.point().filter(|applied| applied.index == last_index).ok_or_else(|| {
        failed(&"the member's log has unapplied entries that may have been acknowledged")
            .hint("Start it, and use `conclavectl snapshot save FILE`.")
    })?;

    let revision = applied.revision;
    // A large state is sorted in temporary files beside the output. The output is named `FILE.part` until `finish`.
    let temp_dir = file.with_file_name(".");
    let progress = Progress::begin("exporting");
    let export = state.export(applied, &temp_dir);
    let mut part = AtomicFile::begin(file)?;
    let bytes = export.bytes();
    export.write(&mut part.file).map_err(|error| failed(&format_args!("{}: {error}", file.display())))?;
    part.finish()?;
    progress.end();
    emit(format!("Snapshot saved at {}: revision {revision}, {}\n", file.display(), humanize(bytes)).as_bytes())
}
