//! Runs contenders for a lock or election (`tests/peers/contend`) and checks their reports.
//!
//! Clocks cannot order holds, because of skew and paused processes. The checker therefore uses only revisions.

use std::{
    process::{Command, Stdio},
    sync::mpsc::Receiver,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    client::TIMEOUT,
    process::{Process, peers},
};

/// One contender's time with the lock, in revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    pub way: String,
    /// The key's create revision, which is its queue position.
    pub created: i64,
    /// Revisions of the first and last write under the lock.
    pub first: i64,
    pub last: i64,
}

/// Running contenders.
#[derive(Debug)]
pub struct Contenders {
    process: Process,
    lines: Receiver<String>,
    pub holds: Vec<Hold>,
}

impl Contenders {
    /// Starts them, and waits until all have their leases.
    ///
    /// # Errors
    /// If they cannot be started.
    pub fn start(endpoints: &[String], modes: &str, contenders: u32, holds: u32) -> Result<Self> {
        let mut command = Command::new(peers()?.join("contend"));
        command.args(["-endpoints", &endpoints.join(","), "-ways", modes]);
        command.args(["-contenders", &contenders.to_string(), "-holds", &holds.to_string()]);
        let mut process = Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit()))?;
        let mut contenders = Self { lines: process.lines()?, process, holds: Vec::new() };
        while !contenders.next()? {}
        Ok(contenders)
    }

    /// Reads a line and returns whether it is "ready".
    fn next(&mut self) -> Result<bool> {
        let line = self.lines.recv_timeout(TIMEOUT).context("no output from the contenders")?;
        if line == "ready" {
            return Ok(true);
        }
        self.record(&line)?;
        Ok(false)
    }

    fn record(&mut self, line: &str) -> Result<()> {
        let hold: Value = serde_json::from_str(line)?;
        let number = |name: &str| hold[name].as_i64().with_context(|| format!("no {name} in {line}"));
        self.holds.push(Hold {
            way: hold["way"].as_str().context("missing lock method")?.to_owned(),
            created: number("created")?,
            first: number("first")?,
            last: number("last")?,
        });
        Ok(())
    }

    /// Waits until `holds` holds are reported.
    ///
    /// # Errors
    /// Fails if progress stalls.
    pub fn until(&mut self, holds: usize) -> Result<()> {
        while self.holds.len() < holds {
            self.next()?;
        }
        Ok(())
    }

    /// Waits for the contenders to finish.
    ///
    /// # Errors
    /// Fails if they time out or exit with an error.
    pub fn finish(mut self, holds: usize) -> Result<Vec<Hold>> {
        self.until(holds)?;
        let status = self.process.wait_within(TIMEOUT)?;
        ensure!(status.success(), "the contenders ended with {status}");
        // A contender that loses its member during release acquires the lock once more.
        while let Ok(line) = self.lines.recv() {
            self.record(&line)?;
        }
        Ok(self.holds)
    }
}

/// Checks mutual exclusion and FIFO order.
///
/// # Errors
/// Reports the two conflicting holds.
pub fn check(holds: &[Hold]) -> Result<()> {
    let mut holds = holds.to_vec();
    holds.sort_by_key(|hold| hold.first);
    for pair in holds.windows(2) {
        let [earlier, later] = pair else { continue };
        ensure!(earlier.last < later.first, "two held at the same time: {earlier:?} and {later:?}");
        ensure!(earlier.created < later.created, "a later waiter acquired first: {earlier:?} before {later:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(created: i64, first: i64, last: i64) -> Hold {
        Hold { way: "lock".to_owned(), created, first, last }
    }

    #[test]
    fn the_checker_detects_overlap_and_queue_jumping() {
        assert!(check(&[hold(3, 9, 10), hold(2, 6, 7)]).is_ok());
        let twice = check(&[hold(2, 6, 9), hold(3, 8, 10)]).expect_err("they overlap");
        assert!(twice.to_string().starts_with("two held at the same time"));
        let jumped = check(&[hold(5, 6, 7), hold(3, 9, 10)]).expect_err("the queue was jumped");
        assert!(jumped.to_string().starts_with("a later waiter acquired first"));
    }
}
