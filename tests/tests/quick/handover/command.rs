//! The refusals and the output of `conclavectl handover`, and its permissions.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_client::{Keys, Successor, admin::Access};
use conclave_tests::{
    client::{Client, TIMEOUT, wait_for_keys},
    drop_in::Started,
    process::{Kind, Options, Process, Server, free_ports},
};
use conclave_wire::{
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient},
    v3lockpb::LockRequest,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Machine, host, start};

#[tokio::test]
async fn a_refusal_says_why_and_changes_nothing() -> Result<()> {
    let (server, machine) = start().await?;
    let host = host()?;
    machine.expect("handover l", 1, r#"Error: no client holds "l""#).await?;
    let _a = machine.candidate("a", "").await?;
    machine.expect("handover l", 1, r#"Error: no client waits for "l"; start a standby first"#).await?;

    let job = machine.candidate("job", "--wait=10m").await?;
    let standby = machine.candidate("standby", "").await?;
    let mut etcd = Client::connect(&server.url()).await?.lock;
    let lease = machine.client.grant_lease(TIMEOUT * 10).await?;
    let _etcd_waiter = tokio::spawn(async move { etcd.lock(LockRequest { name: "l".into(), lease }).await });
    wait_for_keys(&machine.client, "l/", 4).await?;
    let tokens = machine.tokens().await?;

    let cannot_be_asked = format!("Error: {host} cannot be asked: ");
    for (flags, code, text) in [
        (String::new(), 1, cannot_be_asked.clone()),
        (format!("--to-token={}", standby.token), 1, cannot_be_asked),
        ("app-2".to_owned(), 128, "write --to=app-2".to_owned()),
        ("--to=elsewhere".to_owned(), 1, format!(r#"no client on "elsewhere" waits for "l"; the waiters are {host}"#)),
        ("--to-token=999".to_owned(), 1, "no client with the token 999 waits".to_owned()),
        ("--to=".to_owned(), 1, "--to".to_owned()),
        ("--to-token=0".to_owned(), 1, "--to-token".to_owned()),
        ("-w table".to_owned(), 4, "table".to_owned()),
    ] {
        machine.expect(&format!("handover l {flags}"), code, &text).await?;
    }
    assert_eq!(machine.tokens().await?, tokens);

    for leaving in [job, standby] {
        leaving.process.signal(Signal::TERM)?;
        leaving.process.exit_status().await?;
    }
    machine.expect("handover l", 1, &format!("the client with the token {} cannot be asked", tokens[3])).await?;
    assert_eq!(machine.wait_for_step("a start").await?, "a start");
    Ok(())
}

#[tokio::test]
async fn a_nospace_alarm_allows_only_a_handover_that_skips_no_waiter() -> Result<()> {
    let flags = vec!["--auto-disarm-nospace=false".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let machine = Machine::connect(vec![server.url()]).await?;
    let a = machine.candidate("a", "").await?;
    let b = machine.candidate("b", "").await?;
    let c = machine.candidate("c", "").await?;
    let d = machine.candidate("d", "").await?;
    let member_id = machine.client.admin().status().await?.header.unwrap_or_default().member_id;
    let raise = AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: AlarmType::Nospace.into() };
    MaintenanceClient::connect(server.url()).await?.alarm(raise).await?;

    let to_d = format!("handover l --to-token={}", d.token);
    machine.expect(&to_d, 1, "during the NOSPACE alarm; hand over to the first waiter").await?;
    assert_eq!(machine.tokens().await?, [a.token, b.token, c.token, d.token]);

    machine.expect(&format!("handover l --to-token={}", b.token), 0, "now holds").await?;
    assert_eq!(machine.wait_for_step("b start").await?, "a start, a term, a end, b start");

    machine.expect("alarm disarm", 0, "NOSPACE").await?;
    machine.expect(&to_d, 0, "now holds").await
}

#[tokio::test]
async fn a_standby_whose_program_is_missing_is_no_successor() -> Result<()> {
    let (_server, machine) = start().await?;
    let a = machine.candidate("a", "").await?;
    let mut newest = a.token;
    for words in ["-- ./typo", r#"-- "$CTL" service register web 127.0.0.1:1 -- ./typo"#] {
        let mut standby =
            Process::spawn_logged(&mut machine.command(&format!("lock l {words}"))?, &machine.path("log"))?;
        newest = machine.wait_for_candidate_after(newest).await?;

        machine.expect("handover l", 1, "cannot be asked").await?;
        standby.stop(TIMEOUT)?;
    }
    assert_eq!(machine.wait_for_step("a start").await?, "a start");
    Ok(())
}

#[tokio::test]
async fn a_user_hands_over_the_locks_that_it_may_write_in_its_namespace() -> Result<()> {
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let root = conclave_client::Options::new([server.url()]).user("root", "secret").connect().await?;
    for (user, access) in [("writer", Access::Readwrite), ("reader", Access::Read)] {
        let admin = root.admin();
        admin.add_user(user, Some("secret")).await?;
        admin.add_role(user).await?;
        admin.grant_permission(user, access, Keys::prefix("team/l/")).await?;
        admin.grant_role(user, user).await?;
    }
    let (address, _) = free_ports()?;
    let mut proxy = Command::new(Kind::Conclave.program()?);
    proxy.args(["grpc-proxy", "start", "--namespace=team/", &format!("--listen-addr={address}")]);
    proxy.arg(format!("--endpoints={}", server.client));
    let mut proxy = Started::new(proxy)?;
    proxy.until("started gRPC proxy")?;

    let machine = Machine {
        endpoints: address.to_string(),
        user: "writer:secret",
        list_line: format!("locks team/l --endpoints={}", server.url()),
        client: root.namespace("team/"),
        dir: tempfile::tempdir()?,
    };
    let a = machine.candidate("a", "").await?;
    let b = machine.candidate("b", "").await?;
    let _c = machine.candidate("c", "").await?;
    machine.expect("handover l --user=reader:secret", 1, "permission denied").await?;
    machine.expect("handover l --user=writer:wrong", 2, "authentication failed").await?;

    let (_, printed) = machine.run("handover l -w json").await?;
    let host = host()?;
    let [previous, holder] = [&a, &b].map(|c| json!({ "host": host, "pid": c.process.id(), "token": c.token }));
    assert_eq!(
        serde_json::from_str::<Value>(&printed)?,
        json!({ "name": "l", "holder": holder, "previous": previous })
    );

    // The library adds its own namespace.
    let done = machine.client.hand_over("l", Successor::FirstWaiter, TIMEOUT).await?;
    ensure!(done.previous.is_some_and(|previous| previous.token == b.token));
    Ok(())
}
