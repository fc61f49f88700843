//! Tests the handling of messages that a lane could not send.

use std::time::Duration;

use bytes::Bytes;
use conclave_replica::{
    log::{EntryKind, LogEntry},
    raft::message::{Extension, Forward, Message, MessageKind},
};
use conclave_storage::types::{LogIndex, MemberId, Term};

use crate::{
    peers::{
        membership::MemberList,
        transport::{Lane, Transport},
    },
    runtime::event::Event,
};

fn message(kind: MessageKind, number: u64) -> Message {
    let data = Bytes::from_static(b"proposal");
    let entry = LogEntry { index: LogIndex(0), term: Term(0), kind: EntryKind::Normal, data };
    let message = Message::new(kind, MemberId(1), MemberId(2), Term(7));
    Message { entries: vec![entry], ..message }.with(Extension::Forward(Forward { boot: 1, number }))
}

fn events(transport: &Transport) -> Vec<Event> {
    let mut events = Vec::new();
    transport.events().take(&mut events, Some(Duration::ZERO));
    events
}

/// Returns the numbers of the proposals reported as unsent.
fn unsent(transport: &Transport) -> Vec<u64> {
    let number = |event| match event {
        Event::Unsent(message) => {
            assert_eq!(message.kind, MessageKind::Propose);
            assert_eq!((message.from, message.to, message.term), (MemberId(1), MemberId(2), Term(7)));
            assert!(!message.reject && message.entries.len() == 1, "as if its leader had no time for it");
            message.forward().map(|forward| forward.number)
        }
        _ => None,
    };
    events(transport).into_iter().filter_map(number).collect()
}

#[test]
fn unsent_proposals_are_returned() {
    let transport = Transport::new(LogIndex(0), MemberList::default());
    let outbox = transport.outbox(MemberId(2));
    let propose = |number| transport.send(vec![message(MessageKind::Propose, number)]);
    propose(1);
    assert_eq!(unsent(&transport), [1], "no peer is connected");
    outbox.open(Lane::Append);
    propose(2);
    propose(3);
    assert!(unsent(&transport).is_empty());
    let mut taken = Vec::new();
    assert!(outbox.take(Lane::Append, 1, &mut taken));
    assert_eq!(taken.len(), 1);
    transport.send(vec![message(MessageKind::Append, 0)]);
    transport.close(&outbox, Lane::Append);
    // The first may have reached the leader, so it must not be proposed again.
    assert_eq!(unsent(&transport), [3]);
}

#[test]
fn raft_hears_once_that_a_lane_loses_messages() {
    let transport = Transport::in_test(LogIndex(0));
    let _outbox = transport.outbox(MemberId(2));

    transport.send(vec![message(MessageKind::Append, 0)]);
    assert!(matches!(events(&transport)[..], [Event::Unreachable(MemberId(2))]));

    transport.send(vec![message(MessageKind::Append, 0)]);
    assert!(events(&transport).is_empty());
}

#[test]
fn connection_events_are_queued_only_while_raft_runs() {
    let transport = Transport::new(LogIndex(0), MemberList::default());
    let report = || {
        transport.connection_refused(MemberId(2));
        transport.connection_resumed();
        events(&transport)
    };
    assert!(report().is_empty());

    transport.set_running();
    assert!(matches!(report()[..], [Event::ConnectionRefused(MemberId(2)), Event::ConnectionResumed]));
}
