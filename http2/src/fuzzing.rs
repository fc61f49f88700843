//! Drives a connection deterministically from bytes, for `make fuzz`.

use std::{collections::BTreeSet, future::ready};

use http::{Request, Response};

use crate::{
    Incoming, Limits,
    connection::Connection,
    frame::{HEAD, Head, PREFACE, flag, kind},
    receive::Receiver,
    window,
};

const LIMITS: Limits = Limits {
    streams: 4,
    header_bytes: 1_024,
    stream_window: window::INITIAL,
    connection_window: window::INITIAL,
    pending_resets: 2,
    error_resets: 8,
    keepalive_interval: None,
    keepalive_timeout: std::time::Duration::ZERO,
};

/// Sends frames to an echo server. Each is encoded as one byte each of kind, flags, stream and length, then the
/// payload.
///
/// # Panics
/// Panics if the output depends on how the input is split, has an invalid frame, or continues a stream after its end.
pub fn frames(mut input: &[u8]) {
    let mut turns = vec![[PREFACE, &Head { length: 0, kind: kind::SETTINGS, flags: 0, stream: 0 }.bytes()].concat()];
    while let Some(&[kind, flags, stream, length]) = input.split_off(..4)
        && let Some(payload) = input.split_off(..usize::from(length))
    {
        // Spare bits of `kind`: 0x80 runs the server before this frame, and 0x40 repeats the payload 64 times.
        turns.extend((kind & 0x80 != 0).then(Vec::new));
        let payload = payload.repeat(if kind & 0x40 != 0 { 64 } else { 1 });
        let head = Head { length: payload.len(), kind: kind & 0x0f, flags, stream: stream.into() };
        turns.last_mut().expect("the input is not empty").extend([&head.bytes()[..], &payload].concat());
    }
    let (whole, cut) = (converse(&turns, usize::MAX), converse(&turns, 7));
    // SETTINGS frames in one read are applied together, which can reorder blocked output.
    assert!(whole == cut || check(&whole).max(check(&cut)) > 2, "the result depends on how the input is split");
    check(&whole);
}

fn converse(turns: &[Vec<u8>], piece: usize) -> Vec<u8> {
    let echo = |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let mut response = Response::new(body);
        *response.headers_mut() = head.headers;
        ready(response)
    };
    let mut receiver = Receiver::new(Connection::new(LIMITS, echo));
    for turn in turns {
        if turn.chunks(piece).any(|bytes| receiver.receive(bytes).is_err()) {
            break;
        }
        let connection = &mut receiver.connection;
        connection.run(|_| true);
        let held: usize = connection.streams.all().map(|(stream, _)| stream.inward.held).sum();
        assert!(held <= LIMITS.connection_window as usize && connection.streams.count() <= LIMITS.streams as usize);
        assert!(connection.out.window >= 0, "output exceeds the client's limit");
    }
    receiver.connection.end(None).unwritten().to_vec()
}

/// Validates the output and returns its number of SETTINGS frames.
fn check(mut said: &[u8]) -> usize {
    let (mut ended, mut settings) = (BTreeSet::new(), 0);
    while !said.is_empty() {
        let head = Head::read(said).expect("a complete frame header");
        head.check().expect("a valid frame");
        said = &said[HEAD + head.length..];
        let speaks = matches!(head.kind, kind::DATA | kind::HEADERS);
        assert!(!speaks || !ended.contains(&head.stream), "{head:?} after the end");
        if head.kind == kind::RST_STREAM || (speaks && head.has(flag::END_STREAM)) {
            ended.insert(head.stream);
        }
        settings += usize::from(head.kind == kind::SETTINGS);
    }
    settings
}
