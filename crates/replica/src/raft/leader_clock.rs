//! Gives forwarded ZooKeeper commands the leader's time.
//!
//! That time becomes a znode's `mtime` and decides which TTL nodes are deleted, so no follower's clock may set it.

use conclave_wire::conclave::raft::v1::{Command, Entry, ZkCommand, command::Kind};
use prost::Message as _;

use super::{
    conf_changes::command_number,
    message::{Message, MessageKind},
};

/// The field number of [`Kind::Zookeeper`].
const ZOOKEEPER_COMMAND: u32 = 75;

/// Sets the time of the ZooKeeper commands that a message proposes.
pub fn stamp(mut message: Message, wall_clock_ms: impl Fn() -> i64) -> Message {
    if message.kind != MessageKind::Propose {
        return message;
    }
    for entry in message.entries.iter_mut().filter(|entry| command_number(&entry.data) == Some(ZOOKEEPER_COMMAND)) {
        // Protobuf merges concatenated messages. Decoding instead would cost more, and drop the fields of later versions.
        let time = encode(ZkCommand { time_ms: wall_clock_ms(), action: None });
        entry.data = [&entry.data[..], &time[..]].concat().into();
    }
    message
}

fn encode(command: ZkCommand) -> Vec<u8> {
    Entry { header: None, command: Some(Command { kind: Some(Kind::Zookeeper(command)) }) }.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use conclave_storage::types::{LogIndex, MemberId, Term};
    use conclave_wire::conclave::raft::v1::{ZkReap, zk_command::Action};

    use super::*;
    use crate::log::{EntryKind, LogEntry};

    #[test]
    fn only_a_proposal_gets_the_time_and_it_keeps_its_action() {
        let reap = |time_ms| encode(ZkCommand { time_ms, action: Some(Action::Reap(ZkReap {})) });
        for (kind, expected_ms) in [(MessageKind::Propose, 5), (MessageKind::ProposeRejected, 900)] {
            let entry = LogEntry { index: LogIndex(0), term: Term(0), kind: EntryKind::Normal, data: reap(900).into() };
            let message = Message { entries: vec![entry], ..Message::new(kind, MemberId(1), MemberId(2), Term(1)) };

            let stamped = stamp(message, || 5);
            assert_eq!(Entry::decode(&stamped.entries[0].data[..]), Entry::decode(&reap(expected_ms)[..]));
        }
    }
}
