//! Commands show the znodes of ZooKeeper's clients, or say that they do not cover them.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Kind, Options, Server},
    release::Release,
    zookeeper::{
        LONG_SESSIONS, Session, add_listener,
        request::{self, EPHEMERAL, PERSISTENT},
        start_member,
    },
};
use conclave_zookeeper::codec::Opcode;
use serde_json::{Value, json};

use super::shell::Shell;

const EPHEMERAL_SEQUENTIAL: i32 = 3;
const NOTE: &str = "conclavectl zookeeper ls";
/// Spring Integration's leader and its standby. The leader's name sorts last.
const LEADER: &str = "/leaders/billing/_c_f4acca79-1749-40dc-98dd-0a11204ab2b6-lock-";
const STANDBY: &str = "/leaders/billing/_c_04acca79-1749-40dc-98dd-0a11204ab2b6-lock-";

async fn start() -> Result<(Server, Shell, SocketAddr)> {
    let (server, address) = start_member(&[LONG_SESSIONS, "--bcrypt-cost=4"]).await?;
    let shell = Shell::new(&server.url())?;
    Ok((server, shell, address))
}

/// Creates a znode and its missing ancestors.
async fn create(session: &mut Session, path: &str, data: &str, flags: i32) -> Result<()> {
    for (slash, _) in path.match_indices('/').skip(1) {
        session.call(&request::create(&path[..slash], b"", PERSISTENT)).await?;
    }
    session.succeed(&request::create(path, data.as_bytes(), flags)).await.map(drop)
}

async fn elect_leader(address: SocketAddr) -> Result<Session> {
    let mut session = eventually("a session", async || Session::open(address).await).await?;
    create(&mut session, LEADER, "billing-0", EPHEMERAL_SEQUENTIAL).await?;
    create(&mut session, STANDBY, "billing-1\x1b[2J\n", EPHEMERAL_SEQUENTIAL).await?;
    Ok(session)
}

fn locks_as_json(shell: &Shell, name: &str) -> Result<Vec<Value>> {
    let lines = shell.run(&format!("conclavectl locks {name} -w json 2>/dev/null"))?;
    Ok(lines.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
}

#[tokio::test]
async fn locks_names_the_first_of_each_zookeeper_recipe_and_no_holder() -> Result<()> {
    let (_server, shell, address) = start().await?;
    let mut session = elect_leader(address).await?;
    for (path, data) in [
        ("/curator/latch/_c_b-latch-", "latch"),
        ("/curator/read-write/_c_b-__READ__", "reader"),
        ("/curator/read-write/_c_a-__WRIT__", "writer"),
        ("/curator/semaphore/leases/_c_b-lease-", "lease"),
        ("/kazoo/fa6bd5e9c1__lock__", "kazoo"),
        ("/kazoo/0a6bd5e9c1__rlock__", ""),
    ] {
        create(&mut session, path, data, EPHEMERAL_SEQUENTIAL).await?;
    }
    // Instances of Dubbo and Spring, a queue's item and ShedLock's record are no contenders.
    create(&mut session, "/dubbo/providers/dubbo%3A%2F%2Fa%3Ftimestamp%3D1801234567890", "", EPHEMERAL).await?;
    create(&mut session, "/services/billing/94acca79-1749-40dc-98dd-ab0123456789", "", EPHEMERAL).await?;
    create(&mut session, "/queue/qn-", "", /* persistent and sequential */ 2).await?;
    create(&mut session, "/shedlock/report", "2027-01-08T19:09:19.000Z", PERSISTENT).await?;

    let summary = |lock: &Value| json!([lock["name"], lock["length"], lock["queue"][0]["value"]]);
    let expected = [
        json!(["/curator/latch", 1, "latch"]),
        json!(["/curator/read-write", 2, "reader"]),
        json!(["/curator/semaphore/leases", 1, "lease"]),
        json!(["/kazoo", 2, "kazoo"]),
        json!(["/leaders/billing", 2, "billing-0"]),
    ];
    assert_eq!(Vec::from_iter(locks_as_json(&shell, "")?.iter().map(summary)), expected);
    assert_eq!(Vec::from_iter(locks_as_json(&shell, "/curator")?.iter().map(summary)), expected[..3]);
    let queue = &locks_as_json(&shell, "/leaders/billing/")?[0]["queue"];
    ensure!(queue[0]["key"] == format!("{LEADER}0000000000") && queue[0]["holds"].is_null(), "{queue}");
    ensure!(queue[0]["first"] == true && queue[1]["first"] == false, "{queue}");

    let table = shell.prints("conclavectl locks /leaders/billing", r#""billing-1\x1b[2J\n""#)?;
    ensure!(table.lines().any(|line| line.contains("first") && line.contains("billing-0")), "{table}");
    let overview = shell.prints("conclavectl locks", "billing-0")?;
    ensure!(!(table + &overview).to_lowercase().contains("hold"), "{overview}");
    shell.prints("conclavectl locks /shedlock/report", "a recipe without a queue")?;
    shell.prints("conclavectl locks billing", "named by their whole path")?;
    shell.prints("conclavectl locks /leaders/other", "is free")?;
    shell.prints("conclavectl lock /kazoo -- conclavectl locks /kazoo", "do not exclude each other")?;

    session.succeed(&request::empty(Opcode::CloseSession)).await?;
    shell.prints("conclavectl locks", "No lock was found.")?;
    Ok(())
}

#[tokio::test]
async fn locks_pages_through_many_zookeeper_locks_and_bounds_a_queue() -> Result<()> {
    const LOCKS: usize = 600;
    const WAITERS: usize = 21_000;
    let (_server, shell, address) = start().await?;
    let mut session = elect_leader(address).await?;

    // With such long paths, the locks fill more than one page.
    let paths = (0..LOCKS).map(|number| format!("/{number:01000}"));
    let mut creates: Vec<_> = paths
        .flat_map(|path| {
            [request::create(&path, b"", PERSISTENT), request::create(&format!("{path}/"), b"", EPHEMERAL_SEQUENTIAL)]
        })
        .collect();
    creates.push(request::create("/busy", b"", PERSISTENT));
    creates.extend(vec![request::create("/busy/", b"", EPHEMERAL_SEQUENTIAL); WAITERS]);
    creates.extend(vec![request::create(STANDBY, b"", EPHEMERAL_SEQUENTIAL); 100]);
    for batch in creates.chunks(500) {
        session.succeed(&request::multi(Opcode::Multi, batch)).await?;
    }

    let all = locks_as_json(&shell, "")?;
    assert_eq!(all.len(), LOCKS + 2);
    let (busy, billing) = (&all[LOCKS], &all[LOCKS + 1]);
    ensure!(busy["truncated"] == true && busy["queue"] == json!([]), "{busy}");
    ensure!(billing["length"] == 102 && billing["queue"][0]["value"] == "billing-0", "{billing}");
    shell.prints("conclavectl locks /busy", "too many children to find the first")?;
    shell.prints("conclavectl locks /leaders/billing", "Showing 50 of 102")?;
    Ok(())
}

#[tokio::test]
async fn commands_for_keys_say_that_they_do_not_cover_znodes() -> Result<()> {
    let (_server, shell, address) = start().await?;
    let commands = [
        "history /leaders/billing",
        "history --prefix=/leaders/",
        "revert --prefix=/leaders/ --rev=2",
        "timeline /leaders/billing",
        "tree /leaders",
        "diff --prefix=/leaders/ 2",
    ];
    let has_note = |command: &str| shell.run(&format!("conclavectl {command}")).map(|output| output.contains(NOTE));
    shell.run("conclavectl put /key a")?;
    for command in commands.into_iter().chain(["locks", "locks /leaders/billing"]) {
        ensure!(!has_note(command)?, "{command} mentions znodes before there are any");
    }

    let _session = elect_leader(address).await?;
    shell.run("conclavectl put /key b; conclavectl compaction 2")?;
    for command in commands {
        ensure!(has_note(command)?, "{command} does not mention the znodes");
    }
    for command in ["history /key", "history other", "tree /key", "diff 2", "locks"] {
        ensure!(!has_note(command)?, "{command} mentions znodes without a reason");
    }
    shell.follow(&shell.run("conclavectl history /leaders")?, "zookeeper ls", "leaders")?;

    shell.run("conclavectl user add root:pw; conclavectl user add app:pw; conclavectl role add app")?;
    shell.run("conclavectl role grant-permission app --prefix read /; conclavectl user grant-role app app")?;
    shell.run("conclavectl auth enable")?;
    shell.prints("CONCLAVECTL_USER=root:pw conclavectl locks", "billing-0")?;
    shell.set("CONCLAVECTL_USER", "app:pw");
    for command in ["locks", "locks /leaders/billing", "history /leaders/billing"] {
        let output = shell.prints(&format!("conclavectl {command}"), NOTE)?;
        ensure!(!output.contains("billing-0") && !output.contains("free"), "{output}");
    }
    shell.finish("commands_for_keys_say_that_they_do_not_cover_znodes")
}

#[tokio::test]
async fn locks_says_that_the_previous_release_cannot_show_zookeepers() -> Result<()> {
    let mut options = Options { program: Some(Release::V0_7.programs()?.join("conclave")), ..Options::default() };
    let address = add_listener(&mut options.flags, &[LONG_SESSIONS])?;
    let server = Server::start(Kind::Conclave, &options)?;
    let shell = Shell::new(&server.url())?;
    let _session = elect_leader(address).await?;

    let output = shell.prints("conclavectl locks /leaders/billing", "too old")?;
    ensure!(!output.contains("free"), "{output}");
    shell.follow(&output, "zookeeper ls", "leaders")?;
    shell.prints("conclavectl history /leaders/billing", NOTE)?;
    shell.prints("conclavectl lock job -- conclavectl locks", "\"job\"")?;
    Ok(())
}
