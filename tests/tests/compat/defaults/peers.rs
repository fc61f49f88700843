//! Members that prove themselves to each other. Every cluster here has a password and no peer certificates.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::Client;
use conclave_state::state::LEVEL;
use conclave_tests::{
    client::{Endpoint, connect_tcp},
    cluster::{Cluster, Layout, MemberAddresses, eventually},
    http1,
    process::{Kind, free_ports},
    release::Release,
};
use conclave_wire::conclave::peer::v1 as pb;
use prost::Message;

use super::{Origin, finalize};

const LOGIN: &str = "--user=root:password";
const MAGIC: &[u8] = b"\xc5CNCLVP\n";

fn plan() -> Result<Cluster> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let flags = ["--bcrypt-cost=4", "--strict-reconfig-check=false", "--feature-gates=InitialCorruptCheck=true"];
    cluster.flags.extend(flags.map(str::to_owned));
    Ok(cluster)
}

fn enable_authentication(cluster: &Cluster) -> Result<()> {
    for line in ["user add root:password", "user grant-role root root", "auth enable"] {
        cluster.run_conclavectl(0, &Vec::from_iter(line.split(' ')))?;
    }
    Ok(())
}

/// Starts a cluster that has authentication from before any upgrade, and is at the current level.
async fn start_guarded(origin: Origin) -> Result<Cluster> {
    let mut cluster = plan()?;
    origin.create(&mut cluster).await?;
    enable_authentication(&cluster)?;
    origin.upgrade(&mut cluster).await?;
    check_serves(&cluster, 0).await?;
    if origin == Origin::Upgraded {
        finalize(&cluster, &[LOGIN]).await?;
    }
    Ok(cluster)
}

async fn root(cluster: &Cluster, n: usize) -> Result<Client> {
    let login = Some(("root".to_owned(), "password".to_owned()));
    Endpoint { is_tls: false, address: cluster.members[n].client.to_string(), login, certificate: None }
        .library_client()
        .await
}

/// Waits until member `n` can write and read, for which it must exchange messages with the leader.
async fn check_serves(cluster: &Cluster, n: usize) -> Result<()> {
    let serves = eventually("a write and a read", async || {
        cluster.run_conclavectl(n, &[LOGIN, "put", "key", "value"])?;
        cluster.run_conclavectl(n, &[LOGIN, "get", "key"])
    });
    serves.await.map(drop).with_context(|| cluster.logs())
}

async fn id_of(cluster: &Cluster, n: usize) -> Result<u64> {
    Ok(root(cluster, n).await?.admin().status().await?.header.context("missing header")?.member_id)
}

/// Starts a member that has been added, with an empty directory.
fn join(cluster: &mut Cluster, n: usize) -> Result<()> {
    cluster.members[n].initial_cluster = cluster.initial_cluster(0..=n);
    cluster.members[n].flags = vec!["--initial-cluster-state=existing".to_owned()];
    cluster.start_members(&[n])
}

/// Introduces an unknown member to member `n`, with the IDs that the port tells everyone.
fn call_as_outsider(cluster: &Cluster, n: usize) -> Result<(TcpStream, pb::Refusal)> {
    let call = |hello: &pb::Hello| -> Result<(TcpStream, pb::HelloReply)> {
        let mut stream = connect_tcp(cluster.members[n].peer, Duration::from_secs(30))?;
        let payload = hello.encode_to_vec();
        let header = [u32::try_from(payload.len())?, crc32c::crc32c(&payload)].map(u32::to_le_bytes).concat();
        stream.write_all(&[MAGIC, &header, &payload].concat())?;

        let mut head = [0; 16];
        stream.read_exact(&mut head)?;
        let mut payload = vec![0; u32::from_le_bytes(head[8..12].try_into()?) as usize];
        stream.read_exact(&mut payload)?;
        Ok((stream, pb::HelloReply::decode(&payload[..])?))
    };

    let hello = pb::Hello {
        protocol: 1,
        member: 0x1234,
        incarnation: 0x5678,
        level: LEVEL,
        purpose: pb::Purpose::Control.into(),
        peer_urls: vec![format!("http://{}", free_ports()?.0)],
        ..pb::Hello::default()
    };
    let (_, told) = call(&hello)?;
    let (stream, reply) = call(&pb::Hello { cluster: told.cluster, to: told.member, ..hello })?;
    Ok((stream, reply.refusal()))
}

fn check_refuses_outsiders(cluster: &Cluster, n: usize) -> Result<()> {
    ensure!(call_as_outsider(cluster, n)?.1 == pb::Refusal::Unproven);
    for page in ["hashkv?revision=1", "hashkv?verify", "status", "lockclients", "timeline", "probe"] {
        let (status, body) = http1::get(cluster.members[n].peer, &format!("/members/{page}"))?;
        ensure!(status == 403, "{page}: {status} {body}");
    }
    Ok(())
}

#[tokio::test]
async fn an_outsider_loses_the_peer_port_when_the_protection_begins() -> Result<()> {
    for is_below_level_6 in [false, true] {
        let mut cluster = plan()?;
        // A silent connection must not end by itself.
        cluster.flags.push("--raft-read-timeout=10m".to_owned());
        if is_below_level_6 {
            cluster.restore_data_of(Release::V0_6)?;
            cluster.start_members(&[0, 1, 2])?;
            cluster.wait_for_feature_level(Release::V0_6.level()).await?;
            // The recorded root has another password.
            cluster.run_conclavectl(0, &["user", "delete", "root"])?;
            enable_authentication(&cluster)?;
        } else {
            Origin::New.create(&mut cluster).await?;
        }

        let (mut connection, refusal) = call_as_outsider(&cluster, 0)?;
        ensure!(refusal == pb::Refusal::None);
        if is_below_level_6 {
            finalize(&cluster, &[LOGIN]).await?;
        } else {
            enable_authentication(&cluster)?;
        }
        if let Err(error) = connection.read_to_end(&mut Vec::new()) {
            ensure!(error.kind() == ErrorKind::ConnectionReset, "the connection is still open: {error}");
        }

        for n in 0..3 {
            check_serves(&cluster, n).await?;
            check_refuses_outsiders(&cluster, n)?;
        }
        ensure!(http1::get(cluster.members[0].peer, "/version")?.0 == 200);

        cluster.run_conclavectl(0, &[LOGIN, "auth", "disable"])?;
        ensure!(http1::get(cluster.members[0].peer, "/members/hashkv?revision=0")?.0 == 200);
    }
    Ok(())
}

#[tokio::test]
async fn a_member_catches_up_from_a_leader_that_was_added_while_it_was_down() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = start_guarded(origin).await?;
        let replaced_id = id_of(&cluster, 2).await?;
        cluster.stop(0).await?;

        let admin = root(&cluster, 1).await?.admin();
        let added = cluster.plan_member()?;
        let id = admin.add_learner(&[&cluster.members[added].peer_url()]).await?.id;
        join(&mut cluster, added)?;
        eventually("promotion", async || Ok(admin.promote_member(id).await?)).await?;
        eventually("a new leader", async || {
            for n in [1, 2] {
                // Only the leader accepts the request.
                let _ = cluster.run_conclavectl(n, &[LOGIN, "move-leader", &format!("{id:x}")]);
            }
            ensure!(admin.status().await?.leader == id);
            Ok(())
        })
        .await?;

        // The removed member cannot be confirmed, but must still be told.
        eventually("removal", async || Ok(admin.remove_member(replaced_id).await?)).await?;
        let (status, log) = cluster.ended(2).await?;
        ensure!(status.code() == Some(79), "{status}: {log}");

        cluster.start_members(&[0])?;
        check_serves(&cluster, 0).await?;
        for n in [0, added] {
            check_refuses_outsiders(&cluster, n)?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn members_move_repair_themselves_compare_hashes_and_get_a_read_replica() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = start_guarded(origin).await?;
        let admin = root(&cluster, 0).await?.admin();

        // Member 1 is down when it gets its new address, so it still advertises the old one.
        let id = id_of(&cluster, 1).await?;
        cluster.stop(1).await?;
        let (_, address) = free_ports()?;
        (cluster.members[1].peer, cluster.members[1].advertise) = (address, address);
        let url = cluster.members[1].peer_url();
        eventually("a new address", async || Ok(admin.update_member(id, &[&url]).await?)).await?;
        cluster.members[1].initial_cluster = cluster.initial_cluster(0..3);
        cluster.start_members(&[1])?;
        check_serves(&cluster, 1).await?;

        cluster.kill(2)?;
        let store = cluster.members[2].data_dir.join("kv");
        std::fs::remove_dir_all(&store)?;
        std::fs::create_dir(&store)?;
        cluster.start_members(&[2])?;
        check_serves(&cluster, 2).await?;
        check_refuses_outsiders(&cluster, 2)?;

        let replica = cluster.plan_member()?;
        admin.add_read_replica(&[&cluster.members[replica].peer_url()]).await?;
        join(&mut cluster, replica)?;
        check_serves(&cluster, replica).await?;
        check_refuses_outsiders(&cluster, replica)?;

        cluster.stop(2).await?;
        cluster.start_members(&[2])?;
        cluster.wait_for_log(2, "initial corruption checking passed").await?;
    }
    Ok(())
}

#[tokio::test]
async fn restored_members_find_each_other() -> Result<()> {
    for origin in Origin::ALL {
        let source = start_guarded(origin).await?;
        let file = source.dir().join("snapshot.db").display().to_string();
        source.run_conclavectl(0, &[LOGIN, "snapshot", "save", &file])?;

        let mut cluster = plan()?;
        for n in 0..3 {
            let line = format!("snapshot restore {file} {}", cluster.restore_flags(n));
            cluster.run_conclavectl(n, &Vec::from_iter(line.split_whitespace()))?;
        }
        cluster.start_members(&[0, 1, 2])?;
        cluster.wait_for_feature_level(LEVEL).await?;
        for n in 0..3 {
            check_serves(&cluster, n).await?;
            check_refuses_outsiders(&cluster, n)?;
        }
    }
    Ok(())
}

/// Members are not proxied, so that the port of a stopped one is closed, and a member can move.
async fn start_unproxied(size: usize, origin: Origin) -> Result<Cluster> {
    let addresses = (0..size).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
    let flags = ["--bcrypt-cost=4", "--strict-reconfig-check=false"].map(str::to_owned).into();
    let mut cluster = Cluster::configure(&Layout { kind: Kind::Conclave, size, seed: 0, flags, dir: None, addresses })?;
    origin.create(&mut cluster).await?;
    enable_authentication(&cluster)?;
    for n in 0..size {
        check_serves(&cluster, n).await?;
    }
    Ok(cluster)
}

/// Adds the planned member `n` to the `running` ones, and gives it a vote.
async fn add_voter(cluster: &mut Cluster, n: usize, running: &[usize]) -> Result<()> {
    let admin = root(cluster, running[0]).await?.admin();
    let url = cluster.members[n].peer_url();
    let id = eventually("a new member", async || Ok(admin.add_learner(&[&url]).await?)).await?.id;

    let urls: Vec<_> = running.iter().map(|other| cluster.members[*other].peer_url()).collect();
    cluster.members[n].flags = vec![format!("--join={}", urls.join(","))];
    cluster.start_members(&[n])?;
    eventually("promotion", async || Ok(admin.promote_member(id).await?)).await
}

/// Replaces the data of member `n` with the file `backup`.
fn restore(cluster: &mut Cluster, n: usize) -> Result<()> {
    cluster.kill(n)?;
    std::fs::remove_dir_all(&cluster.members[n].data_dir)?;
    let line = format!("snapshot restore {} {}", cluster.dir().join("backup").display(), cluster.restore_flags(n));
    cluster.run_conclavectl(n, &Vec::from_iter(line.split(' '))).map(drop)
}

#[tokio::test]
async fn a_member_that_is_restored_again_does_not_serve_beside_its_cluster() -> Result<()> {
    let mut cluster = start_unproxied(1, Origin::New).await?;
    cluster.run_conclavectl(0, &[LOGIN, "snapshot", "save", &cluster.dir().join("backup").display().to_string()])?;
    restore(&mut cluster, 0)?;
    cluster.start_members(&[0])?;
    let added = cluster.plan_member()?;
    add_voter(&mut cluster, added, &[0]).await?;

    // A caller without proof has no effect on a member that has served.
    check_refuses_outsiders(&cluster, 0)?;
    check_serves(&cluster, 0).await?;

    restore(&mut cluster, 0)?;
    // Leaves the other member time to dial on a busy machine.
    cluster.members[0].flags.push("--bootstrap-delay=5s".to_owned());
    cluster.spawn(0)?;
    let (status, log) = cluster.ended(0).await?;
    ensure!(status.code() == Some(78) && log.contains("an existing cluster with the same ID"), "{status}: {log}");
    Ok(())
}

#[tokio::test]
async fn a_member_that_missed_a_move_finds_the_majority_through_its_flags() -> Result<()> {
    // The other members stay on the previous release.
    let mut cluster = start_unproxied(3, Origin::Upgraded).await?;
    let id = id_of(&cluster, 1).await?;
    cluster.stop(0).await?;

    let (_, address) = free_ports()?;
    let admin = root(&cluster, 2).await?.admin();
    eventually("a new address", async || Ok(admin.update_member(id, &[&format!("http://{address}")]).await?)).await?;
    check_serves(&cluster, 1).await?;
    cluster.stop(1).await?;
    (cluster.members[1].peer, cluster.members[1].advertise) = (address, address);
    cluster.start_members(&[1])?;
    cluster.kill(2)?;

    cluster.members[0].program = None;
    cluster.spawn(0)?;
    cluster.wait_for_log(0, "restart it with the current members in --initial-cluster or --join").await?;
    cluster.kill(0)?;

    cluster.members[0].flags = vec![format!("--join=http://{address}")];
    cluster.start_members(&[0])?;
    check_serves(&cluster, 0).await?;
    check_refuses_outsiders(&cluster, 0)
}

/// As in a StatefulSet, whose members keep their addresses and flags.
#[tokio::test]
async fn a_member_that_missed_a_replacement_finds_it_at_the_same_address() -> Result<()> {
    let mut cluster = start_unproxied(3, Origin::New).await?;
    let (replaced_id, admin) = (id_of(&cluster, 1).await?, root(&cluster, 2).await?.admin());
    cluster.stop(0).await?;

    // A further voter keeps the quorum during the replacement.
    let spare = cluster.plan_member()?;
    add_voter(&mut cluster, spare, &[2]).await?;
    eventually("removal", async || Ok(admin.remove_member(replaced_id).await?)).await?;
    cluster.kill(1)?;
    std::fs::remove_dir_all(&cluster.members[1].data_dir)?;
    add_voter(&mut cluster, 1, &[2]).await?;
    check_serves(&cluster, 1).await?;
    cluster.kill(2)?;

    cluster.members[0].flags.push("--bootstrap-or-join".to_owned());
    cluster.start_members(&[0])?;
    check_serves(&cluster, 0).await
}

#[tokio::test]
async fn outdated_flags_do_not_lead_to_the_address_of_a_removed_member() -> Result<()> {
    let mut cluster = start_unproxied(3, Origin::New).await?;
    let added = cluster.plan_member()?;
    add_voter(&mut cluster, added, &[0]).await?;
    let admin = root(&cluster, 0).await?.admin();
    for n in [added, 2] {
        let id = id_of(&cluster, n).await?;
        eventually("removal", async || Ok(admin.remove_member(id).await?)).await?;
        check_serves(&cluster, 0).await?;
    }
    cluster.stop(0).await?;
    [1, 2, added].into_iter().try_for_each(|n| cluster.kill(n))?;

    cluster.members[0].initial_cluster = cluster.initial_cluster(0..=added);
    cluster.spawn(0)?;
    let search = "looking for members at the addresses in the flags";
    cluster.wait_for_log(0, search).await?;
    let log = cluster.server(0)?.log();
    let line = log.lines().rfind(|line| line.contains(search)).context("no search")?;
    ensure!([1, 2, added].map(|n| line.contains(&cluster.members[n].peer_url())) == [true, false, false], "{line}");
    Ok(())
}
