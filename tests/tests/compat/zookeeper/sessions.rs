//! Sessions expire, move and keep their order.

use anyhow::{Context, Result, ensure};
use conclave_state::znode::{Code, EventKind};
use conclave_tests::{
    cluster::eventually,
    zookeeper::{
        LONG_SESSIONS, Session, four_letter_word,
        request::{self, EPHEMERAL, PERSISTENT},
        start_cluster, start_member,
    },
};
use conclave_zookeeper::codec::{EVENT_XID, Opcode, Reader};

#[tokio::test]
async fn a_silent_session_expires_and_its_watchers_are_notified() -> Result<()> {
    let (_server, address) = start_member(&["--zookeeper-min-session-timeout=2s"]).await?;
    let (mut owner, mut watcher) = (Session::open(address).await?, Session::open(address).await?);
    owner.succeed(&request::create("/a", b"", EPHEMERAL)).await?;
    watcher.succeed(&request::read(Opcode::Exists, "/a", true)).await?;
    owner.timeout_ms = -1;
    let mut owner = owner.resume(address).await?;
    assert_eq!((owner.timeout_ms, watcher.timeout_ms), (2_000, 40_000));
    owner.expect_closed().await?;
    let event = watcher.receive().await?.context("no event")?;
    assert_eq!((event.xid, Reader::new(&event.body).i32()?), (EVENT_XID, EventKind::Deleted as i32));
    assert_eq!(owner.resume(address).await?.id, 0);
    Ok(())
}

#[tokio::test]
async fn a_long_pipeline_keeps_its_order_when_the_member_is_overloaded() -> Result<()> {
    let (_server, address) = start_member(&["--max-writes=40"]).await?;
    let mut session = Session::open(address).await?;
    session.succeed(&request::create("/a", b"", PERSISTENT)).await?;
    let (mut requests, mut versions) = (Vec::new(), Vec::new());
    for version in 1..=1_500 {
        requests.push(request::set_data("/a", &[0; 64], version - 1));
        requests.extend((version % 100 == 0).then(|| request::read(Opcode::Exists, "/a", false)));
        versions.resize(requests.len(), version);
    }
    session.send(&requests).await?;
    session.shut_down().await?;
    for version in versions {
        assert_eq!(Reader::new(&session.receive().await?.context("no reply")?.body).stat()?.version, version);
    }
    session.expect_closed().await
}

#[tokio::test]
async fn a_session_moves_between_members_and_leaves_one_without_a_quorum() -> Result<()> {
    let (mut cluster, addresses) = start_cluster(3, &[LONG_SESSIONS]).await?;
    let mut first = Session::open(addresses[0]).await?;
    let create = request::create("/a", b"", EPHEMERAL);
    first.succeed(&create).await?;
    assert_eq!(Session::connect(addresses[1], (first.id, &[0; 16]), 0, 0).await?.id, 0, "the password is wrong");
    assert!(Session::connect(addresses[1], (first.id, &first.password), 0, i64::MAX).await.is_err());
    assert_eq!(first.call(&create).await?.code, Code::NodeExists as i32);

    let mut second = first.resume(addresses[1]).await?;
    first.expect_closed().await?;
    let stat = second.succeed(&request::read(Opcode::Exists, "/a", false)).await?;
    assert_eq!(Reader::new(&stat).stat()?.ephemeral_owner, first.id);
    eventually("leader's report", async || {
        let report = four_letter_word(addresses[cluster.leader().await?], "mntr")?;
        let expected = ["zk_server_state\tleader\n", "zk_synced_followers\t2\n", "zk_ephemerals_count\t1\n"];
        ensure!(expected.iter().all(|line| report.contains(line)), "{report}");
        Ok(())
    })
    .await?;

    cluster.kill(0)?;
    cluster.kill(2)?;
    second.expect_closed().await?;
    assert!(four_letter_word(addresses[1], "srvr")?.contains("not currently serving"));
    cluster.start_members(&[0])?;
    assert_eq!(eventually("resumed session", async || second.resume(addresses[1]).await).await?.id, first.id);
    Ok(())
}

#[tokio::test]
async fn a_long_list_of_children_follows_every_change() -> Result<()> {
    let (_server, address) = start_member(&[]).await?;
    let mut session = Session::open(address).await?;
    let create = |n| request::create(&format!("/a/{n}"), b"", PERSISTENT);
    session.succeed(&request::create("/a", b"", PERSISTENT)).await?;
    session.succeed(&request::multi(Opcode::Multi, &Vec::from_iter((100..200).map(create)))).await?;
    for first in 100..103 {
        for opcode in [Opcode::GetChildren, Opcode::GetChildren2] {
            let body = session.succeed(&request::read(opcode, "/a", false)).await?;
            assert_eq!(
                Reader::new(&body).list(Reader::string)?,
                Vec::from_iter((first..first + 100).map(|n| n.to_string()))
            );
        }
        let delete = request::Request::new(Opcode::Delete, |out| out.string(&format!("/a/{first}")).i32(-1));
        session.succeed(&request::multi(Opcode::Multi, &[delete, create(first + 100)])).await?;
    }
    Ok(())
}
