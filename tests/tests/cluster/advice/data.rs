//! Advice about space, history and load.

use std::fs;

use anyhow::{Result, ensure};
use conclave_tests::{
    client::{Client, TIMEOUT},
    cluster::{Cluster, eventually},
    process::Kind,
    zookeeper::start_member,
};
use conclave_wire::etcdserverpb as pb;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::shell::{Shell, word_after};

#[tokio::test]
async fn advice_for_a_full_store_resumes_writes() -> Result<()> {
    let (server, _) = start_member(&["--quota-backend-bytes=8000000"]).await?;
    let shell = Shell::new(&server.url())?;
    // Random, because the quota counts compressed bytes.
    let mut value = vec![0_u8; 500_000];
    ChaCha8Rng::seed_from_u64(1).fill(&mut value[..]);
    fs::write(shell.path("value"), value)?;

    let fill = "for n in {1..40}; do conclavectl put big/$n <value; done";
    for is_from_status in [false, true] {
        let mut advice = shell.fails(fill, "space exceeded")?;
        shell.run("conclavectl del big/ --prefix")?;
        if is_from_status {
            advice = shell.remedy("status", "alarm NOSPACE").await?;
        } else {
            let status = shell.fails(&shell.advice(&advice, "status")?, "alarm NOSPACE")?;
            shell.set("REVISION", word_after(&status, "Revision:")?);
        }

        shell.follow(&advice, "compaction", "compacted")?;
        shell.follow(&advice, "defrag", "Finished")?;
        shell.fails("conclavectl status | grep 'of its quota'", "")?;
        shell.follow(&advice, "alarm disarm", "")?;
        shell.run("conclavectl put big/again <value")?;
    }

    shell.fails(fill, "space exceeded")?;
    shell.set("SIZE", 100_000_000);
    shell.follow(&shell.remedy("status", "of its quota").await?, "quota storage", "")?;
    shell.run("conclavectl alarm disarm; conclavectl put big/more <value")?;
    shell.finish("advice_for_a_full_store_resumes_writes")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: writes 10,000 revisions"]
async fn advice_for_a_busy_key_works() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 1, vec!["--auto-compaction-retention=0".to_owned()])?;
    let shell = Shell::new(&cluster.urls()[0])?;
    let client = Client::connect(&cluster.urls()[0]).await?;
    let put = pb::PutRequest { key: "it's $HOME `pwd`\n".into(), value: "busy".into(), ..Default::default() };
    let mut writers = tokio::task::JoinSet::new();
    for (mut kv, put) in vec![(client.kv, put); 50] {
        writers.spawn(async move { while kv.put(put.clone()).await.is_ok() {} });
    }

    let hot = shell.remedy("doctor", "times a second").await?;
    shell.start(&shell.advice(&hot, "watch")?)?.wait_for("busy", 1).await?;
    let history = shell.remedy("doctor", "not being compacted").await?;
    drop(writers);
    shell.follow(&history, "compaction", "compacted")?;
    ensure!(!shell.attempt("conclavectl doctor")?.1.contains("not being compacted"));

    let destination = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    shell.set("DESTINATION", &destination.urls()[0]);
    shell.set("FLAGS", "--prefix=it");
    shell.run("conclavectl --endpoints=$DESTINATION put unrelated kept")?;
    let compacted = shell.fails("conclavectl make-mirror --rev=2 $FLAGS $DESTINATION", "compacted")?;
    shell.start(&shell.advice(&compacted, "mirror")?)?.wait_for("following", 1).await?;
    shell.prints("conclavectl --endpoints=$DESTINATION get it --prefix", "busy")?;
    shell.prints("conclavectl --endpoints=$DESTINATION get unrelated", "kept")?;

    let mut bench = shell.start("conclavectl bench put --clients=1 --seconds=600 --rate=20")?;
    let test_keys = "conclavectl get '' --prefix --keys-only | grep bench";
    eventually("test key", async || shell.run(test_keys)).await?;
    shell.run("conclavectl user add root:pw; conclavectl auth enable")?;
    bench.stop(TIMEOUT)?;
    let remaining = bench.output()?;
    shell.set("CONCLAVECTL_USER", "root:pw");
    shell.follow(&remaining, "del", "")?;
    shell.fails(test_keys, "")?;
    shell.finish("advice_for_a_busy_key_works")
}

#[tokio::test]
#[ignore = "long: needs etcd"]
async fn advice_for_etcd_works() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Etcd, 1, vec!["--quota-backend-bytes=8000000".to_owned()])?;
    let shell = Shell::new(&cluster.urls()[0])?;
    shell.set("FILE", "etcd.db");
    shell.follow(
        &shell.fails("conclavectl backup create --to=.", "need a Conclave member")?,
        "snapshot save",
        "saved",
    )?;

    // Unlike Conclave, etcd never reclaims unused space by itself.
    fs::write(shell.path("value"), vec![1; 100_000])?;
    shell.fails("for n in {1..200}; do conclavectl put big <value; done", "space exceeded")?;
    shell.follow(&shell.remedy("status", "alarm NOSPACE").await?, "compaction", "compacted")?;
    let remedy = eventually("unused space", async || {
        // etcd counts its free pages when it commits.
        shell.run("conclavectl role add r; conclavectl role delete r")?;
        shell.run("conclavectl status | grep 'reclaims unused space'")
    })
    .await?;
    shell.follow(&remedy, "defrag", "Finished")?;
    ensure!(!shell.attempt("conclavectl status")?.1.contains("of its quota"));
    shell.finish("advice_for_etcd_works")
}
