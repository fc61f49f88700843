//! Compares three members in different zones or regions. Each client is next to its member.
//!
//! A relay in front of each peer port delays all data by the same time. The harness's proxy does not suit, because it
//! stops reading while it delays, which limits bandwidth.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_tests::{cluster::Cluster, process::Kind};

use super::{
    LARGE_QUOTA, Plan,
    one::{GET, MUTEX, PUT},
    page::{Goal, Page, each, interleaved},
    sample::{Load, generate, load, measure},
    three::target,
};

const REGION_ROUND_TRIP: Duration = Duration::from_millis(40);
const ROWS: [(&str, Load); 5] = [
    ("put 256 B, 64 clients", PUT),
    ("put 256 B, 1,000 clients", Load { clients: 1_000, ..PUT }),
    ("get, 64 clients", GET),
    ("mutex handover, 16 contenders", MUTEX),
    // Last, because it leaves the most background work.
    ("put 100 KiB, 16 clients", load("put", 16, 1_000, 100 << 10)),
];

/// The member that receives the puts, its index among the endpoints, and the goal for the median latency.
const RECEIVERS: [(&str, usize, f64); 2] = [("the leader", 0, 1.0), ("a follower", 1, 0.9)];

// clap would use a doc comment as the program's description.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Zones {
    /// Round trips between the members on the page `zones`, in milliseconds.
    #[arg(long, value_delimiter = ',', default_values_t = Self::default().round_trips_ms)]
    round_trips_ms: Vec<f64>,
    /// Puts per second on the page `zones`.
    #[arg(long, value_delimiter = ',', default_values_t = Self::default().rates)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    rates: Vec<u32>,
}

impl Default for Zones {
    fn default() -> Self {
        Self { round_trips_ms: vec![1.0, 2.0], rates: vec![400, 2_000] }
    }
}

/// Compares the latency of puts that arrive at random times, at a fixed mean rate.
pub(super) fn zones(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for &round_trip_ms in &plan.zones.round_trips_ms {
        let round_trip = Duration::try_from_secs_f64(round_trip_ms / 1e3)?;
        let clusters = [start(Kind::Conclave, round_trip)?, start(Kind::Etcd, round_trip)?];
        let loads = plan.zones.rates.iter().flat_map(|rate| RECEIVERS.map(|receiver| (*rate, receiver)));
        for (rate, (receiver, index, goal)) in loads {
            let name = format!("{round_trip_ms} ms apart, {rate} puts per second to {receiver}");
            if !plan.has(&name) {
                continue;
            }

            let samples = interleaved(plan.rounds, |side| {
                let mut members = runtime.block_on(target(&clusters[side], true))?;
                members.endpoints = vec![members.endpoints.swap_remove(index)];
                let flags = [members.flags_without_disk(), vec!["-random-arrivals".to_owned()]].concat();
                let sample = generate(&flags, Load { clients: 256, ..PUT }, Some(rate.into()), plan.seconds)?;
                ensure!(sample.p50_ms >= round_trip_ms, "{name}: requests did not wait for a round trip");
                Ok(sample)
            })?;
            let medians = each(&samples, |sample| sample.p50_ms);
            page.measurement_with_goal(&format!("{name}: p50, ms"), Some(goal), medians);
            page.row(&name, &[], samples)?;
        }
    }
    Ok(page)
}

/// Compares throughput.
pub(super) fn regions(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let clusters = [start(Kind::Conclave, REGION_ROUND_TRIP)?, start(Kind::Etcd, REGION_ROUND_TRIP)?];

    for (name, load) in ROWS.into_iter().filter(|(name, _)| plan.has(name)) {
        // There are only about ten handovers per second.
        let seconds = if load.load == MUTEX.load { 5 * plan.seconds } else { plan.seconds };
        let samples = interleaved(plan.rounds, |side| {
            let sample = measure(&runtime.block_on(target(&clusters[side], true))?, load, None, seconds)?;
            ensure!(
                sample.p50_ms >= REGION_ROUND_TRIP.as_secs_f64() * 1e3,
                "{name}: requests did not wait for a round trip"
            );
            Ok(sample)
        })?;
        page.row(name, &[Goal::RateAtLeast(1.0)], samples)?;
    }
    Ok(page)
}

fn start(kind: Kind, round_trip: Duration) -> Result<Cluster> {
    let mut cluster = Cluster::plan(kind, 3, 0)?;
    cluster.flags.push(LARGE_QUOTA.to_owned());
    for member in &mut cluster.members {
        member.advertise = start_relay(member.peer, round_trip / 2)?;
    }
    let initial_cluster = cluster.initial_cluster(0..3);
    cluster.members.iter_mut().for_each(|member| member.initial_cluster.clone_from(&initial_cluster));

    cluster.start_members(&[0, 1, 2])?;
    Ok(cluster)
}

/// Returns the address of a relay to `peer`, which runs until this process exits.
fn start_relay(peer: SocketAddr, delay: Duration) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let connect = move |caller: TcpStream| {
        let member = TcpStream::connect(peer)?;
        forward(caller.try_clone()?, member.try_clone()?, delay)?;
        forward(member, caller, delay)
    };
    // A failure closes the connection, and the caller dials again.
    thread::spawn(move || listener.incoming().map_while(Result::ok).for_each(|caller| drop(connect(caller))));
    Ok(address)
}

/// Starts to copy one direction of a connection, with a delay.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (arrival, chunk) in in_flight {
            while let Some(remaining) = arrival.checked_duration_since(Instant::now()) {
                thread::park_timeout(remaining);
            }
            to.write_all(&chunk)?;
        }
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}
