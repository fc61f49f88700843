//! Tells which error a server returned.
//!
//! etcd's protocol has only a coarse code and a fixed message for each error, and proxies change the code. This is the one
//! place that knows the messages, so commands can add context to an error's text without hiding its kind.

use conclave_client::status::{is_quota_error, is_rate_error};
pub(crate) use conclave_state::error::Error as Kind;
use tonic::{Code, Status};

/// An error that may have come from a server. All questions are false for any other error.
pub(crate) trait ServerError {
    /// Returns the server's code and message.
    fn reply(&self) -> Option<(Code, &str)>;

    fn is(&self, kind: Kind) -> bool {
        // A cancelled watch, or a proxy, puts the code's name before the message.
        self.reply().is_some_and(|(_, message)| message.ends_with(kind.text()))
    }

    fn is_any(&self, kinds: &[Kind]) -> bool {
        kinds.iter().any(|kind| self.is(*kind))
    }

    fn has_code(&self, code: Code) -> bool {
        self.reply().is_some_and(|(own, _)| own == code)
    }

    /// Whether a quota is reached that time or an administrator can clear.
    fn is_quota_error(&self) -> bool {
        self.reply().is_some_and(|(_, message)| is_quota_error(message))
    }

    /// Whether a quota is reached that time alone clears.
    fn is_rate_error(&self) -> bool {
        self.reply().is_some_and(|(_, message)| is_rate_error(message))
    }

    /// Whether gRPC refused to send or to receive a message because of its size.
    fn oversized_message(&self) -> Option<Direction> {
        let (_, message) = self.reply()?;
        let (action, _) = message.split_once(" larger than max")?;
        Some(if action.ends_with("send message") { Direction::Sending } else { Direction::Receiving })
    }

    /// Whether a smaller request could succeed.
    fn is_too_large(&self) -> bool {
        self.is_any(&[Kind::TooManyOps, Kind::RequestTooLarge]) || self.oversized_message().is_some()
    }

    /// Whether the members' `--health-checks-targets` do not allow a check.
    fn is_forbidden_check_target(&self) -> bool {
        const PARTS: [&str; 2] = ["checks are disabled", "is not among --health-checks-targets"];
        self.reply().is_some_and(|(_, message)| PARTS.iter().any(|part| message.contains(part)))
    }
}

pub(crate) enum Direction {
    Sending,
    Receiving,
}

impl ServerError for Status {
    fn reply(&self) -> Option<(Code, &str)> {
        Some((self.code(), self.message()))
    }
}

impl ServerError for conclave_client::Error {
    fn reply(&self) -> Option<(Code, &str)> {
        match self {
            Self::Refused { code, text } => Some((*code, text)),
            Self::Login(text) => Some((Code::InvalidArgument, text)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        client::Fault,
        failure::{Failure, code},
    };

    #[test]
    fn only_the_status_decides_the_kind_of_a_failure() {
        let denied = Failure::from(Fault::Status(Status::unknown(Kind::PermissionDenied.text())));
        assert!(denied.within(code::ERROR, |text| format!("{text} for this key")).is(Kind::PermissionDenied));

        let local = Failure::new(code::ERROR, format!("there is no key {}", Kind::PermissionDenied.text()));
        assert!(!local.is(Kind::PermissionDenied) && !local.to_string().contains("Hint"));
    }
}
