//! Start-up actions for `--force-new-cluster` and `--memory-mlock`, and the warning for `--unsafe-no-fsync`.

use conclave_node::datadir::{DataDir, DataDirError, has_member};
use conclave_offline::restore::{RecoverFailed, Recovery};
use conclave_state::bump::Bump;
use conclave_storage::failure::Failure;
use rustix::mm::{MlockAllFlags, mlockall};

use crate::config::Config;

/// Makes the member the only one of a new cluster, unless its old cluster is alive. The flag has no effect on an empty
/// directory or on a member that is alone, but it must be removed before the new cluster grows.
pub(crate) fn new_cluster(config: &Config) -> Result<(), Failure> {
    if !config.forced.new_cluster || !has_member(&config.data_dir) {
        return Ok(());
    }
    if config.log_dir.is_some() {
        // A copied or moved member must link to the log in `--wal-dir` before the recovery reads that log.
        match DataDir::open_with_log(&config.data_dir, config.log_dir.as_deref()) {
            Ok(_) | Err(DataDirError::Unfinished { .. }) => {}
            Err(error) => return Err(error.to_string().into()),
        }
    }
    let recovery = match Recovery::open(&config.data_dir) {
        Ok(recovery) => recovery,
        Err(RecoverFailed::Empty) => return Ok(()),
        Err(error) => return Err(error.to_string().into()),
    };
    let old = recovery.identity().clone();
    // A *resumed* recovery continues an interrupted one. It must finish even if it lists no other members by now.
    if !recovery.is_resumed() && recovery.members().iter().all(|member| member.id == old.member) {
        tracing::warn!("--force-new-cluster has no effect because this is the only member; remove the flag");
        return Ok(());
    }
    let created = recovery.run(Bump::ToClock).map_err(|error| format!("--force-new-cluster: {error}"))?;
    tracing::warn!(
        old_cluster = format_args!("{:x}", old.cluster.0),
        cluster = format_args!("{:x}", created.cluster.0),
        member = format_args!("{:x}", created.member.0),
        old_revision = created.origin.revision.0,
        "--force-new-cluster: created a new cluster of one. Remove the flag, then add members with empty data \
         directories. Never start the old members with their data again"
    );
    Ok(())
}

pub(crate) fn warn_if_no_sync(config: &Config) {
    if config.forced.no_sync && !config.dev {
        tracing::warn!(
            "--unsafe-no-fsync: writes are not synced to disk. A power cut or a crash of the machine LOSES \
             ACKNOWLEDGED WRITES and may leave a member that does not start"
        );
    }
}

/// Locks current and future pages on first use. Locking eagerly would commit every thread's entire stack.
pub(crate) fn lock_memory(config: &Config) -> Result<(), Failure> {
    if config.forced.lock_memory {
        mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT).map_err(|error| {
            format!(
                "--memory-mlock: cannot lock the memory: {error}. Raise the limit of locked memory (ulimit -l, LimitMEMLOCK=) or \
                 give the process CAP_IPC_LOCK"
            )
        })?;
    }
    Ok(())
}
