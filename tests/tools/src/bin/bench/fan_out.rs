//! Measures event cost and watch coalescing for many watchers of one range behind `grpc-proxy`.
//!
//! Prints JSON. A put's latency ends when the slowest watcher's client has read it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    drop_in::Program,
    http1::get,
    process::{Kind, Options, Server, free_ports, peak_memory_mb},
};
use conclave_wire::etcdserverpb as pb;
use serde_json::json;
use tokio::{sync::mpsc, task::JoinSet};

#[derive(Debug, clap::Args)]
pub(super) struct Plan {
    #[arg(long, default_value_t = 100_000)]
    watchers: usize,
    /// Number of streams that share the watchers, each on its own connection.
    #[arg(long, default_value_t = 100)]
    streams: usize,
    #[arg(long, default_value_t = 20)]
    puts: usize,
    /// Measure etcd and its proxy instead.
    #[arg(long)]
    etcd: bool,
}

/// Runs one client's watchers. Reports when all are created, and when all have received each put.
async fn follow(url: String, watchers: usize, sender: &mpsc::Sender<Result<Instant>>) -> Result<()> {
    let client = Client::connect(&url).await?;
    let (requests, mut responses) = client.watch_stream();
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let creating = tokio::spawn(async move {
        for _ in 0..watchers {
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create.clone()));
            requests.send(pb::WatchRequest { request_union }).await?;
        }
        Ok::<_, anyhow::Error>(requests)
    });
    let mut received = 0;
    while let Some(response) = responses.message().await? {
        ensure!(!response.canceled, "{response:?}");
        received += if response.created { 1 } else { response.events.len() };
        if received == watchers {
            received = 0;
            sender.send(Ok(Instant::now())).await?;
        }
    }
    drop(creating.await??);
    Ok(())
}

pub(super) async fn report(plan: Plan) -> Result<()> {
    let kind = if plan.etcd { Kind::Etcd } else { Kind::Conclave };
    let server = Server::start(kind, &Options::default())?;
    let (program, (address, _)) = (Program::new(kind)?, free_ports()?);
    let args = ["grpc-proxy", "start"].map(str::to_owned).into_iter();
    let args: Vec<_> =
        args.chain([format!("--listen-addr={address}"), format!("--endpoints={}", server.client)]).collect();
    let mut proxy = program.start(&args, [])?;
    proxy.until("started gRPC proxy")?;
    let (receiver, mut all) = mpsc::channel(plan.streams);
    let (started, mut clients) = (Instant::now(), JoinSet::new());
    for _ in 0..plan.streams {
        let (url, watchers, receiver) = (format!("http://{address}"), plan.watchers / plan.streams, receiver.clone());
        clients.spawn(async move {
            if let Err(error) = follow(url, watchers, &receiver).await {
                // The receiver is gone if another client failed first.
                let _ = receiver.send(Err(error)).await;
            }
        });
    }
    let mut last = async || {
        let mut last = started;
        for _ in 0..plan.streams {
            last = last.max(all.recv().await.context("all clients ended")??);
        }
        Ok::<_, anyhow::Error>(last)
    };
    let created = last().await? - started;
    let direct = Client::connect(&server.url()).await?;
    let mut elapsed = Vec::new();
    for n in 0..plan.puts {
        let put = pb::PutRequest { key: "k".into(), value: n.to_string().into(), ..Default::default() };
        let started = Instant::now();
        direct.kv.clone().put(put).await?;
        elapsed.push(last().await? - started);
    }
    elapsed.sort_unstable();
    let ms = |time: Duration| (time.as_secs_f64() * 1e4).round() / 10.0;
    let (_, metrics) = get(server.client, "/metrics")?;
    let watchers = metrics.lines().find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total "));
    let seen = json!({
        "server": kind.name(), "watchers": plan.watchers, "streams": plan.streams, "created_s": created.as_secs_f64(),
        "told_median_ms": ms(elapsed[elapsed.len() / 2]), "told_slowest_ms": ms(elapsed[elapsed.len() - 1]),
        "watchers_at_the_member": watchers, "proxy_peak_mb": peak_memory_mb(proxy.pid())?,
    });
    println!("{seen:#}");
    Ok(())
}
