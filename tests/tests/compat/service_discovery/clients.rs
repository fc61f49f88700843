//! Real clients follow an instance that fails and recovers, also while the leader is killed.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener},
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    consul::Ports,
    drop_in::{Started, retry_until_ok},
    process::{Kind, free_ports},
};
use serde_json::{Value, json};

use super::{Member, dig, expect_dig, get};
use crate::applications::install;

const STEADY: &str = "127.0.0.2";
const FAILING: &str = "127.0.0.3";
const LIBRARIES: [&str; 2] = ["consul-go", "consul-python"];

/// Waits until a client uses exactly these addresses.
type Observer = Box<dyn FnMut(&[&str]) -> Result<()>>;

/// Three members, and two instances of `web` with HTTP checks. Clients use one member, which starts as a follower.
struct Scenario {
    cluster: Cluster,
    serving: usize,
    ports: Ports,
    healthy: Arc<AtomicBool>,
}

impl Scenario {
    async fn start() -> Result<Self> {
        let (mut cluster, all) =
            (Cluster::plan(Kind::Conclave, 3, 1)?, [Ports::free()?, Ports::free()?, Ports::free()?]);
        for (member, ports) in cluster.members.iter_mut().zip(all) {
            member.flags = ports.flags();
            member.flags.extend(["--enable-http-sd", "--health-checks-targets=127.0.0.2/31"].map(str::to_owned));
        }
        cluster.start_members(&[0, 1, 2])?;
        let serving = (cluster.leader().await? + 1) % 3;
        let ports = all[serving];
        start_instance(STEADY, ports)?;
        Ok(Self { cluster, serving, ports, healthy: start_instance(FAILING, ports)? })
    }

    fn client_port(&self) -> SocketAddr {
        self.cluster.members[self.serving].client
    }

    async fn run(&mut self, observers: &mut [Observer]) -> Result<()> {
        for (healthy, kill_leader) in [(true, false), (false, false), (true, false), (false, true), (true, true)] {
            let mut stopped = Vec::new();
            if kill_leader {
                let leader = self.cluster.leader().await?;
                self.cluster.kill(leader)?;
                if leader == self.serving {
                    self.cluster.start_members(&[leader])?;
                } else {
                    stopped.push(leader);
                }
            }
            self.healthy.store(healthy, Relaxed);
            let expected: &[&str] = if healthy { &[STEADY, FAILING] } else { &[STEADY] };
            for observe in &mut *observers {
                observe(expected).with_context(|| format!("healthy: {healthy}, leader killed: {kill_leader}"))?;
            }
            self.cluster.start_members(&stopped)?;
        }
        Ok(())
    }
}

/// Starts and registers an HTTP server that responds with its address. The returned flag decides its status.
fn start_instance(host: &'static str, registry: Ports) -> Result<Arc<AtomicBool>> {
    let (listener, healthy) = (TcpListener::bind((host, 0))?, Arc::new(AtomicBool::new(true)));
    let (address, flag) = (listener.local_addr()?, Arc::clone(&healthy));
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            let status = if flag.load(Relaxed) { "200 OK" } else { "503 Unavailable" };
            // The leader may have been killed during its probe.
            let _ = stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n{host}").as_bytes());
        }
    });
    let body = json!({
        "Name": "web", "ID": host, "Address": host, "Port": address.port(),
        "Tags": ["traefik.enable=true", "traefik.http.routers.web.rule=Path(`/`)"],
        "Check": { "HTTP": format!("http://{address}/health"), "Interval": "200ms" },
    });
    retry_until_ok(|| registry.put("agent/service/register", &body.to_string())).map(|()| healthy)
}

fn polling(client: &'static str, mut addresses: impl FnMut() -> Result<BTreeSet<String>> + 'static) -> Observer {
    Box::new(move |expected| {
        retry_until_ok(|| {
            let found = addresses().context(client)?;
            ensure!(found.iter().eq(expected), "{client} uses {found:?}");
            Ok(())
        })
    })
}

fn resolver(client: &'static str, server: SocketAddr) -> Observer {
    polling(client, move || Ok(dig(server, "web.service.conclave +short")?.lines().map(str::to_owned).collect()))
}

/// Polls a JSON list of targets. `list` and `address` are JSON pointers to it and within an item.
fn targets(server: SocketAddr, path: &'static str, list: &'static str, address: &'static str) -> Observer {
    polling(path, move || {
        let reply: Value = serde_json::from_str(&get(server, path, &[])?.1)?;
        let host = |target: &Value| Some(target.pointer(address)?.as_str()?.split_once(':')?.0.to_owned());
        let hosts = reply.pointer(list).and_then(Value::as_array).and_then(|list| list.iter().map(host).collect());
        hosts.with_context(|| reply.to_string())
    })
}

fn library(name: &str, action: &str, ports: Ports) -> Result<Command> {
    let mut command = Command::new(install(name)?);
    command.arg(action).arg(ports.http.to_string());
    Ok(command)
}

#[test]
fn consul_libraries_register_services_and_checks() -> Result<()> {
    let member = Member::start(&[])?;
    for name in LIBRARIES {
        let output = library(name, "register", member.ports)?.output()?;
        ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

#[tokio::test]
async fn dig_and_consul_libraries_follow_health_and_survive_an_outage() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let (ports, client_port) = (scenario.ports, scenario.client_port());
    let mut observers =
        vec![resolver("dig", ports.dns), targets(client_port, "/sd/prometheus?passing", "", "/targets/0")];
    for name in LIBRARIES {
        let mut watcher = Started::new(library(name, "watch", ports)?)?;
        observers.push(Box::new(move |expected| watcher.until(&format!("[{}]", expected.join(" "))).map(drop)));
    }
    scenario.run(&mut observers).await?;

    for offset in [1, 2] {
        scenario.cluster.kill((scenario.serving + offset) % 3)?;
    }
    retry_until_ok(|| {
        ensure!(ports.get("status/leader")? == "", "there is still a leader");
        Ok(())
    })?;
    expect_dig(ports.dns, "web.service.conclave", STEADY)?;
    assert!(get(client_port, "/sd/prometheus", &[])?.1.contains(STEADY));
    assert_eq!(ports.get("health/service/web?stale&passing")?[0]["Service"]["Address"], STEADY);
    Ok(())
}

fn coredns(dir: &Path, upstream: SocketAddr) -> Result<(Started, Observer)> {
    let (mut command, file, (address, _)) = (Command::new(install("coredns")?), dir.join("Corefile"), free_ports()?);
    fs::write(&file, format!("conclave:{} {{\nbind {}\nforward . {upstream}\n}}\n", address.port(), address.ip()))?;
    command.arg("-conf").arg(file);
    Ok((Started::new(command)?, resolver("CoreDNS", address)))
}

fn traefik(consul: SocketAddr, mode: &'static str) -> Result<(Started, Observer)> {
    let (mut command, (address, _)) = (Command::new(install("traefik")?), free_ports()?);
    command.args(["--global.checknewversion=false", "--global.sendanonymoususage=false"]);
    command.args([&format!("--entrypoints.web.address={address}"), "--providers.providersthrottleduration=100ms"]);
    let settings = [&format!("endpoint.address={consul}"), "exposedbydefault=false", mode];
    command.args(settings.map(|setting| format!("--providers.consulcatalog.{setting}")));
    Ok((Started::new(command)?, polling(mode, move || (0..4).map(|_| Ok(get(address, "/", &[])?.1)).collect())))
}

fn prometheus(dir: &Path, name: &str, mut job: Value) -> Result<(Started, Observer)> {
    let mut command = Command::new(install("prometheus")?);
    let (file, (address, _)) = (dir.join(name).with_extension("yml"), free_ports()?);
    job["job_name"] = name.into();
    fs::write(&file, json!({ "scrape_configs": [job] }).to_string())?;
    command.arg("--config.file").arg(file).arg("--storage.tsdb.path").arg(dir.join(name));
    command.arg(format!("--web.listen-address={address}"));
    Ok((Started::new(command)?, targets(address, "/api/v1/targets", "/data/activeTargets", "/labels/instance")))
}

#[tokio::test]
#[ignore = "long: downloads CoreDNS, Traefik and Prometheus"]
async fn coredns_traefik_and_prometheus_follow_health() -> Result<()> {
    let (mut scenario, dir) = (Scenario::start().await?, tempfile::tempdir()?);
    let Ports { http, dns } = scenario.ports;
    let url = format!("http://{}/sd/prometheus?service=web&passing", scenario.client_port());
    let consul_job = json!({
        // Without `services`, the job would also find the voters, which form the service `consul`.
        "consul_sd_configs": [{ "server": http, "services": ["web"], "refresh_interval": "1s" }],
        "relabel_configs": [{ "source_labels": ["__meta_consul_health"], "regex": "passing", "action": "keep" }],
    });
    let clients = [
        coredns(dir.path(), dns)?,
        traefik(http, "watch=true")?,
        traefik(http, "refreshinterval=1s")?,
        prometheus(dir.path(), "http", json!({ "http_sd_configs": [{ "url": url, "refresh_interval": "1s" }] }))?,
        prometheus(dir.path(), "consul", consul_job)?,
    ];
    let (_processes, mut observers): (Vec<_>, Vec<_>) = clients.into_iter().unzip();
    scenario.run(&mut observers).await
}
