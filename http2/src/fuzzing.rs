//! Drives a connection deterministically from bytes, for `make fuzz`.

use std::{collections::BTreeSet, future::ready};

use http::{Request, Response};

use crate::{
    Incoming, Limits,
    connection::Connection,
    frame::{HEAD_BYTES, Head, PREFACE, flag, kind},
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
    let mut inputs = vec![[PREFACE, &Head { length: 0, kind: kind::SETTINGS, flags: 0, stream: 0 }.bytes()].concat()];
    while let Some(&[kind, flags, stream, length]) = input.split_off(..4)
        && let Some(payload) = input.split_off(..usize::from(length))
    {
        // Spare bits of `kind`: 0x80 runs the server before this frame, and 0x40 repeats the payload 64 times.
        inputs.extend((kind & 0x80 != 0).then(Vec::new));
        let payload = payload.repeat(if kind & 0x40 != 0 { 64 } else { 1 });
        let head = Head { length: payload.len(), kind: kind & 0x0f, flags, stream: stream.into() };
        inputs.last_mut().expect("the input is not empty").extend([&head.bytes()[..], &payload].concat());
    }
    let (whole, cut) = (exchange(&inputs, usize::MAX), exchange(&inputs, 7));
    // SETTINGS frames in one read are applied together, which can reorder blocked output.
    assert!(whole == cut || check(&whole).max(check(&cut)) > 2, "the result depends on how the input is split");
    check(&whole);
}

fn exchange(inputs: &[Vec<u8>], chunk_size: usize) -> Vec<u8> {
    let echo = |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let mut response = Response::new(body);
        *response.headers_mut() = head.headers;
        ready(response)
    };
    let mut receiver = Receiver::new(Connection::new(LIMITS, echo));
    for step in inputs {
        if step.chunks(chunk_size).any(|bytes| receiver.receive(bytes).is_err()) {
            break;
        }
        let connection = &mut receiver.connection;
        connection.run(|_| true);
        let held: usize = connection.streams.all().map(|(stream, _)| stream.recv.unreleased_bytes).sum();
        assert!(held <= LIMITS.connection_window as usize && connection.streams.count() <= LIMITS.streams as usize);
        assert!(connection.out.window >= 0, "output exceeds the client's limit");
    }
    receiver.connection.end(None).unwritten().to_vec()
}

/// Validates the output and returns its number of SETTINGS frames.
fn check(mut declared: &[u8]) -> usize {
    let (mut ended, mut settings) = (BTreeSet::new(), 0);
    while !declared.is_empty() {
        let head = Head::read(declared).expect("a complete frame header");
        head.check().expect("a valid frame");
        declared = &declared[HEAD_BYTES + head.length..];
        let other_scheme = matches!(head.kind, kind::DATA | kind::HEADERS);
        assert!(!other_scheme || !ended.contains(&head.stream), "{head:?} after the end");
        if head.kind == kind::RST_STREAM || (other_scheme && head.has(flag::END_STREAM)) {
            ended.insert(head.stream);
        }
        settings += usize::from(head.kind == kind::SETTINGS);
    }
    settings
}
