//! A program that runs under a lock, and is stopped before somebody else can have it.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::process::ExitStatusExt,
    process::{Command, ExitStatus},
    time::Duration,
};

use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};
use tokio::task::{JoinHandle, spawn_blocking};

use super::session::{Held, Term};
use crate::{
    failure::{Failure, code},
    print::quote,
};

/// Parts of the TTL: the program is asked to stop when others may have the lock in a tenth, and killed in a hundredth.
const ASK: u32 = 10;
const KILL: u32 = 100;
/// Pause between looks at what still runs.
const LOOK: Duration = Duration::from_millis(5);

/// Runs it to its end; how it ended is how this command ends.
///
/// # Errors
/// With [`code::UNPROTECTED`] if it was stopped because the lock was about to be lost.
pub(super) async fn run(held: &mut Held, command: Command) -> Result<(), Failure> {
    judge(supervise(held, command).await?)
}

/// The same for who goes on after a program that failed.
pub(super) async fn supervise(held: &mut Held, mut command: Command) -> Result<ExitStatus, Failure> {
    let name = quote(command.get_program().as_encoded_bytes());
    let cannot = |error: io::Error| Failure::new(code::ERROR, format!("cannot run {name}: {error}"));
    let mut child = command.spawn().map_err(cannot)?;
    let process = Pid::from_child(&child);
    // The session must be kept meanwhile.
    let mut end = spawn_blocking(move || child.wait());
    loop {
        tokio::select! {
            ended = &mut end => return ended.expect("it does not panic").map_err(cannot),
            () = held.term.nearly_over(ASK) => break,
            () = held.stop.asked_alone() => send(process, Signal::TERM),
        }
    }
    let killed = stop(&held.term, end).await;
    let how = if killed { "killed" } else { "stopped" };
    let text = format!("session expired: {name} was {how}, because the lock could not be kept");
    Err(Failure::new(code::UNPROTECTED, text).hint(
        "Either somebody ended its lease, or the members were silent for too long: `conclavectl status` shows how they \
         are, and a larger --ttl bridges longer silence.",
    ))
}

/// Ends the program and all that it started. Whether some of it had to be killed.
async fn stop(term: &Term, end: JoinHandle<io::Result<ExitStatus>>) -> bool {
    // Who loses its parent now becomes a child of this process, and stays in sight. Where that cannot be had the program
    // itself ends all the same.
    let _ = set_child_subreaper(Some(getpid()));
    running().into_iter().for_each(|process| send(process, Signal::TERM));
    let ended = async {
        let _ = end.await;
        while !running().is_empty() {
            tokio::time::sleep(LOOK).await;
        }
    };
    tokio::select! {
        () = ended => return false,
        () = term.nearly_over(KILL) => {}
    }
    // What is killed cannot start anything new, so this comes to an end.
    loop {
        let left = running();
        if left.is_empty() {
            return true;
        }
        left.into_iter().for_each(|process| send(process, Signal::KILL));
        tokio::time::sleep(LOOK).await;
    }
}

/// One that has just ended needs no signal.
fn send(process: Pid, signal: Signal) {
    let _ = kill_process(process, signal);
}

/// All processes below this one.
fn running() -> Vec<Pid> {
    let Ok(all) = fs::read_dir("/proc") else { return Vec::new() };
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for entry in all.flatten() {
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        if let Some((process, parent)) = process(&stat) {
            children.entry(parent).or_default().push(process);
        }
    }
    let mut found = vec![getpid().as_raw_nonzero().get()];
    let mut at = 0;
    while at < found.len() {
        found.extend(children.remove(&found[at]).unwrap_or_default());
        at += 1;
    }
    found.into_iter().skip(1).filter_map(Pid::from_raw).collect()
}

/// (process, its parent) of a line of `/proc/PID/stat`; none if it has ended and only waits to be looked at.
fn process(stat: &str) -> Option<(i32, i32)> {
    let (process, rest) = stat.split_once(" (")?;
    // The name may hold anything, brackets too.
    let mut rest = rest.rsplit_once(") ")?.1.split(' ');
    let state = rest.next()?;
    let parent = rest.next()?.parse().ok()?;
    (state != "Z" && state != "X").then_some((process.parse().ok()?, parent))
}

pub(super) fn judge(status: ExitStatus) -> Result<(), Failure> {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => Err(Failure::new(code, format!("exit status {code}"))),
        // What Go's exit code -1 becomes.
        (None, signal) => Err(Failure::new(255, format!("ended by signal {}", signal.unwrap_or_default()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_and_their_parents() {
        assert_eq!(process("17 (sh) S 12 17 12 0 -1"), Some((17, 12)));
        assert_eq!(process("18 (a) Z 1) R 17 18 12 0 -1"), Some((18, 17)), "a name is what its owner likes");
        assert_eq!(process("19 (gone) Z 17 19 12 0 -1"), None);
        assert_eq!(process(""), None);
    }
}
