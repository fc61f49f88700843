//! Runs the examples of `docs/deployments.md`, with only their addresses and paths replaced.

use std::{
    fs,
    os::unix::{fs::PermissionsExt, net::UnixDatagram, process::ExitStatusExt},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{cluster::eventually, process::root};
use rustix::process::Signal;

use super::{
    Machine, REGISTER, first_child,
    web_servers::{GUNICORN, NGINX},
};

/// Returns the page's first code block in this language.
fn example(machine: &Machine, language: &str) -> Result<String> {
    example_with(machine, language, "")
}

fn example_with(machine: &Machine, language: &str, text: &str) -> Result<String> {
    let page = fs::read_to_string(root().join("docs/deployments.md"))?;
    let block = page
        .split("```")
        .filter(|block| block.contains(text))
        .find_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    Ok(block
        .context("no such example")?
        .replace("127.0.0.1:8000", "10.0.0.7:8000")
        .replace("10.0.0.7:8000", &machine.address.to_string())
        .replace("m1:2379,m2:2379,m3:2379", &machine.server.url())
        .replace("/usr/bin/conclavectl", "conclavectl")
        .replace("/srv/app", &machine.dir.path().to_string_lossy()))
}

fn setting<'a>(example: &'a str, name: &str) -> Result<&'a str> {
    example.lines().find_map(|line| line.strip_prefix(name)).with_context(|| format!("no {name}"))
}

/// Installs a program that runs until SIGTERM, or until the file `finish` exists.
fn install(machine: &Machine, name: &str) -> Result<()> {
    let script = "#!/bin/sh
        trap 'echo reloaded' HUP; trap 'exit 0' TERM; echo working; until test -e finish; do sleep 0.1; done";
    fs::write(machine.path(name), script)?;
    Ok(fs::set_permissions(machine.path(name), fs::Permissions::from_mode(0o755))?)
}

#[tokio::test]
async fn the_unit_reloads_stops_and_hands_over() -> Result<()> {
    let machine = Machine::new().await?;
    install(&machine, "scheduler")?;
    fs::write(machine.path("health"), "")?;
    let health_port = machine.start(&format!(
        "exec python3 -m http.server --bind {} {}",
        machine.address.ip(),
        machine.address.port()
    ))?;
    let unit = example(&machine, "ini")?;
    assert_eq!(setting(&unit, "KillMode=")?, "mixed", "only the main process is signalled below");
    let line = format!("exec env {} {}", setting(&unit, "Environment=")?, setting(&unit, "ExecStart=")?);
    let leader = machine.start(&line)?;
    leader.wait_for("working", 1).await?;
    health_port.wait_for("GET /health HTTP/1.1\" 200", 1).await?;
    let next = machine.start(&line)?;
    let spare = machine.start(&line)?;
    eventually("standbys", async || (machine.count_keys("scheduler/").await? == 3).then_some(()).context("missing"))
        .await?;

    for job in [&next, &spare, &leader] {
        let reload = format!("MAINPID={} {}", job.main_pid.as_raw_nonzero(), setting(&unit, "ExecReload=")?);
        ensure!(machine.start(&reload)?.code().await? == 0);
    }
    leader.wait_for("reloaded", 1).await?;

    spare.signal(Signal::TERM)?;
    assert_eq!(spare.process.exit_status().await?.signal(), Some(Signal::TERM.as_raw()));
    ensure!(!spare.output().contains("Error") && !next.output().contains("working"));
    leader.signal(Signal::TERM)?;
    assert_eq!(leader.code().await?, 0);
    next.wait_for("working", 1).await
}

#[tokio::test]
async fn the_services_unit_has_started_only_once_it_is_listed() -> Result<()> {
    let machine = Machine::new().await?;
    let (host, port) = (machine.address.ip(), machine.address.port());
    install(&machine, "web")?;
    fs::write(machine.path("web"), format!("#!/bin/sh\nexec python3 -m http.server --bind {host} {port}"))?;
    let systemd = UnixDatagram::bind(machine.path("notify"))?;
    systemd.set_nonblocking(true)?;

    let unit = example_with(&machine, "ini", "Type=notify\n")?;
    let unit = unit.replace("=10.0.0.7", &format!("={host}")).replace(" :8000", &format!(" :{port}"));
    let (variables, command) = (setting(&unit, "Environment=")?, setting(&unit, "ExecStart=")?);
    let service = machine.start(&format!("exec env NOTIFY_SOCKET=$PWD/notify {variables} {command}"))?;
    service.wait_for("GET /health HTTP/1.1\" 404", 1).await?;
    ensure!(systemd.recv(&mut [0; 64]).is_err(), "a program that only listens is ready");

    fs::write(machine.path("health"), "")?;
    eventually("READY=1", async || Ok(systemd.recv(&mut [0; 64])?)).await?;
    assert_eq!(machine.count_keys("web/").await?, 1);
    Ok(())
}

#[tokio::test]
async fn the_crontab_runs_on_one_of_three_machines() -> Result<()> {
    let machine = Machine::new().await?;
    install(&machine, "backup")?;
    let script = example(&machine, "crontab")?.replace("\n0 3 * * *", "");
    let jobs = [machine.start(&script)?, machine.start(&script)?, machine.start(&script)?];
    let count = |text: &str| jobs.iter().filter(|job| job.output().contains(text)).count();
    eventually("two skipped runs", async || (count("is held") == 2).then_some(()).context("not yet")).await?;

    fs::write(machine.path("finish"), "")?;
    for job in &jobs {
        assert_eq!(job.code().await?, 0, "{}", job.output());
    }
    assert_eq!(count("working"), 1);
    Ok(())
}

#[tokio::test]
async fn nginx_in_the_container_fails_no_request() -> Result<()> {
    let machine = Machine::new().await?;
    NGINX.configure(&machine, "first")?;
    let image = example(&machine, "dockerfile")?;
    assert_eq!(setting(&image, "STOPSIGNAL ")?, "SIGQUIT");
    fs::write(machine.path("entry"), setting(&image, "ENTRYPOINT ")?)?;

    // The entry point is the first process of a new PID namespace.
    let isolate = "unshare --map-root-user --pid --kill-child --mount-proc";
    let mut job = machine.start(&format!("exec env {} {isolate} sh entry", setting(&image, "ENV ")?))?;
    job.main_pid = eventually("container", async || first_child(job.main_pid).with_context(|| job.output())).await?;
    NGINX.check_under_load(&machine, &job, REGISTER).await
}

#[tokio::test]
async fn gunicorn_as_a_service_fails_no_request() -> Result<()> {
    let machine = Machine::new().await?;
    GUNICORN.configure(&machine, "first")?;
    let job = machine.start(&example(&machine, "sh")?)?;
    GUNICORN.check_under_load(&machine, &job, REGISTER).await
}
