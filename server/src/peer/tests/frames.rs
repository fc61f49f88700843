//! Tests that frames survive any fragmentation and that no input makes a reader panic.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use conclave_replica::{
    log::{EntryKind, LogEntry},
    raft::{
        message::{
            Extension, Forward, LeaseOp, LeaseQuery, LeaseQueryResponse, LeaseTime, Message, MessageKind, Recover,
            RecoverState,
        },
        request::RequestToken,
    },
};
use conclave_state::snapshot::SnapshotMeta;
use conclave_storage::types::{ClusterId, LeaseId, LogIndex, MemberId, Revision, Term};
use conclave_wire::conclave::peer::v1::{self as pb, frame};
use prost::Message as _;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::io::{AsyncRead, ReadBuf};

use crate::peer::{
    convert::{is_valid_route, message_from_proto, message_to_proto},
    wire::{self, Reader, WireError},
};

const KINDS: [MessageKind; 21] = [
    MessageKind::Snapshot,
    MessageKind::Propose,
    MessageKind::Append,
    MessageKind::AppendResponse,
    MessageKind::RequestVote,
    MessageKind::RequestVoteResponse,
    MessageKind::RequestPreVote,
    MessageKind::RequestPreVoteResponse,
    MessageKind::Heartbeat,
    MessageKind::HeartbeatResponse,
    MessageKind::TimeoutNow,
    MessageKind::ReadIndex,
    MessageKind::ReadIndexResponse,
    MessageKind::ProposeRejected,
    MessageKind::LeaseQuery,
    MessageKind::LeaseQueryResponse,
    MessageKind::RecoverRequest,
    MessageKind::RecoverResponse,
    MessageKind::CompareRequest,
    MessageKind::CompareResponse,
    MessageKind::Recovered,
];

/// A reader that returns chunks of random size.
struct Chunks {
    bytes: Bytes,
    rng: ChaCha8Rng,
}

impl AsyncRead for Chunks {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let max = self.bytes.len().min(into.remaining());
        let len = if max < 2 || self.rng.random_bool(0.3) { max } else { self.rng.random_range(1..max) };
        let chunk = self.bytes.split_to(len);
        into.put_slice(&chunk);
        Poll::Ready(Ok(()))
    }
}

fn reader(bytes: impl Into<Bytes>, seed: u64) -> Reader<Chunks> {
    Reader::new(Chunks { bytes: bytes.into(), rng: ChaCha8Rng::seed_from_u64(seed) })
}

fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// Returns all frames and the final error.
fn read_all(bytes: impl Into<Bytes>, seed: u64) -> (Vec<frame::Kind>, WireError) {
    let mut reader = reader(bytes, seed);
    let mut frames = Vec::new();
    wait(async {
        loop {
            match reader.frame().await {
                Ok(frame) => frames.push(frame),
                Err(error) => return (frames, error),
            }
        }
    })
}

fn lease_query(n: u64) -> LeaseQuery {
    let op = match n % 4 {
        0 => LeaseOp::Nothing,
        1 => LeaseOp::Renew { stream: 0 },
        2 => LeaseOp::Renew { stream: u64::MAX },
        _ => {
            LeaseOp::Shorten { stream: n, remaining_ms: 601, silent: [None, Some(false), Some(true)][(n % 3) as usize] }
        }
    };
    LeaseQuery { token: RequestToken(n << 50), id: LeaseId(-1), op, waited_ms: n % 100 }
}

fn message(rng: &mut ChaCha8Rng) -> Message {
    let kind = if rng.random_bool(0.2) { MessageKind::Append } else { KINDS[rng.random_range(0..KINDS.len())] };
    let index = rng.random_range(0..1 << 40);
    // Only appends are split. Proposals are bounded when they are created.
    let entries = match kind {
        MessageKind::Append => rng.random_range(0..20),
        MessageKind::Propose | MessageKind::ProposeRejected => rng.random_range(0..3),
        _ => 0,
    };
    let response = |n: u64| LeaseQueryResponse {
        token: RequestToken(n),
        lease: n.is_multiple_of(2).then_some(LeaseTime { remaining_ms: 0, granted_ms: i64::MAX }),
    };
    let entry = |n: u64, rng: &mut ChaCha8Rng| {
        let mut data = vec![0; if rng.random_bool(0.15) { 400_000 } else { rng.random_range(0..300) }];
        rng.fill_bytes(&mut data);
        LogEntry {
            index: LogIndex(index + 1 + n),
            term: Term(number(rng)),
            kind: [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2][rng.random_range(0..3)],
            data: data.into(),
        }
    };
    let extension = match kind {
        MessageKind::Propose | MessageKind::ProposeRejected => {
            Some(Extension::Forward(Forward { boot: number(rng), number: number(rng) }))
        }
        MessageKind::LeaseQuery => {
            Some(Extension::LeaseQueries((0..rng.random_range(0..9)).map(lease_query).collect()))
        }
        MessageKind::LeaseQueryResponse => {
            Some(Extension::LeaseResponses((0..rng.random_range(0..9)).map(response).collect()))
        }
        MessageKind::CompareRequest => Some(Extension::DigestRange { after: LogIndex(number(rng)), sum: None }),
        MessageKind::CompareResponse => {
            Some(Extension::DigestRange { after: LogIndex(number(rng)), sum: Some(number(rng)) })
        }
        MessageKind::HeartbeatResponse => Some(Extension::Installing),
        MessageKind::RecoverRequest => {
            Some(Extension::Recover(Recover { nonce: number(rng), state: RecoverState::Requesting }))
        }
        MessageKind::RecoverResponse => {
            let states = [RecoverState::Follows, RecoverState::Recovers, RecoverState::Confirms, RecoverState::Target];
            Some(Extension::Recover(Recover { nonce: number(rng), state: states[rng.random_range(0..4)] }))
        }
        _ => None,
    };
    Message {
        kind,
        to: MemberId(rng.random()),
        from: MemberId(rng.random()),
        term: Term(number(rng)),
        log_term: Term(number(rng)),
        index: LogIndex(index),
        entries: (0..entries).map(|n| entry(n, rng)).collect(),
        commit: LogIndex(number(rng)),
        commit_term: Term(number(rng)),
        reject: rng.random(),
        reject_hint: LogIndex(number(rng)),
        request_snapshot: LogIndex(number(rng)),
        context: Bytes::from_static(b"a context of a round").slice(..rng.random_range(0..20)),
        priority: rng.random(),
        snapshot: rng.random_bool(0.1).then(|| snapshot_meta(rng)),
        extension: extension.map(Box::new),
    }
}

fn number(rng: &mut ChaCha8Rng) -> u64 {
    rng.random::<u64>() >> rng.random_range(0..64)
}

fn snapshot_meta(rng: &mut ChaCha8Rng) -> SnapshotMeta {
    SnapshotMeta {
        cluster: ClusterId(rng.random()),
        index: LogIndex(number(rng)),
        term: Term(number(rng)),
        revision: Revision(rng.random()),
        conf_state: Bytes::from_static(b"a membership"),
    }
}

/// Reassembles split appends and checks that their parts are contiguous.
fn join(chunks: Vec<Message>) -> Vec<Message> {
    let mut whole: Vec<Message> = Vec::new();
    for chunk in chunks {
        match whole.last_mut() {
            Some(before)
                if before.kind == MessageKind::Append
                    && chunk.kind == MessageKind::Append
                    && !chunk.entries.is_empty()
                    && !before.entries.is_empty()
                    && (before.to, before.from, before.commit) == (chunk.to, chunk.from, chunk.commit) =>
            {
                let last = before.entries.last().unwrap();
                assert_eq!((chunk.index, chunk.log_term), (last.index, last.term));
                before.entries.extend(chunk.entries);
            }
            _ => whole.push(chunk),
        }
    }
    whole
}

#[test]
fn messages_round_trip() {
    let mut cut = 0;
    for seed in 0..40 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let sent: Vec<_> = (0..rng.random_range(1..60)).map(|_| message(&mut rng)).collect();
        let mut out = BytesMut::new();
        wire::put_messages(&mut out, &mut sent.clone());
        let (frames, end) = read_all(out, seed);
        assert!(matches!(end, WireError::Closed), "{end:?}");
        let chunks: Vec<_> = frames
            .into_iter()
            .flat_map(|frame| match frame {
                frame::Kind::Messages(batch) => batch.messages,
                other => panic!("{other:?}"),
            })
            .map(|message| {
                assert!(message.encoded_len() < 2 << 20, "a part is not much longer than a mebibyte");
                message_from_proto(message).unwrap()
            })
            .collect();
        cut += chunks.len() - sent.len();
        assert_eq!(join(chunks), sent);
    }
    assert!(cut > 10, "long messages were cut");
}

#[test]
fn a_flipped_bit_ends_the_connection() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let sent: Vec<_> = (0..3).map(|_| message(&mut rng)).collect();
    let mut out = BytesMut::new();
    wire::put_messages(&mut out, &mut sent.clone());
    wire::put_kind(&mut out, frame::Kind::Ping(pb::Ping { number: 7 }));
    for _ in 0..2_000 {
        let mut bad = out.clone();
        let index = rng.random_range(0..bad.len());
        bad[index] ^= 1 << rng.random_range(0..8);
        let (frames, end) = read_all(bad, rng.random());
        // Frames before the damage may be returned, but never the damaged one.
        assert!(frames.len() < 2, "{index}");
        assert!(
            matches!(end, WireError::Checksum | WireError::TooLong(_) | WireError::WrongLength | WireError::Closed),
            "{index}: {end:?}"
        );
    }
}

#[test]
fn a_damaged_length_does_not_swallow_later_frames() {
    let mut out = BytesMut::new();
    (1..=2).for_each(|number| wire::put_kind(&mut out, frame::Kind::Ping(pb::Ping { number })));
    for bit in 0..32 {
        let mut bad = out.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let result = Reader::with_buffered(tokio::io::empty(), bad).ready_frame();
        assert!(result.is_err(), "bit {bit}: {result:?}");
    }
}

#[test]
fn random_bytes_do_not_panic_the_reader() {
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    let mut decoded = 0;
    for seed in 0..3_000 {
        let mut bytes = BytesMut::new();
        if rng.random() {
            let mut raw = vec![0; rng.random_range(0..200)];
            rng.fill_bytes(&mut raw);
            bytes.extend_from_slice(&raw);
        } else {
            // A frame with damaged content and a valid checksum.
            let mut message = pb::Frame {
                kind: Some(frame::Kind::Messages(pb::Messages { messages: vec![message_to_proto(message(&mut rng))] })),
            }
            .encode_to_vec();
            message.truncate(rng.random_range(0..300));
            for _ in 0..rng.random_range(0..4) {
                if let Some(last) = message.len().checked_sub(1) {
                    message[rng.random_range(0..=last)] = rng.random();
                }
            }
            bytes.extend_from_slice(&u32::try_from(message.len()).unwrap().to_le_bytes());
            bytes.extend_from_slice(&crc32c::crc32c(&message).to_le_bytes());
            bytes.extend_from_slice(&message);
        }
        for frame in read_all(bytes, seed).0 {
            if let frame::Kind::Messages(batch) = frame {
                decoded += batch.messages.into_iter().filter_map(message_from_proto).count();
            }
        }
    }
    assert!(decoded > 50, "some of it could be read: {decoded}");
}

/// A declared length allocates no memory until its bytes arrive.
#[test]
fn lengths_are_bounded() {
    let head = |len: u32| [len.to_le_bytes(), [0; 4]].concat();
    assert!(matches!(read_all(head(u32::MAX), 0).1, WireError::TooLong(_)));
    assert!(matches!(read_all(head(u32::try_from(wire::MAX_FRAME).unwrap()), 0).1, WireError::Closed));
    assert!(matches!(wait(reader(head(1 << 20), 0).hello::<pb::Hello>()), Err(WireError::TooLong(_))));
    assert!(matches!(wait(reader(&b"GET / HTTP/1.1\r\n"[..], 0).magic()), Err(WireError::Unexpected(_))));
}

#[test]
fn a_mismatched_sender_or_recipient_is_rejected() {
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    for kind in KINDS {
        let message = Message { kind, from: MemberId(2), to: MemberId(1), ..message(&mut rng) };
        assert!(is_valid_route(&message, MemberId(2), MemberId(1)));
        assert!(!is_valid_route(&message, MemberId(2), MemberId(3)), "it is for another member");
        assert!(!is_valid_route(&message, MemberId(3), MemberId(1)), "{kind:?}");
    }
}

/// A frame that would expand a hundredfold is rejected, but the smallest valid entries are accepted.
#[test]
fn frames_that_expand_excessively_are_rejected() {
    let framed = |payload: &[u8]| {
        let head =
            [u32::try_from(payload.len()).unwrap().to_le_bytes(), crc32c::crc32c(payload).to_le_bytes()].concat();
        [&head, payload].concat()
    };
    let messages =
        |messages| pb::Frame { kind: Some(frame::Kind::Messages(pb::Messages { messages })) }.encode_to_vec();
    let bombs = [
        messages(vec![pb::Message::default(); 1 << 19]),
        messages(vec![pb::Message { entries: vec![pb::Entry::default(); 1 << 19], ..Default::default() }]),
        messages(vec![pb::Message { entries: vec![pb::Entry::default(); 1 << 10], ..Default::default() }; 1 << 9]),
    ];
    for bomb in bombs {
        assert!(matches!(read_all(framed(&bomb), 1).1, WireError::Unexpected("too many elements in a frame")));
    }
    let mut rng = ChaCha8Rng::seed_from_u64(4);
    let empty = |index| LogEntry { index: LogIndex(index), term: Term(1), kind: EntryKind::Normal, data: Bytes::new() };
    let many = Message { kind: MessageKind::Append, entries: (1..500_000).map(empty).collect(), ..message(&mut rng) };
    let mut out = BytesMut::new();
    wire::put_messages(&mut out, &mut vec![many]);
    let (frames, end) = read_all(out, 1);
    assert!(frames.len() > 3 && matches!(end, WireError::Closed), "{end:?}");
    // Payload bytes that resemble fields are not counted.
    let chunk = pb::ArchiveChunk { number: 1, last: false, data: Bytes::from(vec![0x0a; 1000]) };
    let mut out = BytesMut::new();
    wire::put_kind(&mut out, frame::Kind::ArchiveChunk(chunk.clone()));
    assert_eq!(read_all(out, 1).0, [frame::Kind::ArchiveChunk(chunk)]);
}

/// Retaining a small frame, as the log does with entries, must not retain the read buffer.
#[test]
fn a_small_frame_does_not_retain_the_read_buffer() {
    let mut out = BytesMut::new();
    for number in 0..100 {
        wire::put_kind(&mut out, frame::Kind::Ping(pb::Ping { number }));
    }
    let mut reader = reader(out, 5);
    let kept: Vec<_> = (0..100).map(|_| wait(reader.payload(100)).expect("it is whole")).collect();
    assert!(kept.iter().all(Bytes::is_unique));
}
