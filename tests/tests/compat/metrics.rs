//! Compares `/metrics` of three-member etcd and Conclave clusters with the table in `docs/internals/other-systems.md`.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    http1::get,
    process::{Kind, root},
};
use conclave_wire::etcdserverpb as pb;

/// Maps each metric to its type and label names.
type Families = BTreeMap<String, (String, Vec<String>)>;

fn families(text: &str) -> Families {
    let mut families = Families::new();
    for line in text.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|line| line.split_once(' ')) {
            families.insert(name.to_owned(), (kind.to_owned(), Vec::new()));
        } else if let Some((name, rest)) = line.split_once('{')
            && let Some((labels, _)) = rest.rsplit_once('}')
        {
            let name = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
            if let Some((_, known)) = families.get_mut(name)
                && known.is_empty()
            {
                *known = labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0.to_owned())).collect();
                known.retain(|label| label != "le");
                known.sort();
            }
        }
    }
    families
}

/// Returns the leader's metrics after some requests.
async fn scrape_leader(kind: Kind) -> Result<Families> {
    let cluster = Cluster::unproxied(kind, 3, Vec::new())?;
    let leader = &cluster.members[cluster.leader().await?];
    let mut client = Client::connect(&leader.url()).await?;
    client.kv.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await?;
    client.kv.range(pb::RangeRequest { key: "a".into(), ..Default::default() }).await?;
    let alarm = |action| pb::AlarmRequest { action, member_id: 1, alarm: pb::AlarmType::Nospace.into() };
    client.maintenance.alarm(alarm(pb::alarm_request::AlarmAction::Activate.into())).await?;
    eventually("peer round trip", async || {
        let page = |path| get(leader.client, path).map(|(_, page)| page);
        ["/health", "/livez", "/readyz"].into_iter().try_for_each(|probe| page(probe).map(|_| ()))?;
        let text = page("/metrics")?;
        ensure!(text.contains("etcd_network_peer_round_trip_time_seconds_bucket"), "none yet");
        Ok(families(&text))
    })
    .await
}

/// Reads the table: the first column names metrics, and the second gives their status in Conclave.
fn table() -> Result<BTreeMap<String, String>> {
    let page = fs::read_to_string(root().join("docs/internals/other-systems.md"))?;
    let (_, section) = page.split_once("\n## Metrics\n").context("no Metrics section")?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let mut table = BTreeMap::new();
    for line in section.lines().filter(|line| line.starts_with("| `")) {
        let mut cells = line.trim_matches('|').split(" | ");
        let (names, here) = (cells.next().unwrap_or_default(), cells.next().context("missing second column")?);
        for name in names.split('`').skip(1).step_by(2) {
            ensure!(table.insert(name.to_owned(), here.trim().to_owned()).is_none(), "{name} is listed twice");
        }
    }
    Ok(table)
}

/// Returns whether the metric describes the Go runtime.
fn is_go(name: &str) -> bool {
    name.starts_with("go_") || name.starts_with("promhttp_")
}

#[tokio::test]
async fn every_metric_is_in_the_table() -> Result<()> {
    let (theirs, ours, table) = (scrape_leader(Kind::Etcd).await?, scrape_leader(Kind::Conclave).await?, table()?);
    ensure!(theirs.len() > 100 && ours.len() > 50, "{} {}", theirs.len(), ours.len());
    let mut wrong = Vec::new();
    for (name, of_etcd) in theirs.iter().filter(|(name, _)| !is_go(name)) {
        let fits = match table.get(name).map(String::as_str) {
            Some("same" | "similar" | "same, from the start on") => ours.get(name) == Some(of_etcd),
            Some("not here") => !ours.contains_key(name),
            _ => false,
        };
        if !fits {
            wrong.push(format!("{name}: {of_etcd:?}, here {:?}, in the table {:?}", ours.get(name), table.get(name)));
        }
    }
    for name in ours.keys().filter(|name| !theirs.contains_key(*name)) {
        let here = table.get(name).map(String::as_str);
        if !matches!(here, Some("Conclave's own" | "same, from the start on")) {
            wrong.push(format!("{name} exists only in Conclave, but the table has {here:?}"));
        }
    }
    for name in table.keys().filter(|name| !theirs.contains_key(*name) && !ours.contains_key(*name)) {
        wrong.push(format!("neither server exports {name}"));
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
