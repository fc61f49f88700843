//! Tests method lookup, metadata, statuses and the encoding of ranges.

use std::{collections::BTreeSet, time::Duration};

use bytes::BytesMut;
use conclave_state::{
    error::Code,
    mvcc::{Summary, VersionRef},
};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::etcdserverpb as pb;
use http::HeaderMap;
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::super::Method;
use crate::{
    pipeline::{
        codec::Encoded,
        metadata::{self, Metadata},
        method,
        status::Status,
    },
    services::range_encoder::RangeReply,
};

#[test]
fn every_method_is_found_at_its_path() {
    for &method in Method::ALL {
        let path = format!("/{}/{}", method.service(), method.name());
        assert_eq!(method::lookup(&path), Ok(method), "{path}");
    }
}

#[test]
fn unknown_paths_return_unimplemented() {
    let rejection = |path| method::lookup(path).unwrap_err();
    let text = |path| rejection(path).text.into_owned();
    assert_eq!(rejection("/etcdserverpb.KV/Rangex").code, Code::Unimplemented);
    assert_eq!(text("/etcdserverpb.KV/Rangex"), "unknown method Rangex for service etcdserverpb.KV");
    assert_eq!(text("/etcdserverpb.KVV/Range"), "unknown service etcdserverpb.KVV");
    assert_eq!(text("/a/b/c"), "unknown service a/b");
    assert_eq!(text("/etcdserverpb.KV"), "malformed method name: \"/etcdserverpb.KV\"");
}

#[test]
fn method_list_matches_the_descriptors() {
    let listed: BTreeSet<String> =
        Method::ALL.iter().map(|method| format!("{}/{}", method.service(), method.name())).collect();
    let mut described = descriptors::methods(conclave_wire::DESCRIPTORS);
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
        assert_eq!(Status::read(&headers), (code != Code::Ok).then_some(status));
    }
}

#[test]
fn range_reply_encoding_matches_prost() {
    let header = pb::ResponseHeader { cluster_id: u64::MAX, member_id: 7, revision: 300, raft_term: 0 };
    let mut random = ChaCha8Rng::seed_from_u64(3);
    for case in 0..300 {
        let memory = conclave_state::memory::Budget::unlimited();
        let mut reply = RangeReply::new(&memory, usize::MAX);
        let mut kvs = Vec::new();
        reply.write_header(&header);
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
            assert!(conclave_state::mvcc::Sink::push(&mut reply, version_ref).is_continue());
            kvs.push(conclave_wire::mvccpb::KeyValue {
                key: key.into(),
                create_revision: create.0,
                mod_revision: modified.0,
                version,
                value: value.into(),
                lease,
            });
        }
        let summary = Summary { count: i64::try_from(kvs.len()).unwrap(), more: random.random() };
        reply.write_summary(summary);
        let expected = pb::RangeResponse { header: Some(header), kvs, more: summary.more, count: summary.count };
        if case % 2 == 0 {
            let encoded = collect(reply.finish().unwrap());
            assert_eq!(pb::RangeResponse::decode(encoded).unwrap(), expected);
        } else {
            let encoded = collect(reply.finish_streamed().unwrap());
            let streamed = pb::RangeStreamResponse::decode(encoded).unwrap();
            assert_eq!(streamed.range_response.unwrap(), expected);
        }
    }
}

fn collect(mut encoded: Encoded) -> BytesMut {
    let length = encoded.len();
    let mut buffered = BytesMut::new();
    while let Some(chunk) = encoded.next_chunk() {
        assert!(!chunk.is_empty(), "an empty chunk would be an empty DATA frame");
        buffered.extend_from_slice(&chunk);
    }
    assert_eq!(buffered.len(), length);
    buffered
}
