//! Reaps the orphans that `conclavectl` adopts as a container's first process. They would stay zombies otherwise.

use std::{
    io,
    sync::{Mutex, MutexGuard, PoisonError},
};

use rustix::process::{Pid, WaitOptions, getpid, waitpid};
use tokio::signal::unix::{self, SignalKind};

use crate::descendants;

/// Returns the children whose exit status a thread is waiting for. They are not reaped here.
pub(super) fn awaited_children() -> MutexGuard<'static, Vec<Pid>> {
    static AWAITED: Mutex<Vec<Pid>> = Mutex::new(Vec::new());
    AWAITED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reaps the children that have exited, apart from `watchdog`. Does nothing unless this is the first process.
pub(super) fn reap(watchdog: Option<Pid>) {
    if !getpid().is_init() {
        return;
    }
    let awaited = awaited_children();
    let children = descendants::children(getpid()).into_iter().filter_map(|child| Pid::from_raw(child.pid));
    for orphan in children.filter(|child| Some(*child) != watchdog && !awaited.contains(child)) {
        let _ = waitpid(Some(orphan), WaitOptions::NOHANG);
    }
}

/// Reaps each orphan from now on, when it exits. Only for a command without a [`Tree`](crate::Tree), whose watchdog this
/// would reap too.
pub fn keep_reaping_orphans() -> io::Result<()> {
    if getpid().is_init() {
        let mut child_exited = unix::signal(SignalKind::child())?;
        tokio::spawn(async move {
            while child_exited.recv().await.is_some() {
                reap(/* watchdog */ None);
            }
        });
    }
    Ok(())
}
