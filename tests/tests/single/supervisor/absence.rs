//! A supervised program that is starting or failing is shown to operators, and to no caller.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_client::{Code, Error, Keys, Record, registry::Absence};
use conclave_tests::{
    client::wait_for_keys,
    cluster::eventually,
    consul::Ports,
    etcdctl::Bare,
    process::{Kind, Options, Server, conclavectl, run_to_end, wait_for_metric},
};
use conclave_wire::{
    conclave::v1::{ListInstancesRequest, registry_client::RegistryClient},
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient},
};
use rustix::process::{Signal, kill_process};
use serde_json::json;

use super::{
    Running,
    checks::{QUICKLY, WebServer},
    exists, start,
};

const CRITICAL: &str = r#"conclave_registry_instances{health="critical"}"#;
const STARTING: &str = r#"conclave_registry_instances{health="starting"}"#;

/// Starts a program whose check fails until it is set healthy. `flags` come before the command.
fn register(server: &Server, web: &WebServer, flags: &[&str], options: &[&str]) -> Result<Running> {
    let (address, check) = (web.address.to_string(), web.check());
    let command = ["service", "register", "web", &address, &check, QUICKLY, "--drain=0s"];
    Running::start(server, &[flags, &command[..], options].concat(), &web.script())
}

fn run(ctl: &Bare, line: &str) -> Result<String> {
    ctl.succeed(line.split(' '), "")
}

async fn wait_for_output(ctl: &Bare, line: &str, expected: &str) -> Result<()> {
    eventually(expected, async || {
        let output = run(ctl, line)?;
        ensure!(output.contains(expected), "{output}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_starting_or_failing_program_is_shown_but_gets_no_traffic() -> Result<()> {
    let consul = Ports::free()?;
    let server = Server::start(Kind::Conclave, &Options { flags: consul.flags(), ..Options::default() })?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let (ctl, web) = (Bare::conclavectl(server.client)?, WebServer::new()?);
    let assert_no_route = async || {
        ensure!(client.list(&Keys::prefix("web")).await?.kvs.is_empty());
        assert_eq!(run(&ctl, "service list web")?, "");
        for path in ["catalog/service/web", "health/service/web", "health/service/web?passing"] {
            assert_eq!(consul.get(path)?, json!([]), "{path}");
        }
        anyhow::Ok(())
    };

    let mut service = register(&server, &web, &[], &["--start-period=1h"])?;
    wait_for_output(&ctl, "service health web", "starting\n  program starting: HTTP 404").await?;
    assert_eq!(run(&ctl, "service list")?, "web passing=0 warning=0 critical=0 maintenance=0 starting=1\n");
    wait_for_metric(server.client, STARTING, 1.0).await?;
    wait_for_metric(server.client, CRITICAL, 0.0).await?;
    assert_no_route().await?;

    service.set_healthy(true)?;
    wait_for_output(&ctl, "service list", "web passing=1 warning=0 critical=0 maintenance=0\n").await?;
    wait_for_keys(&client, "conclave/absent/", 0).await?;

    service.set_healthy(false)?;
    wait_for_output(&ctl, "service health web", "critical\n  program critical: HTTP 404").await?;
    assert_eq!(run(&ctl, "service list")?, "web passing=0 warning=0 critical=1 maintenance=0\n");
    let mut list = Command::new(conclavectl()?);
    list.args(["--endpoints", &server.url(), "service", "list", "web"]);
    let warnings = run_to_end(list)?.stderr;
    ensure!(warnings.contains("no traffic (critical): HTTP 404"), "{warnings}");
    wait_for_metric(server.client, CRITICAL, 1.0).await?;
    assert_no_route().await?;

    kill_process(service.program().await?, Signal::KILL)?;
    assert_eq!(service.exit_code()?, Some(137));
    wait_for_output(&ctl, "service health web", "program critical: HTTP 404").await
}

#[tokio::test]
async fn a_list_of_absent_instances_omits_those_that_have_a_record() -> Result<()> {
    let (server, client, _) = start().await?;
    let mut registry = RegistryClient::connect(server.url()).await?;
    let mut absent_ids = async || {
        let request = ListInstancesRequest { service: "web".into(), absent_only: true, ..Default::default() };
        let instances = registry.list_instances(request).await?.into_inner().instances;
        anyhow::Ok(instances.into_iter().map(|instance| instance.id).collect::<Vec<_>>())
    };
    let publish = async |address: &str| client.put(format!("web/{address}"), Record::new(address).encode()).await;

    publish("a:1").await?;
    ensure!(absent_ids().await?.is_empty());
    client.report_absence("web", &Record::new("b:1"), Absence::Starting, "loading", None).await?;
    assert_eq!(absent_ids().await?, ["b:1"]);
    publish("b:1").await?;
    ensure!(absent_ids().await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_crash_loop_stays_critical_and_a_clean_stop_leaves_nothing() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let web = WebServer::new()?;
    let args = ["service", "register", "web", &web.address.to_string()];
    assert_eq!(Running::start(&server, &args, "exit 3")?.exit_code()?, Some(3));
    wait_for_output(&ctl, "service health web", "critical: stopped without ever serving: exit status 3").await?;

    let mut stopped = register(&server, &web, &[], &["--start-period=0s", "--stop-after=100ms"])?;
    assert_eq!(stopped.exit_code()?, Some(75));
    let health = run(&ctl, "service health web")?;
    ensure!(health.contains("critical: stopped without ever serving: ") && !health.contains("status 3"), "{health}");

    // The first start follows a failure, and the second a clean stop.
    for expected in ["program critical: HTTP 404", "program starting: HTTP 404"] {
        let mut restarted = register(&server, &web, &[], &["--start-period=1h"])?;
        wait_for_output(&ctl, "service health web", expected).await?;
        restarted.signal(Signal::TERM)?;
        restarted.exit_code()?;
        assert_eq!(client.list(&Keys::prefix("conclave/absent/")).await?.kvs, []);
    }
    Ok(())
}

#[tokio::test]
async fn a_failing_program_is_shown_while_it_ignores_the_request_to_stop() -> Result<()> {
    let (server, _, ctl) = start().await?;
    let program = "sh -c 'trap \"\" TERM; echo started >&2; exec sleep 600'";
    let line = format!("exec $CTL service register web 127.0.0.1:1 --start-period=0s -- {program}");
    let service = Running::shell(&server, &line)?;
    service.wait_for_log("started").await?;
    wait_for_output(&ctl, "service health web", "program critical").await?;

    service.signal(Signal::TERM)?;
    wait_for_output(&ctl, "service health web", "stopped without ever serving").await
}

#[tokio::test]
async fn maintenance_keeps_a_recovered_program_out_of_service() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let web = WebServer::new()?;
    let service = register(&server, &web, &[], &["--start-period=0s"])?;
    // Nothing has asked for the catalog yet.
    wait_for_metric(server.client, CRITICAL, 1.0).await?;

    run(&ctl, &format!("service maintenance web {} --reason=heap-dump", web.address))?;
    wait_for_metric(server.client, CRITICAL, 0.0).await?;
    service.wait_for_log("is in maintenance").await?;

    // A member of an older release lets the report expire like this in an outage.
    client.delete(&Keys::prefix("conclave/absent/")).await?;
    service.set_healthy(true)?;
    let expected = "maintenance reason=heap-dump\n  program starting: the program is ready";
    wait_for_output(&ctl, "service health web", expected).await?;
    ensure!(client.list(&Keys::prefix("web/")).await?.kvs.is_empty());

    run(&ctl, &format!("service maintenance web {} --disable", web.address))?;
    wait_for_keys(&client, "web/", 1).await.map(drop)
}

#[tokio::test]
async fn maintenance_outlives_the_command() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let args = ["service", "register", "web", "127.0.0.1:1"];
    let mut failing = Running::start(&server, &[&args[..], &["--start-period=0s"]].concat(), "exec sleep 600")?;
    wait_for_output(&ctl, "service health web", "program critical").await?;
    run(&ctl, "service maintenance web 127.0.0.1:1 --reason=heap-dump")?;
    failing.signal(Signal::TERM)?;
    failing.exit_code()?;
    let lease = client.list(&Keys::prefix("conclave/absent/")).await?.kvs[0].lease;
    wait_for_output(&ctl, &format!("lease timetolive {lease:x}"), "TTL(259200s)").await?;

    // These programs are ready before their commands have anything to report.
    let ready = || Running::start(&server, &[&args[..], &["--no-wait"]].concat(), "exec sleep 600");
    let mut stopped = ready()?;
    stopped.wait_for_log("is in maintenance").await?;
    stopped.signal(Signal::TERM)?;
    stopped.exit_code()?;
    let last = ready()?;
    last.wait_for_log("is in maintenance").await?;
    ensure!(client.list(&Keys::prefix("web/")).await?.kvs.is_empty());

    run(&ctl, "service maintenance web 127.0.0.1:1 --disable")?;
    wait_for_keys(&client, "web/", 1).await?;
    wait_for_keys(&client, "conclave/absent/", 0).await?;

    // This program never returns.
    client.report_absence("web", &Record::new("b:1"), Absence::Failing, "hung", Some(String::new())).await?;
    run(&ctl, "service deregister web b:1")?;
    ensure!(client.list(&Keys::prefix("conclave/absent/")).await?.kvs.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_program_that_crashes_after_serving_is_critical_until_it_serves_again() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let args = ["service", "register", "web", "127.0.0.1:1"];
    let mut first = Running::start(&server, &[&args[..], &["--no-wait"]].concat(), "echo $$ > pid; exec sleep 600")?;
    wait_for_keys(&client, "web/", 1).await?;
    kill_process(first.program().await?, Signal::KILL)?;
    assert_eq!(first.exit_code()?, Some(137));
    wait_for_output(&ctl, "service health web", "critical: crashed within a minute of its start: ended by signal 9")
        .await?;

    let _second = Running::start(&server, &[&args[..], &["--start-period=1h"]].concat(), "exec sleep 600")?;
    wait_for_output(&ctl, "service health web", "program critical: the program does not serve").await
}

#[tokio::test]
async fn a_program_that_fails_for_long_is_stopped_with_75() -> Result<()> {
    let (server, client, _) = start().await?;
    let web = WebServer::new()?;
    let mut service = register(&server, &web, &[], &["--start-period=1h", "--stop-after=100ms"])?;
    // The start does not count.
    wait_for_keys(&client, "conclave/absent/", 1).await?;
    service.set_healthy(true)?;
    wait_for_keys(&client, "web/", 1).await?;

    let program = service.program().await?;
    service.set_healthy(false)?;
    assert_eq!(service.exit_code()?, Some(75));
    ensure!(!exists(program));

    let args = ["service", "register", "web", &web.address.to_string(), "--start-period=0s", "--stop-after=100ms"];
    let mut never_listens = Running::start(&server, &args, "trap '' TERM; exec sleep 600")?;
    assert_eq!(never_listens.exit_code()?, Some(75));
    never_listens.wait_for_log("failed for longer than --stop-after").await
}

#[tokio::test]
async fn a_report_needs_only_the_permission_for_the_record_even_in_a_namespace() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let web = WebServer::new()?;
    client.registry().expose("team-web", "team/web/").await?;
    for line in [
        "user add root:secret".to_owned(),
        "user grant-role root root".to_owned(),
        "user add app:secret".to_owned(),
        "role add app".to_owned(),
        format!("role grant-permission app readwrite team/web/{}", web.address),
        "user grant-role app app".to_owned(),
        "auth enable".to_owned(),
    ] {
        run(&ctl, &line)?;
    }

    let proxy =
        crate::proxies::start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &["--namespace=team/"])?;
    let endpoints = format!("--endpoints={}", proxy.address);
    let service = register(&server, &web, &[&endpoints, "--user=app:secret"], &["--start-period=0s"])?;
    wait_for_output(&ctl, "--user=root:secret service list", "team-web passing=0 warning=0 critical=1").await?;

    service.set_healthy(true)?;
    wait_for_output(&ctl, "--user=root:secret service list", "team-web passing=1 warning=0 critical=0").await
}

#[tokio::test]
async fn a_program_that_a_quota_keeps_out_is_critical() -> Result<()> {
    let (server, client, ctl) = start().await?;
    client.put("web/other", "").await?;
    eventually("the quota", async || run(&ctl, "quota set web/ --keys=1")).await?;

    let _service = Running::start(&server, &["service", "register", "web", "127.0.0.1:1", "--no-wait"], "sleep 600")?;
    wait_for_output(&ctl, "service health web", "program critical: cannot register the instance").await?;

    client.delete(&Keys::one("web/other")).await?;
    wait_for_output(&ctl, "service list", "web passing=1 warning=0 critical=0").await
}

#[tokio::test]
async fn reports_are_limited_and_need_no_space() -> Result<()> {
    let flags = vec!["--registry-max-instances=2".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let report = async |service: &str, address: &str| {
        client.report_absence(service, &Record::new(address), Absence::Failing, "hung", None).await
    };

    // Another process serves this address.
    client.put("web/a:1", Record::new("a:1").encode()).await?;
    report("web", "a:1").await?;

    let alarm = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
    MaintenanceClient::connect(server.url()).await?.alarm(alarm).await?;
    eventually("a report", async || Ok(report("web", "http://b:1/app").await?)).await?;
    client.registry().instance("web", "http://b:1/app").set_maintenance(Some("")).await?;
    assert_eq!(report("web", "http://b:1/app").await?, Some(String::new()));

    let listed = run(&Bare::conclavectl(server.client)?, "service list")?;
    assert_eq!(listed, "web passing=1 warning=0 critical=0 maintenance=1\n");
    ensure!(matches!(report("web", "c:1").await, Err(Error::Refused { code: Code::FailedPrecondition, .. })));
    ensure!(matches!(report("team/web", "c:1").await, Err(Error::Refused { code: Code::NotFound, .. })));
    Ok(())
}
