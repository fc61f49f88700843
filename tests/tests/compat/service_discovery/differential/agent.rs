//! Conclave's agent beside Consul's. Both read the same files, so node names, metadata and addresses must be equal.

use std::{fs, net::TcpListener};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    consul_agent::{Agent, Upstream},
    drop_in::retry_until_ok,
};
use serde_json::json;

use super::{
    Differences, Pair,
    catalog::compare_catalogs,
    keys::{Side, compare_keys},
    lines_of,
};
use crate::applications::install;

fn start_agents(pair: &Pair) -> Result<[Agent; 2]> {
    let definitions = json!({ "node_meta": { "rack": "r1" }, "enable_local_script_checks": true });
    let start = |ports, consul| {
        let mut agent = Agent::spawn(&Upstream { ports, consul }, 1, &definitions)?;
        agent.wait_until_registered().map(|()| agent)
    };
    Ok([start(pair.member.ports, None)?, start(pair.consul, Some(install("consul")?))?])
}

/// Runs `agent.txt`, which describes its own syntax.
fn compare_local_state(differences: &mut Differences, mut agents: [Agent; 2]) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let [mut ours, mut theirs] = agents.each_ref().map(|agent| Side::new(agent.ports));
    for (step, line) in lines_of("agent.txt")?.iter().enumerate() {
        let line = &line.replace("$LISTENER", &listener.local_addr()?.to_string());
        match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["FILE", name, text] => agents.iter().try_for_each(|agent| fs::write(agent.dir.path().join(name), text))?,
            ["RESTART"] => {
                let [first, second] = agents.map(Agent::restart);
                agents = [first?, second?];
            }
            ["UNTIL", path, text] => {
                wait_for_text(&agents[1], path, text).context("Consul")?;
                differences.0.extend(wait_for_text(&agents[0], path, text).err().map(|error| error.to_string()));
            }
            _ => differences.compare_replies(&format!("step {step}: {line}"), &ours.send(line)?, &theirs.send(line)?),
        }
    }
    Ok(())
}

fn wait_for_text(agent: &Agent, path: &str, text: &str) -> Result<()> {
    retry_until_ok(|| {
        let reply = agent.ports.call("GET", path, "")?;
        ensure!(reply.body.contains(text), "{path}: no {text} in {reply:?}");
        Ok(())
    })
}

#[test]
#[ignore = "long: downloads Consul"]
fn the_agents_replies_equal_those_of_consuls_agent() -> Result<()> {
    let pair = Pair::start()?;
    let agents = start_agents(&pair)?;
    let sides = agents.each_ref().map(|agent| agent.ports);

    let mut differences = Differences::default();
    compare_catalogs(&mut differences, sides, &agents[0].node)?;
    compare_keys(&mut differences, sides)?;
    compare_local_state(&mut differences, agents)?;

    lines_of("agent-known.txt")?.iter().for_each(|pattern| differences.expect(pattern));
    differences.finish()
}
