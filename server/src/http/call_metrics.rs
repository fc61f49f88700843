//! The metrics of gRPC calls, summed over the per-thread counters at each scrape.
//!
//! `Shared::calls` has one entry per thread. A method's `number`, its position in `Shared::methods`, indexes the counters.

use conclave_node::metrics::{API_VERSIONS, Calls, Durations, HANDLING_MS, Kind, MethodCounts, Text};
use prometheus::{
    core::{Collector, Desc},
    proto::MetricFamily,
};

use super::{Shared, metrics::seconds};

/// A gRPC method as go-grpc-prometheus labels it.
#[derive(Clone, Copy, Debug)]
pub struct MethodLabels {
    pub service: &'static str,
    pub name: &'static str,
    /// The `grpc_type` label: whether the method is unary, or which sides stream.
    pub shape: &'static str,
}

/// gRPC's codes under Go's names, in the order of their numbers.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

pub(super) struct CallCollector<'a>(pub(super) &'a Shared);

impl Collector for CallCollector<'_> {
    /// Declares no metrics in advance, because which ones exist depends on the flags and on the calls so far.
    fn desc(&self) -> Vec<&Desc> {
        Vec::new()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut text = Text::new();
        traffic(&mut text, self.0);
        started_and_handled(&mut text, self.0);
        handling_seconds(&mut text, self.0);
        messages(&mut text, self.0);
        requests(&mut text, self.0);
        durations(&mut text, self.0);
        text.into_families()
    }
}

fn sum_over_threads(shared: &Shared, count: impl Fn(&Calls) -> u64) -> u64 {
    shared.calls.iter().map(|calls| count(calls)).sum()
}

fn traffic(text: &mut Text, shared: &Shared) {
    let mut received = 0_u64;
    let mut sent = 0_u64;
    for calls in &shared.calls {
        let (thread_received, thread_sent) = calls.read_bytes();
        received += thread_received;
        sent += thread_sent;
    }
    let help = "The total number of bytes received from grpc clients.";
    text.single("etcd_network_client_grpc_received_bytes_total", Kind::Counter, help, received);
    let help = "The total number of bytes sent to grpc clients.";
    text.single("etcd_network_client_grpc_sent_bytes_total", Kind::Counter, help, sent);
}

fn started_and_handled(text: &mut Text, shared: &Shared) {
    text.family("grpc_server_started_total", Kind::Counter, "Total number of RPCs started on the server.");
    for (number, method) in shared.methods.iter().enumerate() {
        let started = sum_over_threads(shared, |calls| calls.read_started(number));
        let MethodLabels { service, name, shape } = *method;
        text.sample(&[("grpc_method", name), ("grpc_service", service), ("grpc_type", shape)], started);
    }

    let help = "Total number of RPCs completed on the server, regardless of success or failure.";
    text.family("grpc_server_handled_total", Kind::Counter, help);
    for (number, method) in shared.methods.iter().enumerate() {
        let mut handled = [0; CODES.len()];
        for calls in &shared.calls {
            for (sum, count) in handled.iter_mut().zip(calls.read_handled(number)) {
                *sum += count;
            }
        }
        let MethodLabels { service, name, shape } = *method;
        for (code, count) in CODES.iter().zip(handled) {
            let labels = [("grpc_code", *code), ("grpc_method", name), ("grpc_service", service), ("grpc_type", shape)];
            text.sample(&labels, count);
        }
    }
}

/// Writes a latency histogram for each method. That is a dozen series each, so as in etcd, the threads record these
/// times only with `--metrics=extensive`. Otherwise nothing is written.
fn handling_seconds(text: &mut Text, shared: &Shared) {
    let mut has_family = false;
    for (number, method) in shared.methods.iter().enumerate() {
        let mut buckets = [0; HANDLING_MS.len() + 1];
        let mut total_us = 0;
        for (counts, sum_us) in shared.calls.iter().filter_map(|calls| calls.read_times(number)) {
            buckets.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
            total_us += sum_us;
        }

        // go-grpc-prometheus exports a method only after its first call.
        if buckets.iter().all(|count| *count == 0) {
            continue;
        }
        if !has_family {
            has_family = true;
            let help = "Histogram of response latency (seconds) of gRPC that had been application-level handled by the server.";
            text.family("grpc_server_handling_seconds", Kind::Histogram, help);
        }
        let MethodLabels { service, name, shape } = *method;
        let labels = [("grpc_method", name), ("grpc_service", service), ("grpc_type", shape)];
        text.histogram(&labels, &HANDLING_MS.map(|bound| bound / 1e3), &buckets, seconds(total_us));
    }
}

fn messages(text: &mut Text, shared: &Shared) {
    let mut by_method = |family, help, count: fn(&MethodCounts) -> u64| {
        text.family(family, Kind::Counter, help);
        for (number, &MethodLabels { service, name, shape }) in shared.methods.iter().enumerate() {
            let labels = [("grpc_method", name), ("grpc_service", service), ("grpc_type", shape)];
            text.sample(&labels, sum_over_threads(shared, |calls| count(&calls.methods[number])));
        }
    };
    by_method("grpc_server_msg_received_total", "gRPC messages received.", |counts| counts.messages_received.get());
    by_method("grpc_server_msg_sent_total", "gRPC messages sent.", |counts| counts.messages_sent.get());
}

fn requests(text: &mut Text, shared: &Shared) {
    text.family("etcd_server_client_requests_total", Kind::Counter, "Calls, by the API version that the client sent.");
    for (row, shape) in ["unary", "stream"].into_iter().enumerate() {
        for (column, version) in API_VERSIONS.into_iter().enumerate() {
            let count = sum_over_threads(shared, |calls| calls.by_api_version[row][column].get());
            if count > 0 {
                text.sample(&[("client_api_version", version), ("type", shape)], count);
            }
        }
    }

    let help = "Leases renewed by LeaseKeepAlive calls to this member.";
    let renewals = sum_over_threads(shared, |calls| calls.renewals.get());
    text.single("etcd_debugging_lease_renewed_total", Kind::Counter, help, renewals);
    if let Some(promote) = shared.methods.iter().position(|method| method.name == "MemberPromote") {
        let help = "Learners promoted by calls to this member.";
        // Index 0 counts the code OK.
        let promoted = sum_over_threads(shared, |calls| calls.read_handled(promote)[0]);
        text.single("etcd_server_learner_promote_successes", Kind::Counter, help, promoted);
    }
}

pub(super) fn durations(text: &mut Text, shared: &Shared) {
    /// The indexes of the histograms for failed and successful calls, each with its `success` label.
    const OUTCOMES: [(usize, &str); 2] = [(0, "false"), (1, "true")];
    let threads = || shared.calls.iter();
    text.family("etcd_server_request_duration_seconds", Kind::Histogram, "Duration of unary calls, by request type.");
    for (number, method) in shared.methods.iter().enumerate() {
        // The `type` label uses etcd's names for requests, some of which differ from the names of the methods.
        let request = match (method.service, method.name) {
            ("etcdserverpb.KV", "Compact") => "Compaction".to_owned(),
            ("etcdserverpb.Auth", name) if !name.starts_with("Auth") => format!("Auth{name}"),
            ("etcdserverpb.KV" | "etcdserverpb.Lease" | "etcdserverpb.Auth", name) => name.to_owned(),
            _ => continue,
        };
        for (outcome, success) in OUTCOMES {
            let durations = threads().map(|calls| &calls.methods[number].durations[outcome]);
            Durations::write(text, &[("success", success), ("type", &request)], durations);
        }
    }

    text.family("etcd_server_range_duration_seconds", Kind::Histogram, "Duration of Range and RangeStream calls.");
    for (outcome, success) in OUTCOMES {
        Durations::write(text, &[("success", success)], threads().map(|calls| &calls.ranges[outcome]));
    }

    text.family("etcd_mvcc_hash_duration_seconds", Kind::Histogram, "Duration of Hash calls.");
    Durations::write(text, &[], threads().map(|calls| &calls.hashes));
    text.family("etcd_mvcc_hash_rev_duration_seconds", Kind::Histogram, "Duration of HashKV calls.");
    Durations::write(text, &[], threads().map(|calls| &calls.kv_hashes));
    text.family("etcd_disk_backend_snapshot_duration_seconds", Kind::Histogram, "Duration of Snapshot calls.");
    Durations::write(text, &[], threads().map(|calls| &calls.snapshots));

    text.family(
        "conclave_lock_wait_seconds",
        Kind::Histogram,
        "Time from the request for a lock until this member granted it.",
    );
    Durations::write(text, &[], threads().map(|calls| &calls.lock_waits));
    let help = "Time from the grant of a lock until its release or loss, for clients with a LockSession stream to this member.";
    text.family("conclave_lock_hold_seconds", Kind::Histogram, help);
    Durations::write(text, &[], threads().map(|calls| &calls.lock_holds));
}
