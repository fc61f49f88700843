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
        if kind & 0x80 != 0 {
            inputs.push(Vec::new());
        }
        let payload = payload.repeat(if kind & 0x40 != 0 { 64 } else { 1 });
        let head = Head { length: payload.len(), kind: kind & 0x0f, flags, stream: stream.into() };
        inputs.last_mut().expect("the input is not empty").extend([&head.bytes()[..], &payload].concat());
    }

    let whole = exchange(&inputs, usize::MAX);
    // Seven bytes are less than a frame header, so every frame spans several reads.
    let fragmented = exchange(&inputs, 7);
    // SETTINGS frames in one read are applied together, which can reorder blocked output. So the outputs may differ if
    // the fuzzer has sent any. Otherwise the server sends two: its own settings and one acknowledgement.
    assert!(
        whole == fragmented || check(&whole).max(check(&fragmented)) > 2,
        "the result depends on how the input is split"
    );
    check(&whole);
}

/// Feeds each input to a new echo server in reads of `chunk_size` bytes, and polls the streams after each input.
/// Returns everything that the server sent.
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
        connection.poll_streams_while(|_| true);
        let held: usize = connection.streams.all().map(|(stream, _)| stream.recv.unreleased_bytes).sum();
        assert!(held <= LIMITS.connection_window as usize && connection.streams.count() <= LIMITS.streams as usize);
        assert!(connection.out.window >= 0, "output exceeds the client's limit");
    }
    receiver.connection.end(None).unwritten().to_vec()
}

/// Validates the output and returns its number of SETTINGS frames.
fn check(mut output: &[u8]) -> usize {
    let mut ended = BTreeSet::new();
    let mut settings = 0;
    while !output.is_empty() {
        let head = Head::read(output).expect("a complete frame header");
        head.check().expect("a valid frame");
        output = &output[HEAD_BYTES + head.length..];
        let is_part_of_response = matches!(head.kind, kind::DATA | kind::HEADERS);
        assert!(!is_part_of_response || !ended.contains(&head.stream), "{head:?} after the end");
        if head.kind == kind::RST_STREAM || (is_part_of_response && head.has(flag::END_STREAM)) {
            ended.insert(head.stream);
        }
        settings += usize::from(head.kind == kind::SETTINGS);
    }
    settings
}
