//! Compares the throughput of three members in different regions. Each client is next to its member.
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
    page::{Goal, Page, interleaved},
    sample::{Load, load, measure},
    three::target,
};

const ROUND_TRIP: Duration = Duration::from_millis(40);
const ROWS: [(&str, Load); 5] = [
    ("put 256 B, 64 clients", PUT),
    ("put 256 B, 1,000 clients", Load { clients: 1_000, ..PUT }),
    ("get, 64 clients", GET),
    ("mutex handover, 16 contenders", MUTEX),
    // Last, because it leaves the most background work.
    ("put 100 KiB, 16 clients", load("put", 16, 1_000, 100 << 10)),
];

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let clusters = [start(Kind::Conclave)?, start(Kind::Etcd)?];

    for (name, load) in ROWS.into_iter().filter(|(name, _)| plan.has(name)) {
        // There are only about ten handovers per second.
        let seconds = if load.load == MUTEX.load { 5 * plan.seconds } else { plan.seconds };
        let samples = interleaved(plan.rounds, |side| {
            let sample = measure(&runtime.block_on(target(&clusters[side], true))?, load, None, seconds)?;
            ensure!(sample.p50_ms >= ROUND_TRIP.as_secs_f64() * 1e3, "{name}: requests did not wait for a round trip");
            Ok(sample)
        })?;
        page.row(name, &[Goal::RateAtLeast(1.0)], samples)?;
    }
    Ok(page)
}

fn start(kind: Kind) -> Result<Cluster> {
    let mut cluster = Cluster::plan(kind, 3, 0)?;
    cluster.flags.push(LARGE_QUOTA.to_owned());
    for member in &mut cluster.members {
        member.advertise = start_relay(member.peer)?;
    }
    let initial_cluster = cluster.initial_cluster(0..3);
    cluster.members.iter_mut().for_each(|member| member.initial_cluster.clone_from(&initial_cluster));

    cluster.start_members(&[0, 1, 2])?;
    Ok(cluster)
}

/// Returns the address of a relay to `peer`, which runs until this process exits.
fn start_relay(peer: SocketAddr) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let connect = move |caller: TcpStream| {
        let member = TcpStream::connect(peer)?;
        forward(caller.try_clone()?, member.try_clone()?)?;
        forward(member, caller)
    };
    // A failure closes the connection, and the caller dials again.
    thread::spawn(move || listener.incoming().map_while(Result::ok).for_each(|caller| drop(connect(caller))));
    Ok(address)
}

/// Starts to copy one direction of a connection, half a round trip late.
fn forward(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + ROUND_TRIP / 2, buffer[..length].to_vec())).is_err() {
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
