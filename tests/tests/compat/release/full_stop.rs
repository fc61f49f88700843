//! Members that an old release has written start together on this version.

use anyhow::{Context, Result, ensure};
use conclave_state::{state::LEVEL, version::LAST_AUTOMATIC_LEVEL};
use conclave_tests::{cluster::eventually, release::Release};

use super::Recorded;

#[tokio::test]
async fn three_stopped_members_start_together_with_all_their_data() -> Result<()> {
    for release in [Release::FirstBuild, Release::V0_1] {
        check(release).await.context(release.name())?;
    }
    Ok(())
}

/// The first member stopped before the last writes, and the other two were killed.
async fn check(release: Release) -> Result<()> {
    let mut recorded = Recorded::unpack(release, "cluster.tar.gz", 3)?;
    let cluster = &mut recorded.cluster;
    cluster.start_members(&[0, 1, 2])?;
    cluster.wait_for_feature_level(LAST_AUTOMATIC_LEVEL).await?;

    let expected = format!("changed\nsecond\nlarge\n{}\nlate\nvalue\nleased\nvalue\n", "a".repeat(50_000));
    for n in 0..3 {
        let run =
            |line: &str| cluster.run_conclavectl(n, &Vec::from_iter(line.split(' ').chain(["--user=root:secret"])));
        ensure!(eventually("a read", async || run("get --from-key a")).await? == expected, "member {n}");
        assert_eq!(run("get changed --rev=2")?, "changed\nfirst\n");
        ensure!(run("lease timetolive 7 --keys")?.contains("leased"));
        assert_eq!(run("member list")?.lines().count(), 3);
        ensure!(cluster.run_conclavectl(n, &["get", "changed"]).is_err(), "authentication is off");
    }

    let finalize = ["upgrade", "finalize", "--user=root:secret"];
    eventually("finalization", async || cluster.run_conclavectl(0, &finalize)).await?;
    cluster.wait_for_feature_level(LEVEL).await?;
    for n in 0..3 {
        eventually("a write", async || cluster.run_conclavectl(n, &["put", "new", "1", "--user=root:secret"])).await?;
    }
    Ok(())
}
