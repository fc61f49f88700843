//! Proposes this member's name and client URLs until the membership table has them.

use conclave_state::{members, mvcc::Published};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::{MemberPublish, command};

/// A proposal may be lost with a leader. Applying this one twice is harmless.
const RETRY_MS: u64 = 1_000;

/// Publishes this member's name and client URLs, with retries.
#[derive(Debug)]
pub struct Publisher {
    member: MemberId,
    name: String,
    client_urls: Vec<String>,
    done: bool,
    next_ms: u64,
}

impl Publisher {
    #[must_use]
    pub fn new(member: MemberId, name: String, client_urls: Vec<String>) -> Self {
        Self { member, name, client_urls, done: false, next_ms: 0 }
    }

    /// Returns the command to propose, if the table is outdated and the retry interval has passed.
    pub(crate) fn due(&mut self, now_ms: u64, published: &Published) -> Option<command::Kind> {
        if self.done {
            return None;
        }
        let known = members::get(&published.load().view, self.member);
        if known.is_some_and(|known| known.name == self.name && known.client_urls == self.client_urls) {
            self.done = true;
            return None;
        }
        if now_ms < self.next_ms {
            return None;
        }
        self.next_ms = now_ms + RETRY_MS;
        Some(command::Kind::MemberPublish(MemberPublish {
            id: self.member.0,
            name: self.name.clone(),
            client_urls: self.client_urls.clone(),
        }))
    }
}
