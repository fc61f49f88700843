//! Tests reading the bytes that clients may send, well-formed and not.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes};
use conclave_api::{Shape, Status};
use conclave_state::error::Code;
use conclave_wire::etcdserverpb as pb;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{Body, Messages, body::Bypass, codec::to_tonic, fuzzing::Chunks};

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn messages(chunks: &[&[u8]], streaming: bool) -> Messages {
    let chunks = chunks.iter().map(|chunk| Bytes::copy_from_slice(chunk)).collect();
    let shape = if streaming { Shape::BidiStream } else { Shape::Unary };
    Messages::new(Body::other(Chunks(chunks)), 100, None, shape)
}

fn framed(payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0];
    bytes.put_u32(u32::try_from(payload.len()).unwrap());
    bytes.put_slice(payload);
    bytes
}

fn only(chunks: &[&[u8]]) -> Result<Bytes, (Code, String)> {
    let mut messages = messages(chunks, false);
    let message = run(messages.next()).map_err(plain)?.unwrap();
    assert_eq!(run(messages.next()), Ok(None));
    Ok(message)
}

fn plain(status: Status) -> (Code, String) {
    (status.code, status.text.into_owned())
}

fn failed(code: Code, text: &str) -> Result<Bytes, (Code, String)> {
    Err((code, text.to_owned()))
}

#[test]
fn a_single_frame_decodes() {
    assert_eq!(only(&[&framed(b"hello")]), Ok(Bytes::from_static(b"hello")));
    assert_eq!(only(&[&framed(b"")]), Ok(Bytes::new()));
}

#[test]
fn a_message_decodes_wherever_it_is_split() {
    let whole = framed(b"hello world");
    for first in 0..=whole.len() {
        for second in first..=whole.len() {
            let chunks = [&whole[..first], &whole[first..second], &whole[second..]];
            assert_eq!(only(&chunks), Ok(Bytes::from_static(b"hello world")), "cut at {first} and {second}");
        }
    }
}

#[test]
fn randomly_split_streams_decode() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..500 {
        let sent: Vec<Vec<u8>> = (0..random.random_range(0..8))
            .map(|_| (0..random.random_range(0..=100)).map(|_| random.random()).collect())
            .collect();
        let mut wire: Vec<u8> = sent.iter().flat_map(|payload| framed(payload)).collect();
        let mut chunks = VecDeque::new();
        while !wire.is_empty() {
            let rest = wire.split_off(random.random_range(0..=wire.len().min(90)));
            chunks.push_back(Bytes::from(wire));
            wire = rest;
        }
        let mut messages = Messages::new(Body::other(Chunks(chunks)), 100, None, Shape::BidiStream);
        let mut got = Vec::new();
        while let Some(message) = run(messages.next()).unwrap() {
            got.push(message.to_vec());
        }
        assert_eq!(got, sent);
    }
}

#[test]
fn oversized_messages_are_rejected() {
    let text = "grpc: received message larger than max (101 vs. 100)";
    // Rejected by its length prefix, before the body arrives.
    assert_eq!(only(&[&[0, 0, 0, 0, 101]]), failed(Code::ResourceExhausted, text));
    let text = "grpc: received message larger than max (4294967295 vs. 100)";
    assert_eq!(only(&[&[0, 255, 255, 255, 255]]), failed(Code::ResourceExhausted, text));
    assert!(only(&[&framed(&[7; 100])]).is_ok());
}

#[test]
fn truncated_messages_return_eof() {
    assert_eq!(only(&[]), failed(Code::Unknown, "EOF"));
    assert_eq!(only(&[&[0, 0, 0]]), failed(Code::Unknown, "unexpected EOF"));
    assert_eq!(only(&[&[0, 0, 0, 0, 5, b'a', b'b']]), failed(Code::Unknown, "unexpected EOF"));
    let outcome = run(messages(&[&[0, 0, 0, 0, 5, b'a']], true).next()).unwrap_err();
    assert_eq!(plain(outcome), (Code::Internal, "unexpected EOF".to_owned()));
}

#[test]
fn data_after_a_unary_message_is_ignored() {
    let mut wire = framed(b"a");
    wire.extend(framed(b"b"));
    wire.extend([9, 9]);
    assert_eq!(only(&[&wire, b"more"]), Ok(Bytes::from_static(b"a")));
}

#[test]
fn unsupported_compression_is_rejected() {
    let text = "grpc: compressed flag set with identity or empty encoding";
    assert_eq!(only(&[&[1, 0, 0, 0, 1, 7]]), failed(Code::Internal, text));
    let body = Chunks(VecDeque::from([Bytes::from_static(&[1, 0, 0, 0, 1, 7])]));
    let outcome =
        run(Messages::new(Body::other(body), 100, Some("snappy".to_owned()), Shape::Unary).next()).unwrap_err();
    let text = "grpc: Decompressor is not installed for grpc-encoding \"snappy\"";
    assert_eq!(plain(outcome), (Code::Unimplemented, text.to_owned()));
    assert_eq!(only(&[&[9, 0, 0, 0, 1, 7]]), failed(Code::Internal, "grpc: received unexpected payload format 9"));
}

#[test]
fn random_bytes_do_not_panic() {
    let mut random = ChaCha8Rng::seed_from_u64(2);
    for _ in 0..2000 {
        let chunks: VecDeque<Bytes> = (0..random.random_range(0..5))
            .map(|_| (0..random.random_range(0..40)).map(|_| random.random_range(0..8_u8)).collect::<Vec<u8>>().into())
            .collect();
        let mut messages = Messages::new(Body::other(Chunks(chunks)), 100, None, Shape::BidiStream);
        while let Ok(Some(message)) = run(messages.next()) {
            // Decoding may fail but must not panic.
            let _ = conclave_api::decode::<pb::TxnRequest>(message);
        }
    }
}

#[test]
fn gzip_messages_are_inflated_up_to_the_limit() {
    let gzip = |bytes: usize| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        std::io::Write::write_all(&mut encoder, &vec![7; bytes]).unwrap();
        encoder.finish().unwrap()
    };
    let read = |payload: &[u8]| {
        let framed = [&[1], &framed(payload)[1..]].concat();
        run(Messages::new(Body::full(framed), 1000, Some("gzip".into()), Shape::BidiStream).next())
            .map_err(|status| status.code)
    };
    assert_eq!(read(&gzip(1000)), Ok(Some(vec![7; 1000].into())));
    assert_eq!(read(&gzip(1001)), Err(Code::ResourceExhausted));
    assert_eq!(read(&gzip(1000)[..15]), Err(Code::Internal));
    assert_eq!(read(b"this is not gzip"), Err(Code::Internal));
}

#[test]
fn an_idle_stream_does_not_keep_the_buffer_of_a_large_message() {
    let wire = [framed(&vec![7; 100_000]), framed(b"next")].concat();
    let mut messages = Messages::new(Body::full(wire), usize::MAX, None, Shape::BidiStream);
    assert!(run(messages.next()).unwrap().unwrap().is_unique());
    assert_eq!(run(messages.next()), Ok(Some(Bytes::from_static(b"next"))));
}

#[test]
fn a_status_from_tonic_is_escaped_as_by_grpc_go() {
    let status = Status::new(Code::NotFound, "no \"key\": 100% sure?");
    let response = Bypass::default().merge(to_tonic(&status).into_http());
    assert_eq!(response.headers()["grpc-message"], "no \"key\": 100%25 sure?");
    assert_eq!(Status::read(response.headers()), Some(status));
}
