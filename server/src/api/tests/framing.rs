//! Framing and lookup against bytes that clients may send, well-formed and not.

use std::{
    collections::{BTreeSet, VecDeque},
    pin::Pin,
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use conclave_proto::etcdserverpb as pb;
use http::HeaderMap;
use http_body::Body as _;
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::super::{
    Body, Method,
    encode::RangeReply,
    frame::{self, Framed, Messages},
    fuzzing::Pieces,
    metadata::{self, Metadata},
    method,
    status::Status,
};
use crate::{
    error::Code,
    mvcc::{Summary, VersionRef},
    types::{LeaseId, Revision},
};

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn messages(pieces: &[&[u8]], streaming: bool) -> Messages<Pieces> {
    let pieces = pieces.iter().map(|piece| Bytes::copy_from_slice(piece)).collect();
    Messages::new(Pieces(pieces), 100, None, streaming)
}

fn framed(payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0];
    bytes.put_u32(u32::try_from(payload.len()).unwrap());
    bytes.put_slice(payload);
    bytes
}

fn only(pieces: &[&[u8]]) -> Result<Bytes, (Code, String)> {
    run(messages(pieces, false).only()).map_err(plain)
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
            let pieces = [&whole[..first], &whole[first..second], &whole[second..]];
            assert_eq!(only(&pieces), Ok(Bytes::from_static(b"hello world")), "cut at {first} and {second}");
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
        let mut pieces = VecDeque::new();
        while !wire.is_empty() {
            let rest = wire.split_off(random.random_range(0..=wire.len().min(90)));
            pieces.push_back(Bytes::from(wire));
            wire = rest;
        }
        let mut messages = Messages::new(Pieces(pieces), 100, None, true);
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
    let body = Pieces(VecDeque::from([Bytes::from_static(&[1, 0, 0, 0, 1, 7])]));
    let outcome = run(Messages::new(body, 100, Some("snappy".to_owned()), false).only()).unwrap_err();
    let text = "grpc: Decompressor is not installed for grpc-encoding \"snappy\"";
    assert_eq!(plain(outcome), (Code::Unimplemented, text.to_owned()));
    assert_eq!(only(&[&[9, 0, 0, 0, 1, 7]]), failed(Code::Internal, "grpc: received unexpected payload format 9"));
}

#[test]
fn random_bytes_do_not_panic() {
    let mut random = ChaCha8Rng::seed_from_u64(2);
    for _ in 0..2000 {
        let pieces: VecDeque<Bytes> = (0..random.random_range(0..5))
            .map(|_| (0..random.random_range(0..40)).map(|_| random.random_range(0..8_u8)).collect::<Vec<u8>>().into())
            .collect();
        let mut messages = Messages::new(Pieces(pieces), 100, None, true);
        while let Ok(Some(message)) = run(messages.next()) {
            // Decoding may fail but must not panic.
            let _ = frame::decode::<pb::TxnRequest>(message);
        }
    }
}

#[test]
fn every_method_is_found_at_its_path() {
    for &method in Method::ALL {
        let path = format!("/{}/{}", method.service(), method.name());
        assert_eq!(method::lookup(&path), Ok(method), "{path}");
    }
}

#[test]
fn unknown_paths_return_unimplemented() {
    let refusal = |path| method::lookup(path).unwrap_err();
    let text = |path| refusal(path).text.into_owned();
    assert_eq!(refusal("/etcdserverpb.KV/Rangex").code, Code::Unimplemented);
    assert_eq!(text("/etcdserverpb.KV/Rangex"), "unknown method Rangex for service etcdserverpb.KV");
    assert_eq!(text("/etcdserverpb.KVV/Range"), "unknown service etcdserverpb.KVV");
    assert_eq!(text("/a/b/c"), "unknown service a/b");
    assert_eq!(text("/etcdserverpb.KV"), "malformed method name: \"/etcdserverpb.KV\"");
}

#[test]
fn method_list_matches_the_descriptors() {
    let listed: BTreeSet<String> =
        Method::ALL.iter().map(|method| format!("{}/{}", method.service(), method.name())).collect();
    let mut described = descriptors::methods(conclave_proto::DESCRIPTORS);
    // This server is a client of the trace collector's service.
    described.retain(|method| !method.starts_with("opentelemetry."));
    assert_eq!(listed, described);
}

/// Just enough of a FileDescriptorSet to list its methods.
mod descriptors {
    use std::collections::BTreeSet;

    #[derive(Clone, PartialEq, prost::Message)]
    struct Set {
        #[prost(message, repeated, tag = "1")]
        file: Vec<File>,
    }
    #[derive(Clone, PartialEq, prost::Message)]
    struct File {
        #[prost(string, tag = "2")]
        package: String,
        #[prost(message, repeated, tag = "6")]
        service: Vec<Service>,
    }
    #[derive(Clone, PartialEq, prost::Message)]
    struct Service {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(message, repeated, tag = "2")]
        method: Vec<Method>,
    }
    #[derive(Clone, PartialEq, prost::Message)]
    struct Method {
        #[prost(string, tag = "1")]
        name: String,
    }

    pub(super) fn methods(descriptors: &[u8]) -> BTreeSet<String> {
        let set = <Set as prost::Message>::decode(descriptors).unwrap();
        let mut paths = BTreeSet::new();
        for file in &set.file {
            for service in &file.service {
                for method in &service.method {
                    paths.insert(format!("{}.{}/{}", file.package, service.name, method.name));
                }
            }
        }
        paths
    }
}

#[test]
fn timeout_headers_are_parsed() {
    assert_eq!(metadata::timeout("5S"), Ok(Duration::from_secs(5)));
    assert_eq!(metadata::timeout("250m"), Ok(Duration::from_millis(250)));
    assert_eq!(metadata::timeout("99999999H"), Ok(Duration::from_nanos(u64::MAX)));
    for bad in ["", "S", "5", "5s", "abc", "123456789S", "-1S", "+1S", "1é", "é"] {
        assert!(metadata::timeout(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn idempotency_key_headers_are_validated() {
    let key = |name: &'static str, value: &[u8]| {
        let mut headers = HeaderMap::new();
        headers.insert(name, http::HeaderValue::from_bytes(value).unwrap());
        Metadata::read(&headers).map(|metadata| metadata.idempotency)
    };
    assert_eq!(key("conclave-idempotency-key", b"abc").unwrap(), "abc");
    assert_eq!(key("conclave-idempotency-key-bin", b"AP+A").unwrap(), &[0, 255, 128][..]);
    assert_eq!(key("conclave-idempotency-key-bin", b"YQ==").unwrap(), "a");
    assert_eq!(key("conclave-idempotency-key-bin", b"YQ").unwrap(), "a");
    assert_eq!(key("conclave-idempotency-key-bin", b"YWI").unwrap(), "ab");
    assert!(key("conclave-idempotency-key-bin", b"Y").is_err());
    assert!(key("conclave-idempotency-key-bin", b"!!!!").is_err());
    assert!(key("conclave-idempotency-key", &[b'x'; 257]).is_err());
    assert_eq!(key("client-api-version", b"\xff\xfe").unwrap_err().code, Code::InvalidArgument);
}

#[test]
fn messages_in_headers_are_percent_encoded() {
    let mut headers = HeaderMap::new();
    let status = Status::with(Code::Unknown, "50% größer\n".to_owned());
    status.write(&mut headers);
    assert_eq!(headers["grpc-status"], "2");
    assert_eq!(headers["grpc-message"], "50%25 gr%C3%B6%C3%9Fer%0A");
    assert_eq!(Status::read(&headers), Some(status));
    headers.insert("grpc-message", "5% %zz %4".parse().unwrap());
    assert_eq!(Status::read(&headers).unwrap().text, "5% %zz %4");
}

#[test]
fn status_codes_round_trip() {
    assert_eq!(Status::read(&HeaderMap::new()), None);
    for (number, code) in Code::ALL.into_iter().enumerate() {
        assert_eq!(code as usize, number);
        let (mut headers, status) = (HeaderMap::new(), Status::new(code, "why"));
        status.write(&mut headers);
        assert_eq!(Status::read(&headers), Some(status).filter(|_| code != Code::Ok));
    }
}

#[test]
fn range_reply_encoding_matches_prost() {
    let header = pb::ResponseHeader { cluster_id: u64::MAX, member_id: 7, revision: 300, raft_term: 0 };
    let mut random = ChaCha8Rng::seed_from_u64(3);
    for case in 0..300 {
        let memory = crate::memory::Budget::unlimited();
        let mut reply = RangeReply::new(&memory, usize::MAX);
        let mut kvs = Vec::new();
        reply.header(&header);
        for _ in 0..random.random_range(0..20) {
            let bytes = |random: &mut ChaCha8Rng| {
                // The largest sizes make some responses span several chunks, and some values fill a whole one.
                let length = [0, 1, 127, 128, 300, 20_000, 70_000][random.random_range(0..7)];
                vec![random.random(); length]
            };
            let (key, value) = (bytes(&mut random), bytes(&mut random));
            let lease = [0, 5, -1, i64::MAX][random.random_range(0..4)];
            let (create, modified, version) = (Revision(random.random_range(1..300)), Revision(299), 1 << 20);
            let version_ref = VersionRef { key: &key, create, modified, version, lease: LeaseId(lease), value: &value };
            assert!(crate::mvcc::Sink::push(&mut reply, version_ref).is_continue());
            kvs.push(conclave_proto::mvccpb::KeyValue {
                key: key.into(),
                create_revision: create.0,
                mod_revision: modified.0,
                version,
                value: value.into(),
                lease,
            });
        }
        let summary = Summary { count: i64::try_from(kvs.len()).unwrap(), more: random.random() };
        reply.summary(summary);
        let expected = pb::RangeResponse { header: Some(header), kvs, more: summary.more, count: summary.count };
        if case % 2 == 0 {
            let mut framed = gather(reply.finish().unwrap());
            assert_eq!(framed[..5], prefix(framed.len()));
            assert_eq!(pb::RangeResponse::decode(framed.split_off(5)).unwrap(), expected);
        } else {
            let mut framed = gather(reply.finish_streamed().unwrap());
            assert_eq!(framed[..5], prefix(framed.len()));
            let streamed = pb::RangeStreamResponse::decode(framed.split_off(5)).unwrap();
            assert_eq!(streamed.range_response.unwrap(), expected);
        }
    }
}

fn gather(mut framed: Framed) -> BytesMut {
    let length = framed.len();
    let mut gathered = BytesMut::new();
    while let Some(piece) = framed.next_piece() {
        assert!(!piece.is_empty(), "an empty piece would be an empty DATA frame");
        gathered.extend_from_slice(&piece);
    }
    assert_eq!(gathered.len(), length);
    gathered
}

fn prefix(framed: usize) -> [u8; 5] {
    let length = u32::try_from(framed - 5).unwrap().to_be_bytes();
    [0, length[0], length[1], length[2], length[3]]
}

#[test]
fn a_unary_body_yields_chunks_then_trailers() {
    let mut body = Body::unary(Framed::new(Bytes::from_static(b"x"), vec![Bytes::from_static(b"y")]));
    let mut next = || run(std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)));
    assert_eq!(next().unwrap().unwrap().into_data().unwrap(), "x");
    assert_eq!(next().unwrap().unwrap().into_data().unwrap(), "y");
    assert_eq!(next().unwrap().unwrap().into_trailers().unwrap()["grpc-status"], "0");
    assert!(next().is_none());
    assert!(body.is_end_stream());
}

#[test]
fn gzip_messages_are_inflated_up_to_the_limit() {
    let gzip = |bytes: usize| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        std::io::Write::write_all(&mut encoder, &vec![7; bytes]).unwrap();
        encoder.finish().unwrap()
    };
    let read = |payload: &[u8]| {
        let framed = [&[1], &prefix(payload.len() + 5)[1..], payload].concat();
        run(Messages::new(Body::whole(framed), 1000, Some("gzip".into()), true).next()).map_err(|status| status.code)
    };
    assert_eq!(read(&gzip(1000)), Ok(Some(vec![7; 1000].into())));
    assert_eq!(read(&gzip(1001)), Err(Code::ResourceExhausted));
    assert_eq!(read(&gzip(1000)[..15]), Err(Code::Internal));
    assert_eq!(read(b"this is not gzip"), Err(Code::Internal));
}
