//! `/debug/pprof/`, enabled by `--enable-pprof`. It uses etcd's paths and Go's format, so `go tool pprof` and profile
//! collectors work.
//!
//! Profiles show CPU time per thread, not per function. Each thread has one job and a matching name (listed in `node`'s
//! module docs), and the kernel's accounting adds no cost or risk. Use `perf` for functions.

use std::{
    collections::BTreeMap,
    fs,
    io::Write,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{Response, StatusCode};
use prost::Message;

use super::{health, not_found, plain, reply, variables::command_line};

pub(super) const PREFIX: &str = "/debug/pprof/";

/// The default duration, as in Go, and a generous maximum.
const DEFAULT_SECONDS: u64 = 30;
const MAX_SECONDS: u64 = 3_600;

pub(super) async fn profile(path: &str, query: &str) -> Response<Bytes> {
    match path.strip_prefix(PREFIX) {
        Some("") => plain(
            StatusCode::OK,
            "/debug/pprof/profile?seconds=30   CPU time by thread, for go tool \
             pprof\n/debug/pprof/threads              total CPU time of each \
             thread\n/debug/pprof/cmdline              the command line\n",
        ),
        Some("cmdline") => plain(StatusCode::OK, command_line().join("\0")),
        Some("threads") => {
            let mut threads: Vec<_> = cpu_by_thread().into_iter().collect();
            threads.sort_by_key(|(_, spent)| std::cmp::Reverse(*spent));
            let lines: String =
                threads.iter().map(|(name, spent)| format!("{:>12.3} s  {name}\n", spent.as_secs_f64())).collect();
            plain(StatusCode::OK, lines)
        }
        Some("profile") => {
            let seconds = match health::values(query, "seconds").next() {
                None => Some(DEFAULT_SECONDS),
                Some(text) => text.parse().ok().filter(|seconds| (1..=MAX_SECONDS).contains(seconds)),
            };
            let Some(seconds) = seconds else {
                return plain(StatusCode::BAD_REQUEST, format!("seconds must be from 1 to {MAX_SECONDS}\n"));
            };

            let before = cpu_by_thread();
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            let spent = cpu_by_thread()
                .into_iter()
                .map(|(name, total)| {
                    let earlier = before.get(&name).copied().unwrap_or_default();
                    (name, total.saturating_sub(earlier))
                })
                .collect();
            reply(StatusCode::OK, "application/octet-stream", encode(&spent, Duration::from_secs(seconds)))
        }
        _ => not_found(),
    }
}

/// Sums CPU time by thread name, because threads with the same name do the same job. Skips threads without kernel
/// statistics.
fn cpu_by_thread() -> BTreeMap<String, Duration> {
    let mut threads = BTreeMap::new();
    for task in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let read = |file: &str| fs::read_to_string(task.path().join(file)).ok();
        // The first field is CPU time in nanoseconds (Documentation/scheduler/sched-stats).
        let spent = read("schedstat").and_then(|text| text.split(' ').next()?.parse().ok());
        if let (Some(name), Some(spent)) = (read("comm"), spent) {
            *threads.entry(name.trim().to_owned()).or_default() += Duration::from_nanos(spent);
        }
    }
    threads
}

/// The required subset of google/pprof's `profile.proto`.
mod proto {
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Profile {
        #[prost(message, repeated, tag = "1")]
        pub(super) sample_type: Vec<ValueType>,
        #[prost(message, repeated, tag = "2")]
        pub(super) sample: Vec<Sample>,
        #[prost(message, repeated, tag = "4")]
        pub(super) location: Vec<Location>,
        #[prost(message, repeated, tag = "5")]
        pub(super) function: Vec<Function>,
        #[prost(string, repeated, tag = "6")]
        pub(super) string_table: Vec<String>,
        #[prost(int64, tag = "9")]
        pub(super) time_nanos: i64,
        #[prost(int64, tag = "10")]
        pub(super) duration_nanos: i64,
        #[prost(message, optional, tag = "11")]
        pub(super) period_type: Option<ValueType>,
        #[prost(int64, tag = "12")]
        pub(super) period: i64,
    }

    #[derive(Clone, Copy, PartialEq, prost::Message)]
    pub(super) struct ValueType {
        #[prost(int64, tag = "1")]
        pub(super) kind: i64,
        #[prost(int64, tag = "2")]
        pub(super) unit: i64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Sample {
        #[prost(uint64, repeated, tag = "1")]
        pub(super) location_id: Vec<u64>,
        #[prost(int64, repeated, tag = "2")]
        pub(super) value: Vec<i64>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Location {
        #[prost(uint64, tag = "1")]
        pub(super) id: u64,
        #[prost(message, repeated, tag = "4")]
        pub(super) line: Vec<Line>,
    }

    #[derive(Clone, Copy, PartialEq, prost::Message)]
    pub(super) struct Line {
        #[prost(uint64, tag = "1")]
        pub(super) function_id: u64,
    }

    #[derive(Clone, Copy, PartialEq, prost::Message)]
    pub(super) struct Function {
        #[prost(uint64, tag = "1")]
        pub(super) id: u64,
        #[prost(int64, tag = "2")]
        pub(super) name: i64,
    }
}

/// Encodes a gzipped pprof profile that lasted `duration`. Each thread name appears as a function with one sample.
fn encode(spent: &BTreeMap<String, Duration>, duration: Duration) -> Vec<u8> {
    let nanoseconds = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
    // Strings are indexes into the string table, whose first entry is empty.
    let cpu = proto::ValueType { kind: 1, unit: 2 };
    let mut profile = proto::Profile {
        sample_type: vec![cpu],
        string_table: ["", "cpu", "nanoseconds"].map(str::to_owned).into(),
        time_nanos: nanoseconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
        duration_nanos: nanoseconds(duration),
        period_type: Some(cpu),
        period: 1,
        ..proto::Profile::default()
    };
    for (id, (name, spent)) in (1..).zip(spent) {
        let index = i64::try_from(profile.string_table.len()).expect("there are few threads");
        profile.string_table.push(name.clone());
        profile.function.push(proto::Function { id, name: index });
        profile.location.push(proto::Location { id, line: vec![proto::Line { function_id: id }] });
        profile.sample.push(proto::Sample { location_id: vec![id], value: vec![nanoseconds(*spent)] });
    }

    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(&profile.encode_to_vec()).and_then(|()| gzip.finish()).expect("writing to a Vec cannot fail")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::io::Read;

    use super::*;

    #[test]
    fn a_busy_thread_appears_in_the_profile() {
        let before = cpu_by_thread();
        let worked = std::thread::Builder::new().name("busy-bee".to_owned()).spawn(|| {
            let started = std::time::Instant::now();
            while started.elapsed() < Duration::from_millis(50) {}
            cpu_by_thread()
        });
        let after = worked.unwrap().join().unwrap();
        assert!(!before.contains_key("busy-bee") && after["busy-bee"] > Duration::ZERO, "{after:?}");
        let mut bytes = Vec::new();
        flate2::read::GzDecoder::new(&encode(&after, Duration::from_secs(1))[..]).read_to_end(&mut bytes).unwrap();
        let profile = proto::Profile::decode(&bytes[..]).unwrap();
        let bee = profile.string_table.iter().position(|name| name == "busy-bee").unwrap();
        let function = profile.function.iter().find(|function| function.name == i64::try_from(bee).unwrap()).unwrap();
        let sample = profile.sample.iter().find(|sample| sample.location_id == [function.id]).unwrap();
        assert_eq!(sample.value, [i64::try_from(after["busy-bee"].as_nanos()).unwrap()]);
    }
}
