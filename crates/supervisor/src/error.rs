//! The failures of the supervisor itself, as opposed to those of a program.

use std::io;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot listen for signals: {0}")]
    Signals(io::Error),
    #[error("cannot supervise the program: {0}")]
    Watchdog(io::Error),
}
