//! Holds a lock, job or leadership for a command, and runs the user's program only for that long.
//!
//! Two programs must not work under one lock at once. Each way to lose a lock has its safeguard:
//!
//! | The holder | Safeguard |
//! |---|---|
//! | Reaches no member | Each answered heartbeat says how long the `session` is protected. `program` sends SIGTERM and SIGKILL before that time ends, and the cluster waits for the lock delay after it |
//! | Is paused | The supervisor's watchdog has the time of SIGKILL too |
//! | Is killed | The watchdog kills the program at once, and the session still lasts for its last promise |
//! | Has its key deleted or its lease revoked | The next command waits, for a limited time, until the holder has removed its `run_marker` |
//! | Dies with its container | The kernel kills the program. With a `death_proof`, the next command need not wait for the session |
//!
//! `program_check` probes the program's health. `readiness` and `systemd_watchdog` report to a service manager, and
//! `nested` lets `lock` cooperate with a `service register` that it runs. `end_reason` tells the timeline
//! why a program ended.

pub(crate) mod death_proof;
pub(crate) mod end_reason;
pub(crate) mod nested;
pub(crate) mod program;
pub(crate) mod program_check;
pub(crate) mod readiness;
mod run_marker;
pub(crate) mod session;
pub(crate) mod startup;
pub(crate) mod systemd_watchdog;
