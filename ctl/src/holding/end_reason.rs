//! Tells the timeline why a program's lock or instance ends. A reason never has the program's arguments or output.

use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

use conclave_wire::conclave::v1::{EndReason, end_reason::Kind};

/// Returns `None` if the program has succeeded, which reads as an ordinary release.
pub(crate) fn of_exit(status: ExitStatus) -> Option<EndReason> {
    match status.code() {
        Some(0) => None,
        Some(code) => Some(EndReason { kind: Some(Kind::ProgramExited(format!("exit code {code}"))) }),
        None => Some(killed(&format!("signal {}", status.signal()?))),
    }
}

pub(crate) fn killed(text: &str) -> EndReason {
    EndReason { kind: Some(Kind::ProgramKilled(text.to_owned())) }
}

pub(crate) fn handed_over() -> EndReason {
    EndReason { kind: Some(Kind::HandedOver(true)) }
}

pub(crate) fn failed_check(reason: String) -> EndReason {
    EndReason { kind: Some(Kind::FailedCheck(reason)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_has_a_reason() {
        let kind = |raw| of_exit(ExitStatus::from_raw(raw))?.kind;
        assert_eq!(kind(0), None);
        assert_eq!(kind(3 << 8), Some(Kind::ProgramExited("exit code 3".to_owned())));
        assert_eq!(kind(9), Some(Kind::ProgramKilled("signal 9".to_owned())));
    }
}
