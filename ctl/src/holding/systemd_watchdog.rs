//! Answers systemd's watchdog in a unit with `WatchdogSec` (sd_watchdog_enabled(3)).
//!
//! While the program of `lock` or `service register` runs, it alone must answer, so that systemd notices if it hangs. At
//! all other times, as in a standby, this process answers.

use std::{
    env,
    process::{self, Command},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use conclave_net::systemd;
use tokio::{task::spawn_blocking, time::sleep};

const LIMIT_VARIABLE: &str = "WATCHDOG_USEC";
/// Names the only process that is watched. Without it, every process that has the limit may answer.
const PID_VARIABLE: &str = "WATCHDOG_PID";
/// Twice as many as systemd advises, because the program may have used half of the limit when it exits.
const ANSWERS_PER_LIMIT: u32 = 4;

static IS_HANDED_OVER: AtomicBool = AtomicBool::new(false);

/// Returns the longest time that systemd allows between two answers, if it watches this process.
fn limit() -> Option<Duration> {
    let micros = env::var(LIMIT_VARIABLE).ok()?.parse().ok().filter(|micros| *micros > 0)?;
    let is_watched = env::var(PID_VARIABLE).ok().is_none_or(|pid| pid.parse() == Ok(process::id()));
    is_watched.then(|| Duration::from_micros(micros))
}

fn answer() {
    // If the socket is unusable, systemd reports the missing answer.
    let _ = systemd::notify("WATCHDOG=1");
}

/// Answers in the background from now on. The first answer waits too, so that a short command which a watched program
/// runs does not answer for it.
pub(crate) fn keep_answering() {
    let Some(limit) = limit() else { return };
    tokio::spawn(async move {
        loop {
            sleep(limit / ANSWERS_PER_LIMIT).await;
            if !IS_HANDED_OVER.load(Relaxed) {
                // Sending blocks while systemd's queue is full.
                let _ = spawn_blocking(answer).await;
            }
        }
    });
}

/// Leaves the answers to a program that is about to start. It has the whole limit for its first one.
pub(crate) fn hand_over(command: &mut Command) {
    if limit().is_some() {
        command.env_remove(PID_VARIABLE);
        IS_HANDED_OVER.store(true, Relaxed);
        answer();
    }
}

/// Answers again, because the program has ended.
pub(crate) fn take_back() {
    IS_HANDED_OVER.store(false, Relaxed);
}
