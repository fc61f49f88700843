//! Compares single members of Conclave and etcd.

use anyhow::Result;
use conclave_tests::{process::Kind, secured::TestCerts};

use super::{
    Plan,
    goals::on_new_servers,
    guarded::Wants,
    page::{
        Goal::{self, CpuAtMost, P99AtMost, RateAtLeast},
        Page, interleaved,
    },
    sample::{Load, Target, generate, load, measure},
};

/// Name, load, requests a second if it is an open loop, goals.
type Row = (&'static str, Load, Option<f64>, &'static [Goal]);

pub(super) const PUT: Load = load("put", 64, 10_000, 256);
pub(super) const GET: Load = load("get", 64, 10_000, 256);
pub(super) const ECHO: Load = load("echo", 64, 1, 1);
pub(super) const FAN_OUT: Load = load("watch", 1_000, 1_000, 256);
pub(super) const MUTEX: Load = load("mutex", 16, 1, 0);
pub(super) const HUGE_PUT: Load = load("put", 64, 1_000, 100 << 10);
const LIST: Load = load("list", 16, 10_000, 1_024);
const THIRD: Goal = CpuAtMost(1.0 / 3.0);
const TWICE: Goal = RateAtLeast(2.0);

const PUTS: &[Row] = &[
    ("health check, 1 client", Load { clients: 1, ..ECHO }, None, &[]),
    ("health check, 64 clients", ECHO, None, &[]),
    ("put 256 B, 1 client", Load { clients: 1, ..PUT }, None, &[]),
    ("put 256 B, 64 clients", PUT, None, &[THIRD, CpuAtMost(0.2)]),
    ("put 256 B, 1,000 clients", Load { clients: 1_000, ..PUT }, None, &[THIRD, CpuAtMost(0.2), TWICE]),
    ("put 256 B, 4,000 per second", Load { clients: 256, ..PUT }, Some(4_000.0), &[]),
];
const COMPACTED: &[Row] = &[
    ("put 256 B, 64 clients, compacted every second", Load { load: "put-compacted", ..PUT }, None, &[]),
    ("put 256 B, 1 client, compacted every second", load("put-compacted", 1, 10_000, 256), None, &[]),
];
const LARGE_PUTS: &[Row] = &[
    ("put 4 KiB, 1 client", load("put", 1, 1_000, 4 << 10), None, &[]),
    ("put 4 KiB, 64 clients", load("put", 64, 1_000, 4 << 10), None, &[]),
    ("put 4 KiB, 1,000 clients", load("put", 1_000, 1_000, 4 << 10), None, &[]),
];
/// No 1,000-client row: it would exceed the 64 MiB limit on in-flight writes.
const HUGE_PUTS: &[Row] = &[
    ("put 100 KiB, 1 client", Load { clients: 1, ..HUGE_PUT }, None, &[]),
    ("put 100 KiB, 64 clients", HUGE_PUT, None, &[]),
];
const GETS: &[Row] = &[
    ("get, 1 client", Load { clients: 1, ..GET }, None, &[]),
    ("get, 64 clients", GET, None, &[THIRD, CpuAtMost(0.125)]),
    ("get, 1,000 clients", Load { clients: 1_000, ..GET }, None, &[THIRD, CpuAtMost(0.125), TWICE]),
    ("serializable get, 64 clients", Load { load: "get-local", ..GET }, None, &[]),
    ("count of 10,000 keys, 16 clients", load("count", 16, 10_000, 256), None, &[]),
    ("90% gets and 10% puts, 64 clients", Load { load: "mixed", ..GET }, None, &[]),
    ("nested transaction, 64 clients", Load { load: "nested", ..GET }, None, &[]),
    ("Kubernetes-style update of 1 KiB, 64 clients", load("update", 64, 64, 1_024), None, &[]),
];
const LISTS: &[Row] = &[
    ("list of 500 × 1 KiB, 16 clients", LIST, None, &[TWICE]),
    ("list of 10,000 × 1 KiB, 4 clients", Load { load: "list-all", clients: 4, ..LIST }, None, &[TWICE]),
    ("RangeStream of 10,000 × 1 KiB, 4 clients", Load { load: "stream", clients: 4, ..LIST }, None, &[]),
    ("list of 500 of 1,000 keys, during 2,000 puts per second", load("list-churn", 16, 1_000, 1_024), None, &[]),
];
const WATCHES: &[Row] = &[
    ("events, 1,000 watchers of one prefix", FAN_OUT, None, &[CpuAtMost(0.2)]),
    ("events, 1,000 watchers, 50 puts per second", FAN_OUT, Some(50.0), &[P99AtMost(0.5)]),
    ("events, 10,000 watchers of one prefix", Load { clients: 10_000, ..FAN_OUT }, None, &[]),
    ("events, 100 watchers of 10,000 keys", load("watch", 100, 10_000, 256), None, &[]),
    ("events, 10,000 keys with a watcher each", load("watch-each", 10_000, 10_000, 256), None, &[]),
];
const LEASES: &[Row] = &[
    ("lease grant, 64 clients", load("grant", 64, 1, 1), None, &[]),
    ("lease keepalive, 64 clients", load("keepalive", 64, 1, 1), None, &[]),
    ("Lock service, 16 clients on one lock", load("lock", 16, 1, 1), None, &[]),
];
const KUBERNETES: &[Row] = &[
    ("writes of a modelled Kubernetes, 1,000 nodes", load("kubernetes", 64, 1_000, 2_048), None, &[]),
    ("writes of a modelled Kubernetes, 5,000 nodes", load("kubernetes", 64, 5_000, 2_048), None, &[]),
];
const WITH_TLS: &[Row] = &[("put 256 B, 64 clients, TLS", PUT, None, &[]), ("get, 64 clients, TLS", GET, None, &[])];
const BY_A_USER: &[Row] =
    &[("put 256 B, 64 clients, authenticated", PUT, None, &[]), ("get, 64 clients, authenticated", GET, None, &[])];
const NOISE: &[Row] = &[
    ("noise: put 256 B, 64 clients, Conclave on both sides", PUT, None, &[]),
    ("noise: get, 64 clients, Conclave on both sides", GET, None, &[]),
];

/// Rows, the server to compare with, and the required credentials. Each group gets fresh servers.
const GROUPS: [(&[Row], Kind, Wants); 12] = [
    (PUTS, Kind::Etcd, Wants::Nothing),
    (COMPACTED, Kind::Etcd, Wants::Nothing),
    (LARGE_PUTS, Kind::Etcd, Wants::Nothing),
    (HUGE_PUTS, Kind::Etcd, Wants::Nothing),
    (GETS, Kind::Etcd, Wants::Nothing),
    (LISTS, Kind::Etcd, Wants::Nothing),
    (WATCHES, Kind::Etcd, Wants::Nothing),
    (LEASES, Kind::Etcd, Wants::Nothing),
    (KUBERNETES, Kind::Etcd, Wants::Nothing),
    (WITH_TLS, Kind::Etcd, Wants::Certificate),
    (BY_A_USER, Kind::Etcd, Wants::User),
    (NOISE, Kind::Conclave, Wants::Nothing),
];

/// Takes each sample on a new server, so that neither one process's luck nor its background work biases a ratio.
pub(super) fn calls(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let rows = [("put 256 B, 64 clients", PUT), ("get, 64 clients", GET), ("put 100 KiB, 64 clients", HUGE_PUT)];
    for (name, load) in rows.into_iter().filter(|(name, _)| plan.has(name)) {
        page.row(
            name,
            &[],
            on_new_servers(plan.rounds, |server| measure(&Target::of(server), load, None, plan.seconds))?,
        )?;
    }
    Ok(page)
}

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let (mut page, certs) = (Page::against_etcd()?, TestCerts::new()?);
    for (rows, peer, wants) in GROUPS {
        let rows: Vec<_> = rows.iter().filter(|(name, ..)| plan.has(name)).collect();
        if rows.is_empty() {
            continue;
        }
        let servers = [wants.start(Kind::Conclave, &certs)?, wants.start(peer, &certs)?];
        for &(name, load, rate, goals) in rows {
            let samples = interleaved(plan.rounds, |side| generate(&servers[side].flags, load, rate, plan.seconds))?;
            page.row(name, goals, samples)?;
        }
    }
    Ok(page)
}
