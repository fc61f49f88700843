//! `bench`: loads a cluster, and shows how long requests take.

mod workload;

use std::{collections::BTreeMap, time::Duration};

use conclave_supervisor::Stop;
use serde::Serialize;

use self::workload::{BenchClient, Fill, Kind, Shared};
use crate::{
    arguments::serializable,
    cli::{Bench, Globals},
    failure::{Failure, code},
    invocation::Invocation,
    load::{self, Load, Pacer, Times},
    print::{Format, draw, emit},
};

/// Enough to saturate any cluster, while bounding this program's memory.
const MAX_CLIENTS: usize = 10_000;
/// The widest padding that `format!` supports.
const MAX_KEY_BYTES: usize = 65_535;
/// Far above any practical request limit, and small enough to allocate.
const MAX_VALUE_BYTES: usize = 1 << 30;

pub(super) async fn run(globals: &Globals, args: &Bench) -> Result<(), Failure> {
    let kind = check(args)?;
    let invocation = Invocation::new(globals)?;
    if !matches!(invocation.printer.format, Format::Simple | Format::Json) {
        return Err(invocation.printer.format.not_supported());
    }
    let shared = Shared::new(args, serializable(&args.consistency)?);
    let mut stop = Stop::new()?;
    let clients = load::connect_clients(&invocation, args.clients, args.connections).await?;
    let mut cleaner = clients[0].clone();
    eprintln!("Test keys are written under {} and deleted at the end.", shared.prefix);

    let mut leases = Vec::new();
    let run_load = async {
        // Reads need keys. If writing them fails or is stopped, that run is reported instead.
        if kind == Kind::Get {
            let fill = load::run(Pacer::for_count(args.keys), Fill::all(&clients, &shared), &mut stop).await;
            if fill.stopped || fill.failed() > 0 {
                return Ok(fill);
            }
        }
        let bench_clients = BenchClient::all(clients, kind, &shared, args.seconds, &mut leases).await?;
        let rate = (args.rate > 0.0).then_some(args.rate);
        let max_requests = None;
        let pacer = Pacer::new(rate, Some(Duration::from_secs(args.seconds.into())), max_requests);
        Ok::<_, Failure>(load::run(pacer, bench_clients, &mut stop).await)
    };
    let load = run_load.await;

    // Clean up even if the load failed, and print the report even if the clean-up failed.
    let revoked = workload::end_leases(&mut cleaner, leases).await;
    let cleaned = load::delete_prefix(&mut cleaner, shared.prefix.as_bytes()).await.map_err(|fault| {
        Failure::from(fault)
            .hint(format!("Test keys remain; delete them with `conclavectl del --prefix {}`", shared.prefix))
    });
    let load = load?;
    let report = Report::new(args, &load);
    emit(if invocation.printer.format == Format::Json { report.json() } else { report.text() }.as_bytes())?;
    cleaned?;
    revoked?;
    let successful_requests = load.service_time.count();
    match (load.stopped, successful_requests) {
        (true, _) => Err(Failure::silent(code::INTERRUPTED)),
        (false, 0) => Err(Failure::new(code::ERROR, "no request succeeded")),
        _ => Ok(()),
    }
}

fn check(args: &Bench) -> Result<Kind, Failure> {
    let hint = "Use put, get, txn, watch, lease or lock.";
    let [name] = args.args.as_slice() else {
        return Err(Failure::bad_args("bench needs 1 argument: the request type").hint(hint));
    };
    let kind =
        Kind::parse(name).ok_or_else(|| Failure::bad_args(format!("unknown request type {name:?}")).hint(hint))?;

    let digits = args.keys.saturating_sub(1).to_string().len();
    let problems = [
        (args.clients == 0 || args.clients > MAX_CLIENTS, format!("--clients must be from 1 to {MAX_CLIENTS}")),
        (args.connections == 0, "--connections must be at least 1".to_owned()),
        (args.seconds == 0, "--seconds must be at least 1".to_owned()),
        (args.keys == 0, "--keys must be at least 1".to_owned()),
        (!args.rate.is_finite() || args.rate < 0.0, "--rate must be a number of requests per second".to_owned()),
        (args.key_size < digits, format!("--key-size must be at least {digits} for --keys={}", args.keys)),
        (args.key_size > MAX_KEY_BYTES, format!("--key-size must be at most {MAX_KEY_BYTES}")),
        (args.value_size > MAX_VALUE_BYTES, format!("--value-size must be at most {MAX_VALUE_BYTES}")),
    ];
    match problems.into_iter().find(|(is_wrong, _)| *is_wrong) {
        Some((_, reason)) => Err(Failure::bad_args(reason)),
        None => Ok(kind),
    }
}

#[derive(Debug, Serialize)]
struct Report<'a> {
    /// The request type, such as `put`.
    what: &'a str,
    clients: usize,
    connections: usize,
    /// Target requests per second, or `None` if unlimited.
    rate: Option<f64>,
    /// The measured duration of the run.
    seconds: f64,
    requests: u64,
    per_second: f64,
    failed: u64,
    errors: &'a BTreeMap<String, u64>,
    latency_ms: Latency,
}

#[derive(Debug, Serialize)]
struct Latency {
    mean: f64,
    p50: f64,
    p90: f64,
    p99: f64,
    #[serde(rename = "p99.9")]
    p999: f64,
    max: f64,
}

fn round_to_thousandths(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

impl Latency {
    fn new(times: &Times) -> Self {
        let ms = |seconds: f64| round_to_thousandths(seconds * 1e3);
        let quantile = |fraction| ms(times.quantile(fraction));
        Self {
            mean: ms(times.mean()),
            p50: quantile(0.5),
            p90: quantile(0.9),
            p99: quantile(0.99),
            p999: quantile(0.999),
            max: ms(times.max()),
        }
    }
}

impl<'a> Report<'a> {
    fn new(args: &'a Bench, load: &'a Load) -> Self {
        Self {
            what: &args.args[0],
            clients: args.clients,
            connections: args.connections.min(args.clients),
            rate: (args.rate > 0.0).then_some(args.rate),
            seconds: round_to_thousandths(load.seconds),
            requests: load.service_time.count(),
            per_second: round_to_thousandths(load.per_second()),
            failed: load.failed(),
            errors: &load.errors,
            latency_ms: Latency::new(&load.latency),
        }
    }

    fn json(&self) -> String {
        serde_json::to_string(self).expect("strings and numbers serialize to JSON") + "\n"
    }

    fn text(&self) -> String {
        let rate_text = self.rate.map_or("no rate limit".to_owned(), |rate| format!("target rate {rate}/s"));
        let Latency { mean, p50, p90, p99, p999, max } = self.latency_ms;
        let mut out = format!(
            "{}: {} clients over {} connections, {rate_text}, for {:.1} s\n{} requests, {:.0} a second; {} failed\n",
            self.what, self.clients, self.connections, self.seconds, self.requests, self.per_second, self.failed
        );
        let cells = [mean, p50, p90, p99, p999, max].map(|ms| format!("{ms:.2}"));
        out += &draw(&["MS: MEAN", "P50", "P90", "P99", "P99.9", "MAX"], &[cells.to_vec()]);
        self.errors.iter().for_each(|(error, count)| out += &format!("{count} × {error}\n"));
        out
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    fn args() -> Bench {
        Bench {
            args: vec!["put".to_owned()],
            clients: 4,
            connections: 9,
            seconds: 10,
            rate: 0.0,
            keys: 10_000,
            key_size: 16,
            value_size: 256,
            consistency: "l".to_owned(),
        }
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        assert_eq!(check(&args()).unwrap(), Kind::Put);
        type Damage = fn(&mut Bench);
        let damages: [(Damage, &str); 7] = [
            (|args| args.args.clear(), "needs 1 argument"),
            (|args| args.args[0] = "putt".to_owned(), "unknown request type \"putt\""),
            (|args| args.key_size = 3, "--key-size must be at least 4"),
            (|args| args.key_size = 65_536, "--key-size must be at most"),
            (|args| args.value_size = usize::MAX, "--value-size must be at most"),
            (|args| args.clients = 0, "--clients"),
            (|args| args.rate = f64::NAN, "--rate"),
        ];
        for (damage, text) in damages {
            let mut args = args();
            damage(&mut args);
            let failure = check(&args).unwrap_err();
            assert!(failure.code == code::BAD_ARGS && failure.text().contains(text), "{failure}");
        }
    }

    #[test]
    fn text_and_json_report_the_same_figures() {
        let mut load = Load { seconds: 2.0, ..Default::default() };
        for millis in 1..=1_000 {
            load.latency.add(Duration::from_millis(millis));
            load.service_time.add(Duration::from_millis(1));
        }
        load.errors.insert("too slow".to_owned(), 3);
        let args = args();
        let report = Report::new(&args, &load);
        let json: serde_json::Value = serde_json::from_str(&report.json()).unwrap();
        assert_eq!(
            (&json["requests"], &json["per_second"], &json["failed"]),
            (&1_000.into(), &500.0.into(), &3.into())
        );
        assert_eq!((&json["latency_ms"]["max"], &json["connections"]), (&1000.0.into(), &4.into()));
        let text = report.text();
        assert!(text.contains("1000 requests, 500 a second; 3 failed") && text.ends_with("3 × too slow\n"), "{text}");
        assert!(text.contains("│ 1000.00 │"), "{text}");
    }
}
