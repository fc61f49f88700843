//! Kafka 3.9 in ZooKeeper mode.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    drop_in::Started,
    process::{free_ports, run_within},
    zookeeper::{LIGHT_JVM, Session, connect_string, program, request, start_cluster},
};
use conclave_zookeeper::codec::{Opcode, Reader};

use super::foreign;

fn start_broker(dir: &Path, id: usize, zookeeper: &str) -> Result<(Started, SocketAddr)> {
    let ((address, _), file) = (free_ports()?, dir.join(format!("{id}.properties")));
    let settings = format!(
        "broker.id={id}\nlisteners=PLAINTEXT://{address}\nlog.dirs={}/{id}\nzookeeper.connect={zookeeper}/kafka\n\
         zookeeper.connection.timeout.ms=120000\noffsets.topic.num.partitions=1\nmin.insync.replicas=2\n\
         log.cleaner.enable=false\ngroup.initial.rebalance.delay.ms=0\n",
        dir.display()
    );
    fs::write(&file, settings)?;
    let mut java = program("kafka")?;
    java.args(LIGHT_JVM).arg("kafka.Kafka").arg(file);
    Ok((Started::new(java)?, address))
}

/// Produces a thousand records, and returns how many the topic holds.
fn produce_and_consume(brokers: &[SocketAddr], round: &str) -> Result<usize> {
    let mut java = program("kafka")?;
    java.args(LIGHT_JVM).arg(foreign("kafka/Records.java")).args([&connect_string(brokers), round]);
    let output = run_within(java, Duration::from_secs(400))?;
    ensure!(output.status.success(), "{output:?}");
    Ok(output.stdout.trim().parse()?)
}

#[tokio::test]
#[ignore = "long: downloads Kafka"]
async fn kafka_loses_no_record_when_its_controller_and_the_leader_are_killed() -> Result<()> {
    let (dir, (mut cluster, members)) = (tempfile::tempdir()?, start_cluster(3, &[]).await?);
    let started = (0..3).map(|id| start_broker(dir.path(), id, &connect_string(&members)));
    let (mut brokers, addresses): (Vec<_>, Vec<_>) = started.collect::<Result<_>>()?;
    assert_eq!(produce_and_consume(&addresses, "0")?, 1_000);

    let body =
        Session::open(members[0]).await?.succeed(&request::read(Opcode::GetData, "/kafka/controller", false)).await?;
    let controller: serde_json::Value = serde_json::from_str(&Reader::new(&body).string()?)?;
    drop(brokers.remove(controller["brokerid"].as_u64().context("no controller")? as usize));
    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    assert_eq!(produce_and_consume(&addresses, "1")?, 2_000);
    Ok(())
}
