//! Finds and signals the processes below a given one, the *root*.
//!
//! This process can share a CPU limit with a busy program, and then gets only a small part of it. Reading every process
//! of the machine would take seconds, during which the program's lock could expire.
//!
//! *Invariants*
//!
//! - A process is signalled as soon as it is found.
//! - If the kernel lists each thread's children, no process outside the tree is read.
//!
//! A search can miss a process that forks or exits meanwhile, so callers repeat [`kill`] until the tree is empty.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use nix::unistd::getsid;
use rustix::process::{Pid, Signal, getpid};

use crate::processes::{Process, reap, send_signal};

/// How often a walk reads the root's children. A process that exits during the walk leaves its own children to the root.
const MAX_ROOT_READS: usize = 4;

/// Lists the children of `parent`.
pub(super) fn children(parent: Pid) -> Vec<Process> {
    let parent = parent.as_raw_nonzero().get();
    let candidates = if has_child_lists() { child_ids(parent) } else { all_ids() };
    candidates.into_iter().filter_map(Process::find).filter(|process| process.parent == parent).collect()
}

/// Lists the processes below `root`, each after its parent.
pub(super) fn list(root: Pid) -> Vec<Process> {
    let mut found = Vec::new();
    for_each(root, |pid| found.extend(Process::find(pid)));
    found
}

/// Visits the ID of each process below `root`, after that of its parent.
pub(super) fn for_each(root: Pid, visit: impl FnMut(i32)) {
    let root = root.as_raw_nonzero().get();
    if has_child_lists() { walk(root, visit) } else { scan(root, visit) }
}

pub(super) fn signal(root: Pid, signal: Signal) {
    for_each(root, |pid| send_signal(pid, signal));
}

/// Kills the processes below `root`.
///
/// Unlike [`signal`], it signals a whole generation before it looks for the next, because a signal costs far less than
/// a read. The root adopts the processes that this misses, so the next call finds them first.
pub(super) fn kill(root: Pid) {
    if !has_child_lists() {
        return signal(root, Signal::KILL);
    }

    let mut parents = vec![root.as_raw_nonzero().get()];
    while !parents.is_empty() {
        let generation = parents.into_iter().flat_map(child_ids);
        parents = generation.inspect(|pid| send_signal(*pid, Signal::KILL)).collect();
    }
}

/// Kills every descendant of this process, which must be a *subreaper*: Linux then makes it the parent of its orphaned
/// descendants, so none is left once it has no children.
pub(super) async fn kill_all() {
    while reap(|_, _| {}) {
        kill(getpid());
        tokio::time::sleep(crate::POLL_INTERVAL).await;
    }
}

/// Whether the kernel was built with `CONFIG_PROC_CHILDREN`.
fn has_child_lists() -> bool {
    Path::new("/proc/thread-self/children").exists()
}

/// Returns the children of all threads of `parent`.
fn child_ids(parent: i32) -> Vec<i32> {
    let mut ids = Vec::new();
    for thread in fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        ids.extend(list.split_whitespace().filter_map(|id| id.parse::<i32>().ok()));
    }
    ids
}

fn all_ids() -> Vec<i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Follows the kernel's lists of children.
fn walk(root: i32, mut visit: impl FnMut(i32)) {
    let mut seen = BTreeSet::new();
    for _ in 0..MAX_ROOT_READS {
        let mut pending: Vec<_> = child_ids(root).into_iter().filter(|pid| seen.insert(*pid)).collect();
        if pending.is_empty() {
            return;
        }
        while let Some(pid) = pending.pop() {
            // The visit may end the process, which then has no children.
            pending.extend(child_ids(pid).into_iter().filter(|child| seen.insert(*child)));
            visit(pid);
        }
    }
}

/// Reads the parent of every process of the machine, beginning with those that are likely to be in the tree.
fn scan(root: i32, mut visit: impl FnMut(i32)) {
    // Most of the tree is in the watchdog's session, and asking for a session is far cheaper than reading a parent.
    // The rest was created after the root, so it has the following IDs. For lower IDs the subtraction wraps.
    let is_in_session = |pid| getsid(Some(nix::unistd::Pid::from_raw(pid))).is_ok_and(|id| id.as_raw() == root);
    let mut ids = all_ids();
    ids.sort_by_cached_key(|pid| (!is_in_session(*pid), pid.wrapping_sub(root).cast_unsigned()));

    let mut tree = BTreeSet::from([root]);
    // The processes whose parent is not known to be in the tree, by parent.
    let mut unplaced: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for process in ids.into_iter().filter_map(Process::find) {
        if !tree.contains(&process.parent) {
            unplaced.entry(process.parent).or_default().push(process.pid);
            continue;
        }
        let mut pending = vec![process.pid];
        while let Some(pid) = pending.pop() {
            visit(pid);
            tree.insert(pid);
            pending.extend(unplaced.remove(&pid).unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, BufRead, BufReader},
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn both_searches_find_each_descendant_after_its_parent() -> io::Result<()> {
        // Each shell prints its ID and starts the next, one of them in a new session. The last waits for the input's end.
        let script = r#"echo $$; case $1 in 1) sh -c "$0" "$0" 2;; 2) setsid sh -c "$0" "$0" 3;; 3) sh -c "$0" "$0" 4;; 4) read line;; esac; :"#;
        let mut command = Command::new("sh");
        let mut root =
            command.args(["-c", script, script, "1"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(root.stdout.take().expect("a pipe")).lines();
        let chain: Vec<i32> = lines.take(4).map(|line| line.expect("a line").parse().expect("a process ID")).collect();

        let mut found = Vec::new();
        for_each(Pid::from_child(&root), |pid| found.push(pid));
        let mut scanned = Vec::new();
        scan(chain[0], |pid| scanned.push(pid));
        root.wait()?;

        assert_eq!((&found[..], &scanned[..]), (&chain[1..], &chain[1..]));
        Ok(())
    }
}
