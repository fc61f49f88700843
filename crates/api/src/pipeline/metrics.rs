//! Counts the messages and durations of calls for `/metrics`.

use std::time::Duration;

use conclave_node::metrics::Calls;
use http::HeaderMap;

use crate::{Method, Shape};

/// The bytes that gRPC puts before each message, which the traffic metrics include.
pub(crate) const PREFIX_BYTES: usize = 5;

pub(crate) fn record_request(calls: &Calls, method: Method, bytes: usize) {
    calls.received(bytes);
    calls.methods[method as usize].messages_received.add(1);
}

pub(crate) fn record_start(calls: &Calls, method: Method, headers: &HeaderMap) {
    // Index 0 is for an unknown version, and the others are for 3.0 to 3.9.
    let version = match headers.get("client-api-version").map(|value| value.as_bytes()) {
        Some([b'3', b'.', minor @ b'0'..=b'9']) => usize::from(minor - b'0') + 1,
        _ => 0,
    };
    let is_stream = method.shape() != Shape::Unary;
    calls.by_api_version[usize::from(is_stream)][version].add(1);
}

pub(crate) fn record_end(calls: &Calls, method: Method, succeeded: bool, elapsed: Duration) {
    let counts = &calls.methods[method as usize];
    if method.shape() == Shape::Unary {
        counts.durations[usize::from(succeeded)].observe(elapsed);
    }
    match method {
        Method::Range | Method::RangeStream => {
            calls.reads.add(succeeded.into());
            calls.ranges[usize::from(succeeded)].observe(elapsed);
        }
        Method::Hash if succeeded => calls.hashes.observe(elapsed),
        Method::HashKv if succeeded => calls.kv_hashes.observe(elapsed),
        Method::Snapshot if succeeded => calls.snapshots.observe(elapsed),
        _ => {}
    }
}
