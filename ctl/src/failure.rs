//! Command failures: etcdctl's message and exit code, followed by hints.

use std::{error::Error as _, fmt, io};

use conclave_backup::{BackupError, ErrorKind};
use tonic::{Code, Status};

use crate::{
    print::escaped,
    server_error::{Direction, Kind, ServerError},
};

/// Exit codes, as scripts around etcdctl test them.
pub(crate) mod code {
    pub(crate) const ERROR: i32 = 1;
    pub(crate) const BAD_CONNECTION: i32 = 2;
    /// Input from standard input, a prompt or a file is invalid or unreadable, or the prefix for `check` has keys.
    pub(crate) const INVALID_INPUT: i32 = 3;
    /// A flag has an unsupported value.
    pub(crate) const BAD_FEATURE: i32 = 4;
    pub(crate) const INTERRUPTED: i32 = 5;
    /// `lock --no-wait` or `--wait` did not get the lock.
    pub(crate) const BUSY: i32 = 73;
    /// The program was stopped because its lock was lost or handed over. It can be retried.
    pub(crate) const UNPROTECTED: i32 = 75;
    /// The program cannot be started, or does not exist. Both match a shell's codes.
    pub(crate) const NOT_EXECUTABLE: i32 = 126;
    pub(crate) const NO_SUCH_PROGRAM: i32 = 127;
    pub(crate) const BAD_ARGS: i32 = 128;
    /// A signal ended the program. Its number is added, as in a shell.
    pub(crate) const SIGNAL_BASE: i32 = 128;
    /// The output was closed. Matches a shell's code for SIGPIPE.
    pub(crate) const BROKEN_PIPE: i32 = 141;
}

/// An error that ends the program with an exit code. If etcdctl has the same error, the first printed line matches it.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: i32,
    /// `None` if there is nothing to print, for example because the command has printed the error itself.
    text: Option<String>,
    hints: Vec<String>,
    /// The error of the server or the connection that caused this.
    status: Option<Box<Status>>,
    /// What a timeout's text does not say: the last attempt's error.
    pub(crate) cause: Option<String>,
    /// A long-running command can continue with a new session.
    pub(crate) is_retryable: bool,
    /// It can also continue after this, if its password can change.
    pub(crate) is_refused_login: bool,
    /// The process should die of this signal instead of exiting.
    pub(crate) signal: Option<i32>,
}

impl Failure {
    pub(crate) fn new(code: i32, text: impl Into<String>) -> Self {
        Self { text: Some(text.into()), ..Self::silent(code) }
    }

    /// Records the status that the text describes, and adds the hint for it.
    pub(crate) fn caused_by(mut self, status: &Status) -> Self {
        self.hints.extend(hint_for(status).map(str::to_owned));
        Self { status: Some(Box::new(status.clone())), ..self }
    }

    /// Whether the connection failed, as when one side refuses the other's certificate.
    pub(crate) fn is_lost_connection(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.source().is_some())
    }

    pub(crate) fn bad_args(text: impl Into<String>) -> Self {
        Self::new(code::BAD_ARGS, text)
    }

    /// Creates a failure that prints nothing.
    pub(crate) fn silent(code: i32) -> Self {
        Self {
            code,
            text: None,
            hints: Vec::new(),
            status: None,
            cause: None,
            is_retryable: false,
            is_refused_login: false,
            signal: None,
        }
    }

    /// Creates a failure that prints nothing, and ends the process with `signal`.
    pub(crate) fn signalled(signal: i32) -> Self {
        Self { signal: Some(signal), ..Self::silent(code::SIGNAL_BASE + signal) }
    }

    pub(crate) fn retryable(self, is_retryable: bool) -> Self {
        Self { is_retryable, ..self }
    }

    /// Makes the failure end even a long-running command.
    pub(crate) fn permanent(self) -> Self {
        Self { is_retryable: false, is_refused_login: false, ..self }
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    pub(crate) fn replace_hints(self, hint: String) -> Self {
        Self { hints: vec![hint], ..self }
    }

    /// Changes the message and each hint.
    pub(crate) fn reworded(self, change: impl Fn(&str) -> String) -> Self {
        let hints = self.hints.iter().map(|hint| change(hint)).collect();
        Self { text: self.text.as_deref().map(change), hints, ..self }
    }

    /// Wraps the message in context and replaces the exit code.
    pub(crate) fn within(self, code: i32, wrap: impl FnOnce(String) -> String) -> Self {
        Self { code, text: self.text.map(wrap), ..self }
    }

    pub(crate) fn text(&self) -> &str {
        self.text.as_deref().unwrap_or_default()
    }
}

impl ServerError for Failure {
    fn reply(&self) -> Option<(Code, &str)> {
        self.status.as_ref()?.reply()
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        let code = match error.kind {
            ErrorKind::InvalidOption => code::BAD_ARGS,
            ErrorKind::Failed => code::ERROR,
        };
        Self { text: Some(error.text().to_owned()), hints: error.hints, ..Self::silent(code) }
    }
}

impl From<conclave_supervisor::Error> for Failure {
    fn from(error: conclave_supervisor::Error) -> Self {
        Self::new(code::ERROR, error.to_string())
    }
}

impl From<io::Error> for Failure {
    /// Only for output errors. Other I/O errors need their own context.
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::silent(code::BROKEN_PIPE);
        }
        Self::new(code::ERROR, format!("cannot write the output: {error}"))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(text) = &self.text else { return Ok(()) };
        writeln!(f, "Error: {}", escaped(text))?;
        self.hints.iter().try_for_each(|hint| writeln!(f, "Hint:  {}", escaped(hint)))
    }
}

const TIMEOUT_HINT: &str = "No majority agreed in time; the change may or may not have happened. `conclavectl status` \
                            shows which members respond.";

const HINTS: &[(Kind, &str)] = &[
    (
        Kind::NoSpace,
        "Writes are rejected until space is free. Delete any unneeded keys or znodes, and read the revision from \
         `conclavectl status`. Then run `conclavectl compaction REVISION`, `conclavectl defrag --cluster` and \
         `conclavectl alarm disarm`.",
    ),
    (
        Kind::Compacted,
        "That part of the history is gone. Leave out --rev for the newest state, and start watches from its revision.",
    ),
    (Kind::FutureRev, "The store has not reached that revision; `conclavectl status` shows it."),
    (
        Kind::NoLeader,
        "The cluster has no leader: most members must run and reach each other. `conclavectl status` shows which members respond.",
    ),
    (
        Kind::NotLeader,
        "Only the leader can do this: name all members with --endpoints; `conclavectl status` shows the leader.",
    ),
    (Kind::Timeout, TIMEOUT_HINT),
    (Kind::TimeoutDueToLeaderFail, TIMEOUT_HINT),
    (Kind::TimeoutDueToConnectionLost, TIMEOUT_HINT),
    (Kind::TimeoutWaitAppliedIndex, TIMEOUT_HINT),
    (Kind::TimeoutLeaderTransfer, TIMEOUT_HINT),
    (
        Kind::LeaseNotFound,
        "A lease ends when it is not renewed in time; `conclavectl lease list` shows the current leases.",
    ),
    (Kind::RequestTooLarge, "Raise --max-request-bytes on all members, or store less under one key."),
    (Kind::TooManyOps, "Raise --max-txn-ops on all members, or split the transaction."),
    (Kind::UserEmpty, "Authentication is enabled: use --user NAME:PASSWORD."),
    (Kind::InvalidAuthToken, "The token may have expired. For an issuer's token, the member's log names the cause."),
    (Kind::AuthFailed, "Check --user and --password; names and passwords are case-sensitive."),
    (
        Kind::PermissionDenied,
        "An administrator can grant access with `conclavectl role grant-permission ROLE readwrite KEY`. For a lock or \
         service, replace KEY with `--prefix NAME/`.",
    ),
    (Kind::LearnerNotReady, "It is still catching up: try again in a moment."),
    (Kind::MemberNotEnoughStarted, "Start the member that was added last, or remove it, before changing more."),
    (
        Kind::Unhealthy,
        "Voters must have been connected for five seconds. Check them with `conclavectl status`, then try again.",
    ),
    (
        Kind::ReadReplicasNotEnabled,
        "A new cluster reaches that level once all its initial members run. Start or remove any that is down.",
    ),
    (Kind::TooManyLearners, "Promote or remove the existing learner, or raise --max-learners."),
    (Kind::PeerURLExist, "A member with this URL is listed by `conclavectl member list`."),
    (Kind::MemberNotFound, "`conclavectl member list` shows the members and their ids (hexadecimal)."),
    (Kind::Corrupt, "Members disagree about their data; compare `conclavectl endpoint hashkv --cluster`."),
    (Kind::ZnodesExist, "`conclavectl zookeeper ls /` shows them. --replace deletes them."),
];

fn hint_for(status: &Status) -> Option<&'static str> {
    if let Some((_, hint)) = HINTS.iter().find(|(kind, _)| status.is(*kind)) {
        return Some(hint);
    }
    if conclave_client::status::is_cut(status) {
        return Some("The response was cut off; a change may or may not have happened.");
    }
    match (status.oversized_message(), status.code()) {
        (Some(Direction::Receiving), _) => Some("Raise --max-recv-bytes, or ask for less with --limit."),
        (Some(Direction::Sending), _) => Some("Raise --max-request-bytes here, and on all members."),
        (None, Code::DeadlineExceeded) => Some(TIMEOUT_HINT),
        (None, Code::Unimplemented) => Some("This server does not support the request."),
        (None, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_matches_etcdctl_and_the_hint_follows() {
        let status = Status::resource_exhausted(Kind::NoSpace.text());
        let failure = Failure::new(code::ERROR, status.message()).caused_by(&status);
        let displayed = failure.to_string();
        let mut lines = displayed.lines();
        assert_eq!(lines.next(), Some("Error: etcdserver: mvcc: database space exceeded"));
        assert!(lines.next().is_some_and(|line| line.starts_with("Hint:  ") && line.contains("alarm disarm")));
    }

    #[test]
    fn a_closed_pipe_prints_no_error() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!((failure.code, failure.to_string().as_str()), (code::BROKEN_PIPE, ""));
    }
}
