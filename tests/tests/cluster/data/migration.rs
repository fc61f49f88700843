//! Tests migration from and to the real etcd with the standard tools.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::watchers,
    client::Client,
    cluster::{Cluster, wait_converged},
    differential::{Config, run},
    process::{Kind, Server},
};
use conclave_wire::etcdserverpb as pb;

use super::{all_keys, assert_rejected, compact, done, fill, put, serve, serve_with};

/// Outside the range of lease IDs that the script uses.
const LEASE: i64 = 1_000;
/// etcdctl must log in within its dial timeout. On a busy machine, bcrypt alone can exceed the default of 2 s.
const TIMEOUTS: &str = "--dial-timeout=30s --command-timeout=30s";

fn root(dir: &Path, server: &Server, line: &str) -> Result<String> {
    done(dir, &format!("etcdctl {TIMEOUTS} --endpoints={} --user=root:secret {line}", server.client))
}

/// Writes keys, leases, users, and history that is compacted at a deletion.
async fn live(dir: &Path, (server, client): &(Server, Client), keys: usize) -> Result<()> {
    // Leases are listed in expiry order.
    for (id, ttl) in [(LEASE, 1_000_000), (-LEASE, 2_000_000), (LEASE + 1, 3_000_000)] {
        client.lease.clone().lease_grant(pb::LeaseGrantRequest { id, ttl }).await?;
    }
    fill(client, "/bulk/", keys, 0).await?;
    fill(client, "/bulk/", 1_000, LEASE).await?;
    root(dir, server, "del /bulk/0001 --prefix")?;
    compact(client, put(client, "/large", "x".repeat(1 << 20), -LEASE).await? - 1).await?;
    for _ in 0..10 {
        fill(client, "/bulk/", 300, LEASE + 1).await?;
    }
    client.lease.clone().lease_revoke(pb::LeaseRevokeRequest { id: LEASE + 1 }).await?;
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add alice:wonder",
        "user add machine --no-password",
        "role add reader",
        "role grant-permission reader read /bulk/ --prefix",
        "user grant-role alice reader",
    ] {
        root(dir, server, line)?;
    }
    Ok(())
}

/// Reads all state from a server that has authentication on, and turns it off.
async fn read_state(dir: &Path, (server, client): &(Server, Client)) -> Result<impl PartialEq + use<>> {
    let alice = format!("etcdctl {TIMEOUTS} --endpoints={} --user=alice:wonder", server.client);
    assert_rejected(dir, &format!("{alice} put /bulk/1 x"), "permission denied")?;
    let mut output = done(dir, &format!("{alice} get /bulk/000999"))?;
    for line in ["auth status", "user list", "user get alice --detail", "auth disable"] {
        output += &root(dir, server, line)?;
    }
    let hash = client.maintenance.clone().hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner();
    let (first, last, mut leases) = (hash.compact_revision, hash.hash_revision, Vec::new());
    for id in (-LEASE..=LEASE + 1).filter(|id| id.abs() < 20 || id.abs() >= LEASE) {
        let mut remaining =
            client.lease.clone().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await?.into_inner();
        remaining.keys.sort();
        leases.push((remaining.granted_ttl, remaining.keys));
    }
    println!("{}: revisions {first} to {last}, hashkv {}", server.kind.name(), hash.hash);
    let past =
        [all_keys(client, first).await?, all_keys(client, first.midpoint(last)).await?, all_keys(client, 0).await?];
    Ok((output, hash.hash, first, leases, past, watchers::all_events(&server.url(), first, last).await?))
}

/// Saves a snapshot with etcdctl, restores it into the other kind of server, and compares the two.
async fn cross(dir: &Path, from: &(Server, Client), name: &str, flags: &[&str]) -> Result<(Server, Client)> {
    root(dir, &from.0, "auth enable")?;
    root(dir, &from.0, &format!("snapshot save {name}.db"))?;
    for format in ["simple", "json", "fields"] {
        let status = |tool| done(dir, &format!("{tool} snapshot status {name}.db -w {format}"));
        assert_eq!(status("etcdutl")?, status("conclavectl")?);
    }
    let (kind, tool) = match from.0.kind {
        Kind::Etcd => (Kind::Conclave, "conclavectl import etcd-snapshot"),
        Kind::Conclave => (Kind::Etcd, "etcdutl snapshot restore"),
    };
    done(dir, &format!("{tool} {name}.db --data-dir={name}"))?;
    let to = serve_with(kind, &dir.join(name), flags).await?;
    ensure!(read_state(dir, from).await? == read_state(dir, &to).await?, "{name}: the servers hold different data");
    Ok(to)
}

async fn round_trip(keys: usize, ops: u64, flags: &[&str]) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let etcd = serve_with(Kind::Etcd, &dir.join("first"), flags).await?;
    live(dir, &etcd, keys).await?;
    let ours = cross(dir, &etcd, "in", flags).await?;
    // Migrate before the script runs, because it soon deletes all keys.
    let back = cross(dir, &ours, "out", flags).await?;
    let again = cross(dir, &back, "in-again", flags).await?;
    for (seed, (first, second)) in (1..).zip([(&etcd, &ours), (&back, &again)]) {
        run(&Config { urls: [first.0.url(), second.0.url()], seed, ops, mutation: None, complete: false }).await?;
    }
    cross(dir, &ours, "out-after-the-script", flags).await?;
    // The exported B+trees must still be valid after etcd has written to them.
    root(dir, &back.0, "snapshot save used.db")?;
    done(dir, "etcdutl snapshot status used.db").map(drop)
}

#[tokio::test]
async fn data_survives_import_and_export() -> Result<()> {
    round_trip(3_000, 1_000, &[]).await
}

#[tokio::test]
#[ignore = "long: 100,000 keys, five times"]
async fn a_hundred_thousand_keys_survive_import_and_export() -> Result<()> {
    // etcd fails a write after 5 s plus two election timeouts. On a busy machine, deleting all keys takes over 7 s.
    round_trip(100_000, 5_000, &["--election-timeout=12000"]).await
}

/// Follows `docs/migration.md`: stop all members, import one member's database on each, and restart with the same
/// flags.
#[tokio::test]
async fn three_members_migrate_with_one_restart() -> Result<()> {
    let (dir, mut cluster) = (tempfile::tempdir()?, Cluster::start(Kind::Etcd, 3, 1)?);
    done(dir.path(), &format!("etcdctl --endpoints={} put a 1", cluster.members[0].client))?;
    let before = cluster.wait_converged().await?;
    let import = format!("conclavectl import etcd-snapshot {}/member/snap/db", cluster.members[0].data_dir.display());
    assert_rejected(dir.path(), &format!("{import} --skip-hash-check --data-dir=d"), "etcd is still running on it")?;
    let mut first = cluster.members[0].server.take().context("the member is not running")?;
    tokio::task::spawn_blocking(move || first.stop()).await??;
    assert_rejected(dir.path(), &format!("{import} --data-dir=d"), "--skip-hash-check")?;
    assert_rejected(dir.path(), &format!("{import} --skip-hash-check --data-dir=d"), "--name must be one of")?;
    for member in &mut cluster.members {
        done(dir.path(), &format!("{import} --skip-hash-check --data-dir={0} --name={0}", member.name))?;
        (member.server, member.data_dir) = (None, dir.path().join(&member.name));
    }
    cluster.kind = Kind::Conclave;
    cluster.start_members(&[0, 1, 2])?;
    ensure!(put(&Client::connect(&cluster.urls()[2]).await?, "a", 2, 0).await? == before + 1);
    cluster.wait_converged().await.map(drop)
}

#[tokio::test]
async fn etcd_starts_from_a_backup_and_bad_files_are_refused() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let (mut ours, client) = serve(Kind::Conclave, &dir.join("first")).await?;
    fill(&client, "k", 500, 0).await?;
    done(dir, &format!("conclavectl --endpoints={} backup create --to=.", ours.client))?;
    done(dir, "conclavectl backup restore --from=. --bump-revision=0 --data-dir=restored")?;
    done(dir, "conclavectl export etcd-snapshot sound --data-dir=restored")?;
    done(dir, "etcdutl snapshot restore sound --data-dir=etcd")?;
    let (etcd, _) = serve(Kind::Etcd, &dir.join("etcd")).await?;
    ensure!(wait_converged(&[ours.url(), etcd.url()]).await? == 6);

    done(dir, "etcdutl snapshot restore sound --data-dir=bumped --bump-revision=100 --mark-compacted")?;
    let output = done(dir, "conclavectl import etcd-snapshot bumped/member/snap/db --skip-hash-check --data-dir=b")?;
    ensure!(output.contains("500 keys") && output.contains("revision 106,"), "{output}");

    assert_rejected(dir, "conclavectl export etcd-snapshot no --data-dir=first", "in use")?;
    ours.kill()?;
    assert_rejected(dir, "conclavectl export etcd-snapshot no --data-dir=first", "may have been acknowledged")?;
    let intact = fs::read(dir.join("sound"))?;
    let mut altered = intact.clone();
    altered[intact.len() / 2] ^= 1;
    for (bytes, reason) in [
        (&altered[..], "SHA-256 mismatch"),
        (&intact[..intact.len() - 512], "unexpected end of file"),
        (&intact[8_192..], "not an etcd snapshot"),
    ] {
        fs::write(dir.join("bad"), bytes)?;
        assert_rejected(dir, "conclavectl import etcd-snapshot bad --data-dir=no", reason)?;
    }
    Ok(())
}
