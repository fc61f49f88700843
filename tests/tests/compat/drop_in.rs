//! Runs Conclave through a link named `etcd` with typical flags, variables and files. Most tests also run the real
//! etcd, to validate their expectations.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    os::unix::process::ExitStatusExt,
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    command_lines::{BITNAMI_ONLY_VARIABLES, Kubeadm, bitnami},
    drop_in::{Program, Started, Stream, file_with, retry_until_ok},
    etcdctl::Bare,
    http1::{Connection, get},
    names::Names,
    pki,
    process::{Kind, basic_flags, free_ports, root, run_to_end, stdout_of},
    secured::{Ctl, TestCerts},
};

const BOTH: [Kind; 2] = [Kind::Etcd, Kind::Conclave];
const READY: &str = "ready to serve client requests";

fn owned(args: &[&str]) -> Vec<String> {
    args.iter().map(|arg| (*arg).to_owned()).collect()
}

/// Checks that a key can be written and read.
fn serves(client: SocketAddr) -> Result<()> {
    let ctl = Bare::new(client);
    assert_eq!(ctl.run(&["put", "a", "1"], "")?.out, "OK\n");
    assert_eq!(ctl.run(&["get", "a"], "")?.out, "a\n1\n");
    Ok(())
}

fn stop(mut server: Started) -> Result<Started> {
    let status = server.stop()?;
    // etcd exits through the signal that stopped it.
    ensure!(status.success() || status.signal() == Some(15), "{status}\n{}", server.log());
    Ok(server)
}

/// Uses the flags, certificates and probes of kubeadm's manifest.
#[test]
fn kubeadm_flags_and_probes_work() -> Result<()> {
    for kind in BOTH {
        let program = Program::new(kind)?;
        let node = Kubeadm::new(&program)?;
        let mut server = program.start(&node.args, [])?;
        server.until(READY)?;
        for path in ["/livez", "/readyz"] {
            let (status, body) = get(node.metrics, path)?;
            assert_eq!(status, 200, "{}: {path}: {status}\n{body}", kind.name());
        }
        for client in node.clients {
            let ctl = Ctl::new(client, &node.certs, Some(&node.health));
            ctl.assert_prints(&["put", "a", "1"], "OK\n")?;
            ctl.assert_prints(&["get", "a"], "a\n1\n")?;
            let (version, _) = pki::get(client, "/version", Some(&node.health))?;
            assert!(version.contains("{\"etcdserver\":\"3.7.5\""), "{version}");
            assert!(
                pki::get(client, "/version", None).is_err(),
                "{}: a client without a certificate was accepted",
                kind.name()
            );
        }
        stop(server)?;
    }
    Ok(())
}

/// Uses the variables of Bitnami's chart, then sets root's password as its scripts do. Variables unknown to etcd cause
/// only a warning.
#[test]
fn the_bitnami_environment_works() -> Result<()> {
    for kind in BOTH {
        let (program, certs, (client, peer)) = (Program::new(kind)?, TestCerts::new()?, free_ports()?);
        let mut server = program.start(&[], bitnami(&program.at("data"), &certs, client, peer))?;
        server.until(READY)?;
        let ctl = Ctl::new(client, &certs, Some(&certs.good));
        ctl.all(&["user add root:s3cret-of-root", "user grant-role root root", "auth enable"])?;
        let root = "--user=root:s3cret-of-root";
        ctl.assert_prints(&["put", "a", "1", root], "OK\n")?;
        ctl.assert_prints(&["get", "a", root], "a\n1\n")?;
        assert!(!ctl.run(&["get", "a"])?.success, "{}: the certificate names no user", kind.name());
        let log = stop(server)?.log();
        for (name, _) in BITNAMI_ONLY_VARIABLES {
            let warned = |line: &str| {
                line.contains("\"warn\"") && line.contains("unrecognized environment variable") && line.contains(name)
            };
            assert!(log.lines().any(warned), "{}: no warning of {name} in:\n{log}", kind.name());
        }
        // etcd writes the password into its log.
        assert!(kind == Kind::Etcd || !log.contains("s3cret-of-root"), "{log}");
    }
    Ok(())
}

/// Both servers read the same YAML or JSON file and ignore flags and variables.
#[test]
fn a_config_file_overrides_flags_and_variables() -> Result<()> {
    for kind in BOTH {
        for json in [false, true] {
            let program = Program::new(kind)?;
            let (client, peer) = free_ports()?;
            let (data, file) = (program.at("data"), program.at("etcd.conf.yml"));
            let text = if json {
                format!(
                    "{{\"name\": \"infra1\", \"data-dir\": {data:?}, \"listen-client-urls\": \"http://{client}\",
                    \"advertise-client-urls\": \"http://{client}\", \"listen-peer-urls\": \"http://{peer}\",
                    \"initial-advertise-peer-urls\": \"http://{peer}\", \"initial-cluster\": \"infra1=http://{peer}\",
                    \"watch-progress-notify-interval\": 5000000000, \"log-outputs\": [\"stdout\"]}}"
                )
            } else {
                format!(
                    "name: 'infra1'\ndata-dir: {}\nlisten-client-urls: http://{client}\n\
                     advertise-client-urls: http://{client}\nlisten-peer-urls: http://{peer}\n\
                     initial-advertise-peer-urls: http://{peer}\ninitial-cluster: infra1=http://{peer}\n\
                     client-transport-security:\n  cert-file:\n  client-cert-auth: false\npeer-transport-security:\n  auto-tls: no\n\
                     watch-progress-notify-interval: 5000000000\nlog-outputs: [stdout]\n",
                    data.display()
                )
            };
            fs::write(&file, text)?;
            let flag = format!("--config-file={}", file.display());
            let beside = owned(&["--name=somebody", "--data-dir=/nowhere/at/all"]);
            let mut server = if json {
                program.start(&beside, [("ETCD_CONFIG_FILE", file.display().to_string())])?
            } else {
                program.start(&[&beside[..], &[flag]].concat(), [("ETCD_NAME", "else".to_owned())])?
            };
            server.until(READY)?;
            serves(client)?;
            let members = Bare::new(client).run(&["member", "list"], "")?.out;
            assert!(members.contains(", infra1, "), "{}: {members}", kind.name());
            let stdout = stop(server)?.seen.iter().filter(|(stream, _)| *stream == Stream::Out).count();
            assert!(stdout > 5, "{}: the configured log output was not used", kind.name());
        }
    }
    Ok(())
}

/// Covers multiple outputs, the console format and the log level.
#[test]
fn log_flags_select_outputs_format_and_level() -> Result<()> {
    for kind in BOTH {
        let program = Program::new(kind)?;
        let (client, peer) = free_ports()?;
        let log = program.at("etcd.log");
        let mut args = basic_flags(&program.at("data"), client, peer);
        args.extend([format!("--log-outputs=stderr,{},stdout", log.display()), "--log-format=console".to_owned()]);
        let mut server = program.start(&args, [])?;
        // Wait for all three copies, because SIGTERM can still kill etcd between them.
        server.until(READY)?;
        server.until(READY)?;
        file_with(&log, READY)?;
        let server = stop(server)?;
        for stream in [Stream::Out, Stream::Err] {
            let found = server.seen.iter().find(|(from, line)| *from == stream && line.contains(READY));
            let (_, line) = found.expect("both servers log this line");
            assert_eq!(line.split('\t').nth(1), Some("info"), "{}: {line}", kind.name());
        }
        assert!(file_with(&log, READY)?.lines().count() > 5);

        args.push("--log-level=error".to_owned());
        let mut server = program.start(&args, [])?;
        retry_until_ok(|| get(client, "/health"))?;
        server.stop()?;
        assert!(!server.log().contains("info"), "{}: {}", kind.name(), server.log());
    }
    Ok(())
}

/// Rotated files use lumberjack's naming scheme.
#[test]
fn a_full_log_file_is_rotated() -> Result<()> {
    for kind in BOTH {
        let program = Program::new(kind)?;
        let (client, peer) = free_ports()?;
        let (dir, log) = (program.at("log"), program.at("log/etcd.log"));
        fs::create_dir(&dir)?;
        fs::write(&log, vec![b'x'; (1 << 20) - 100])?;
        let mut args = basic_flags(&program.at("data"), client, peer);
        args.extend([
            format!("--log-outputs={}", log.display()),
            "--enable-log-rotation".to_owned(),
            "--log-rotation-config-json={\"maxsize\": 1, \"maxbackups\": 3}".to_owned(),
        ]);
        let server = program.start(&args, [])?;
        file_with(&log, READY)?;
        drop(server);
        let mut names: Vec<_> = fs::read_dir(&dir)?.map(|entry| Ok(entry?.file_name())).collect::<Result<_>>()?;
        names.sort();
        assert_eq!(names.len(), 2, "{}: {names:?}", kind.name());
        let old = names[0].to_string_lossy().into_owned();
        assert!(
            old.starts_with("etcd-2") && old.ends_with(".log") && old.len() == "etcd-2026-12-17T23-54-11.801.log".len()
        );
    }
    Ok(())
}

/// Uses thresholds that every request exceeds, and also checks the optional latency histograms.
#[test]
fn slow_requests_are_logged() -> Result<()> {
    for kind in BOTH {
        let program = Program::new(kind)?;
        for (metrics, limit) in [("basic", "1h"), ("extensive", "1ns")] {
            let (client, peer) = free_ports()?;
            let mut args = basic_flags(&program.at(metrics), client, peer);
            args.push(format!("--metrics={metrics}"));
            args.push(format!("--warning-unary-request-duration={limit}"));
            args.push(format!("--warning-apply-duration={limit}"));
            let mut server = program.start(&args, [])?;
            server.until(READY)?;
            serves(client)?;
            let (_, page) = get(client, "/metrics")?;
            let wanted = "grpc_server_handling_seconds_count{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1";
            assert_eq!(page.contains(wanted), metrics == "extensive", "{}", kind.name());
            let log = stop(server)?.log();
            for text in ["apply request took too long", "request stats"] {
                let reported = log.lines().any(|line| line.contains("\"warn\"") && line.contains(text));
                assert_eq!(reported, metrics == "extensive", "{}: {text}\n{log}", kind.name());
            }
        }
    }
    Ok(())
}

/// Tools parse the version output line by line.
#[test]
fn version_and_help_match_etcd() -> Result<()> {
    for kind in BOTH {
        let program = Program::new(kind)?;
        let run = |flag: &str| -> Result<_> {
            let mut command: Command = program.command();
            // Neither flag reads the environment.
            command.arg(flag).env("ETCD_CONFIG_FILE", "/none");
            stdout_of(command)
        };
        let version = run("--version")?;
        let names: Vec<&str> = version.lines().filter_map(|line| line.split(": ").next()).collect();
        assert_eq!(names, ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"], "{}", kind.name());
        assert!(version.starts_with("etcd Version: 3.7.5\n"));
        assert!(
            run("--help")?.contains("--listen-client-http-urls"),
            "{}: help must list all flags under this name",
            kind.name()
        );
    }
    Ok(())
}

/// After losing two of three members, the survivor continues with all its data. The flag can stay set.
#[test]
fn force_new_cluster_keeps_the_survivors_data() -> Result<()> {
    for kind in BOTH {
        let mut cluster = Cluster::start(kind, 3, 7)?;
        serves(cluster.members[0].client)?;
        // etcd discards entries that it does not know to be committed, and persists the commit index only with the next
        // entry.
        let remaining = cluster.members[1].client;
        assert_eq!(Bare::new(remaining).run(&["get", "a"], "")?.out, "a\n1\n");
        assert!(Bare::new(cluster.members[0].client).run(&["put", "b", "2"], "")?.success);
        assert_eq!(Bare::new(remaining).run(&["get", "b"], "")?.out, "b\n2\n");
        (0..3).try_for_each(|n| cluster.kill(n))?;
        for _ in 0..2 {
            let mut command = cluster.command(1)?;
            command.arg("--force-new-cluster");
            let mut server = Started::new(command)?;
            server.until(READY)?;
            let ctl = Bare::new(remaining);
            assert_eq!(ctl.run(&["get", "a"], "")?.out, "a\n1\n", "{}", kind.name());
            assert_eq!(ctl.run(&["member", "list"], "")?.out.lines().count(), 1, "{}", kind.name());
            serves(remaining)?;
            stop(server)?;
        }
    }
    Ok(())
}

/// Covers a separate log directory, locked memory and disabled fsync.
#[test]
fn disk_and_memory_flags_take_effect() -> Result<()> {
    for kind in BOTH {
        let program = Program::new(kind)?;
        let (client, peer) = free_ports()?;
        let wal = program.at("fast/wal");
        let mut args = basic_flags(&program.at("data"), client, peer);
        args.push(format!("--wal-dir={}", wal.display()));
        args.push("--unsafe-no-fsync".to_owned());
        let mut server = program.start(&args, [])?;
        server.until(READY)?;
        serves(client)?;
        assert!(fs::read_dir(&wal)?.count() > 0, "{}: the log directory is empty", kind.name());
        let log = stop(server)?.log();
        assert!(kind == Kind::Etcd || log.contains("LOSES ACKNOWLEDGED WRITES"), "{log}");
        let mut server = program.start(&args, [])?;
        server.until(READY)?;
        assert_eq!(Bare::new(client).run(&["get", "a"], "")?.out, "a\n1\n", "{}", kind.name());
    }
    let program = Program::new(Kind::Conclave)?;
    let (client, peer) = free_ports()?;
    let args = [basic_flags(&program.at("data"), client, peer), owned(&["--memory-mlock"])].concat();
    let mut server = program.start(&args, [])?;
    match server.until(READY) {
        Ok(_) => {
            let status = fs::read_to_string(format!("/proc/{}/status", server.pid()))?;
            let locked = status.lines().find_map(|line| line.strip_prefix("VmLck:")).unwrap_or_default();
            assert!(!locked.trim().starts_with("0 "), "{status}");
        }
        // If the memory lock limit is too low, the error explains how to raise it.
        Err(_) => assert!(server.log().contains("--memory-mlock: cannot lock the memory"), "{}", server.log()),
    }
    Ok(())
}

/// Compares CORS and host allowlist responses header by header.
#[test]
fn cors_and_host_checks_match_etcd() -> Result<()> {
    let mut heads = Vec::new();
    for kind in BOTH {
        let program = Program::new(kind)?;
        let (client, peer) = free_ports()?;
        let mut args = basic_flags(&program.at("data"), client, peer);
        args.extend(owned(&["--cors=http://a.example:80,http://b.example:80", "--host-whitelist=known.example"]));
        let mut server = program.start(&args, [])?;
        server.until(READY)?;
        for (method, path, host, origin) in [
            ("GET", "/version", "known.example:5", "http://a.example:80"),
            ("OPTIONS", "/version", "known.example", "http://b.example:80"),
            ("GET", "/debug/vars", "stranger.example", "http://a.example:80"),
            ("POST", "/v3/kv/txn", "known.example", "http://a.example:80"),
            ("OPTIONS", "/v3/kv/txn", "known.example", "http://b.example:80"),
            ("POST", "/v3/kv/txn", "stranger.example", "http://a.example:80"),
        ] {
            let headers = [("Host", host), ("Origin", origin), ("Connection", "close")];
            let response = Connection::new(TcpStream::connect(client)?).call(method, path, &headers, "")?;
            let lines = response.headers.iter().map(|line| line.to_lowercase());
            let mut fields: Vec<_> = lines.filter(|line| line.starts_with("access-control")).collect();
            fields.sort();
            heads.push((kind, path, host, response.status_line, fields));
        }
    }
    let (etcd, conclave) = heads.split_at(6);
    for (a, b) in etcd.iter().zip(conclave) {
        assert_eq!((&a.3, &a.4), (&b.3, &b.4), "{} from {}", a.1, a.2);
    }
    Ok(())
}

/// Three members with only a token find each other through an etcd, and a fourth is rejected.
#[test]
fn members_bootstrap_through_a_discovery_cluster() -> Result<()> {
    let registry = Program::new(Kind::Etcd)?;
    let (endpoint, peer) = free_ports()?;
    let mut serving = registry.start(&basic_flags(&registry.at("data"), endpoint, peer), [])?;
    serving.until(READY)?;
    Bare::new(endpoint).succeed(["put", "/_etcd/registry/t0ken/_config/size", "3"], "")?;
    let mut members = Vec::new();
    for number in 0..4 {
        let program = Program::new(Kind::Conclave)?;
        let (client, peer) = free_ports()?;
        let args = [
            format!("--name=m{number}"),
            format!("--data-dir={}", program.at("data").display()),
            format!("--listen-client-urls=http://{client}"),
            format!("--advertise-client-urls=http://{client}"),
            format!("--listen-peer-urls=http://{peer}"),
            format!("--initial-advertise-peer-urls=http://{peer}"),
            "--discovery-token=t0ken".to_owned(),
            format!("--discovery-endpoints={endpoint}"),
        ];
        let mut server = program.start(&args, [])?;
        if number == 3 {
            server.until("discovery: cluster is full")?;
        } else {
            // Start them in order, so that the last one is the one rejected.
            server.until("register member itself successfully")?;
            members.push((program, client, server));
        }
    }
    for (_, _, server) in &mut members {
        server.until(READY)?;
    }
    serves(members[0].1)?;
    let list = Bare::new(members[2].1).run(&["member", "list"], "")?.out;
    assert_eq!(list.lines().filter(|line| line.contains("started")).count(), 3, "{list}");
    Ok(())
}

#[test]
fn profiling_is_off_unless_enabled() -> Result<()> {
    for kind in BOTH {
        let program = Program::new(kind)?;
        let (client, peer) = free_ports()?;
        let mut args = basic_flags(&program.at("data"), client, peer);
        let mut plain = program.start(&args, [])?;
        plain.until(READY)?;
        assert_eq!(get(client, "/debug/pprof/cmdline")?.0, 404, "{}", kind.name());
        stop(plain)?;
        args.push("--enable-pprof".to_owned());
        let mut server = program.start(&args, [])?;
        server.until(READY)?;
        assert!(get(client, "/debug/pprof/cmdline")?.1.contains("--enable-pprof"), "{}", kind.name());
    }
    Ok(())
}

#[test]
fn request_limits_match_etcd() -> Result<()> {
    let mut responses = Vec::new();
    for kind in BOTH {
        let program = Program::new(kind)?;
        let (client, peer) = free_ports()?;
        let mut args = basic_flags(&program.at("data"), client, peer);
        args.extend(owned(&["--max-txn-ops=1", "--max-request-bytes=200", "--max-learners=2"]));
        let mut server = program.start(&args, [])?;
        server.until(READY)?;
        let ctl = Bare::new(client);
        let long = "x".repeat(300);
        let (peers, other) = ("--peer-urls=http://127.0.0.1:1", "--peer-urls=http://127.0.0.1:2");
        let mut of_this = vec![
            ctl.run(&["put", "a", &long], "")?.errors,
            ctl.run(&["txn"], "\nput a 1\nput b 1\n\n\n")?.errors,
            ctl.run(&["txn"], "\nput a 1\n\n\n")?.errors,
        ];
        for urls in [peers, other] {
            of_this.push(ctl.run(&["member", "add", "l", "--learner", urls], "")?.errors);
        }
        of_this.push(ctl.run(&["member", "add", "l", "--learner", "--peer-urls=http://127.0.0.1:3"], "")?.errors);
        assert_eq!(
            of_this.iter().map(Vec::len).collect::<Vec<_>>(),
            [1, 1, 0, 0, 0, 1],
            "{}: {of_this:?}",
            kind.name()
        );
        responses.push(of_this);
    }
    assert_eq!(responses[0], responses[1]);
    Ok(())
}

/// The kernel allows this when both members request it.
#[test]
fn two_members_can_share_a_port() -> Result<()> {
    for kind in BOTH {
        let (client, _) = free_ports()?;
        let mut running = Vec::new();
        for _ in 0..2 {
            let program = Program::new(kind)?;
            let (_, peer) = free_ports()?;
            let mut args = basic_flags(&program.at("data"), client, peer);
            args.extend(owned(&["--socket-reuse-port", "--socket-reuse-address=true"]));
            let mut server = program.start(&args, [])?;
            server.until(READY)?;
            running.push((program, server));
        }
    }
    Ok(())
}

/// Both servers find the same cluster and derive the same IDs.
#[test]
fn dns_discovery_matches_etcd() -> Result<()> {
    let (client, peer) = free_ports()?;
    let Some(names) = Names::serve(&[("_etcd-server", peer.port())])? else { return Ok(()) };
    let mut lists = Vec::new();
    for kind in BOTH {
        let program = Program::new(kind)?;
        let mut command = names.wrapper(&program)?;
        command.args([
            "--name=m0".to_owned(),
            format!("--data-dir={}", program.at("data").display()),
            format!("--listen-client-urls=http://{client}"),
            format!("--advertise-client-urls=http://{client}"),
            format!("--listen-peer-urls=http://{peer}"),
            format!("--initial-advertise-peer-urls=http://m0.c.test:{}", peer.port()),
            "--discovery-srv=c.test".to_owned(),
        ]);
        let mut server = Started::new(command)?;
        server.until(READY)?;
        lists.push(Bare::new(client).run(&["member", "list"], "")?.out);
        stop(server)?;
    }
    assert!(lists[0].contains("http://m0.c.test:"), "{}", lists[0]);
    assert_eq!(lists[0], lists[1]);
    Ok(())
}

#[test]
fn every_flag_in_etcds_help_is_in_the_reference() -> Result<()> {
    let program = Program::new(Kind::Etcd)?;
    let mut command = program.command();
    command.arg("--help");
    let help = run_to_end(command)?.stdout;
    let flags: Vec<_> = help.lines().filter_map(|line| line.strip_prefix("  --")?.split(' ').next()).collect();
    assert!(flags.len() > 100, "{help}");
    let page = fs::read_to_string(root().join("docs/reference/flags.md"))?;
    for flag in flags {
        assert!(page.contains(&format!("`--{flag}=")) || page.contains(&format!("`--{flag}`")), "--{flag}");
    }
    Ok(())
}

/// The other port then serves only gRPC.
#[test]
fn http_can_use_a_separate_port() -> Result<()> {
    for kind in BOTH {
        let program = Program::new(kind)?;
        let ((client, peer), (http, _)) = (free_ports()?, free_ports()?);
        let mut args = basic_flags(&program.at("data"), client, peer);
        args.push(format!("--listen-client-http-urls=http://{http}"));
        let mut server = program.start(&args, [])?;
        server.until(READY)?;
        serves(client)?;
        let (status, body) = retry_until_ok(|| get(http, "/health"))?;
        assert!(status == 200 && body.contains("true"), "{}: {status}", kind.name());
        // etcd closes HTTP connections on the gRPC port.
        assert!(!get(client, "/health").is_ok_and(|(status, _)| status == 200), "{}", kind.name());
        let put = Bare::new(http).run(&["put", "a", "2", "--command-timeout=1s"], "")?;
        assert!(!put.success, "{}: {put:?}", kind.name());
    }
    Ok(())
}
