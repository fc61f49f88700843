//! Machines that come and go leave nothing behind.

use std::{collections::BTreeSet, ops::Range, thread};

use anyhow::{Context, Result, ensure};
use conclave_tests::{consul::Ports, drop_in::retry_until_ok, process::ctl};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{Member, agent::Machine, await_value};
use crate::service_discovery::get;

const WAYS_TO_GO: usize = 5;

fn come_and_go(member: Ports, number: usize) -> Result<()> {
    let node = format!("machine-{number}");
    let way = number % WAYS_TO_GO;
    let service = format!(r#"service {{ name = "job-{number}", check {{ ttl = "1h", status = "passing" }} }}"#);
    let machine = Machine::new(
        format!("--to={} --node={node}", member.http),
        &format!("leave_on_terminate = {}\n{service}", way == 0),
    )?;
    let mut agent = machine.start()?;
    machine.register(&json!({ "Name": "web" }))?;
    machine.ports.put("session/create", r#"{"Checks":[]}"#)?;
    assert_eq!(member.get(&format!("health/service/job-{number}?passing"))?[0]["Node"]["Node"], node);

    let listing = format!("catalog/node/{node}");
    match way {
        0 => ensure!(agent.stop()?.success()),
        1 => machine.ports.put("agent/leave", "")?,
        2 => {
            kill_process(Pid::from_raw(agent.pid().try_into()?).context("no process")?, Signal::USR2)?;
            await_value(member, &format!("session/node/{node}"), "", &json!([]))?;
        }
        3 => {
            drop(agent);
            member.put(&format!("agent/force-leave/{node}"), "")?;
        }
        _ => {
            agent.stop()?;
            ensure!(member.get(&listing)? != Value::Null, "a plain stop removed {node}");
            return Ok(());
        }
    }
    ensure!(member.get(&listing)? == Value::Null, "{node} is still listed");
    Ok(())
}

fn catalog(member: &Member) -> Result<Vec<String>> {
    let lists = ["catalog/nodes", "catalog/services", "health/state/any", "agent/members", "session/list"];
    let listed = lists.map(|path| Ok(member.ports.get(path)?.to_string()));
    let stored = ["get --from-key 0 --keys-only", "lease list"]
        .map(|line| ctl(&member.server.data_dir, &format!("--endpoints={} {line}", member.server.url())));
    listed.into_iter().chain(stored).collect()
}

fn metric_series(member: &Member) -> Result<BTreeSet<String>> {
    let (_, text) = get(member.server.client, "/metrics", &[])?;
    // Whether a request meets an error depends on timing, and there are few status codes.
    let is_error_count = |line: &str| line.starts_with("conclave_consul_requests_total") && !line.contains("\"200\"");
    let samples = text.lines().filter(|line| !line.starts_with('#') && !is_error_count(line));
    Ok(samples.filter_map(|line| Some(line.rsplit_once(' ')?.0.to_owned())).collect())
}

/// Lets the machines come and go, several at a time, and waits until the catalog is as it was.
fn pass_through(member: &Member, numbers: Range<usize>) -> Result<()> {
    let before = catalog(member)?;
    let ports = member.ports;
    thread::scope(|scope| {
        let start = |first| {
            let mut own = numbers.clone().skip(first).step_by(WAYS_TO_GO);
            scope.spawn(move || own.try_for_each(|number| come_and_go(ports, number)))
        };
        let threads: Vec<_> = (0..WAYS_TO_GO).map(start).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no assertion fails"))
    })?;

    await_value(member.ports, "session/list", "", &json!([]))?;
    retry_until_ok(|| {
        let after = catalog(member)?;
        ensure!(after == before, "{before:?} became {after:?}");
        Ok(())
    })
}

#[test]
fn a_retired_machine_leaves_the_catalog_in_each_way() -> Result<()> {
    pass_through(&Member::start(&["--consul-reconnect-timeout=1s"])?, 0..WAYS_TO_GO)
}

#[test]
#[ignore = "long: starts 1,000 agents"]
fn a_thousand_machines_leave_no_entry_and_no_metric_series() -> Result<()> {
    let member = Member::start(&["--consul-reconnect-timeout=1s"])?;
    // Some series appear with the first request of their kind.
    pass_through(&member, 0..WAYS_TO_GO)?;
    let before = metric_series(&member)?;

    pass_through(&member, WAYS_TO_GO..WAYS_TO_GO + 1_000)?;
    let after = metric_series(&member)?;
    assert_eq!(Vec::from_iter(after.symmetric_difference(&before)), Vec::<&String>::new());
    Ok(())
}
