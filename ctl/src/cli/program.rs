//! The options of every command that runs a program.

use std::time::Duration;

use clap::Args;
use conclave_supervisor::Options;

use super::value;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Supervision {
    /// Time from a forwarded SIGTERM, SIGINT or SIGQUIT until the program is killed; 0 waits indefinitely
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = value::duration)]
    pub(crate) kill_after: Option<Duration>,
    /// Wait for every daemon that the program started, even for helpers such as gpg-agent, and even if it failed
    #[arg(long)]
    pub(crate) wait_for_daemons: bool,
    /// After the program succeeds, do not wait for the daemons that it started (processes that called setsid)
    #[arg(long, conflicts_with = "wait_for_daemons")]
    pub(crate) leave_daemons: bool,
    /// The time after which the program is stopped. Only `cron` has a flag for it.
    #[arg(skip)]
    pub(crate) time_limit: Option<Duration>,
    /// Whether the program is `service register`, which passes signals on to a program of its own.
    #[arg(skip)]
    pub(crate) is_nested: bool,
    /// The part of `kill_after` that was added for a nested command's drain.
    #[arg(skip)]
    pub(crate) nested_drain: Duration,
    /// The position in the command line of the program that messages name.
    #[arg(skip)]
    pub(crate) named_word: usize,
}

impl From<Supervision> for Options {
    fn from(flags: Supervision) -> Self {
        Self {
            kill_after: flags.kill_after.unwrap_or_default(),
            wait_for_daemons: flags.wait_for_daemons,
            leave_daemons: flags.leave_daemons,
            time_limit: flags.time_limit,
            is_nested: flags.is_nested,
            nested_drain: flags.nested_drain,
        }
    }
}
