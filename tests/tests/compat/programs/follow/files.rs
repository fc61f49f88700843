//! Which files `follow` writes, and which it leaves alone.

use std::{
    fs,
    os::unix::{fs::MetadataExt, net::UnixDatagram},
    path::Path,
};

use anyhow::{Result, ensure};
use conclave_client::Keys;
use conclave_tests::release::Release;

use super::{Machine, ONCE, files, read_files, wait_for_files, wait_for_probe};

#[tokio::test]
async fn keys_that_cannot_be_files_are_skipped_and_named() -> Result<()> {
    let machine = Machine::new().await?;
    let (long, deep) = ("x".repeat(256), "d/".repeat(2_000) + "x");
    let bad = [
        "",
        "../x",
        "/x",
        "b//c",
        "./x",
        "dir/",
        "a/b",
        ".conclave-follow/ledger",
        "..conclave-follow/ledger",
        &long,
        &deep,
    ];
    machine.publish(&bad.map(|name| (name, "bad"))).await?;
    let good = [("a", "1"), (&long[1..], "2"), ("-\x1b[2J\n", "3"), ("empty", "")];
    machine.publish(&good).await?;
    machine.publish(&[("\x1b[2J\0", "bad")]).await?;
    machine.client.put(&b"/app/\xff"[..], "4").await?;

    let output = machine.finish(ONCE, 0).await?;
    for name in bad.iter().chain(&["\\x1b[2J\\x00"]) {
        ensure!(output.contains(&format!("skipped the key \"/app/{name}\"")), "{name}: {output}");
    }
    ensure!(!output.contains('\x1b') && !machine.path("x").exists());
    let mut expected = files(&good);
    expected.insert(vec![0xff], "4".to_owned());
    assert_eq!(read_files(&machine.path("out"))?, expected);
    Ok(())
}

#[tokio::test]
async fn a_file_turns_into_a_directory_and_back() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1"), ("a/b/c", "2"), ("z", "3")]).await?;
    let _job = machine.follow("")?;
    machine.wait_for_files(&[("a", "1"), ("z", "3")]).await?;
    let untouched = fs::metadata(machine.path("out/z"))?.ino();
    machine.unpublish("a").await?;
    machine.wait_for_files(&[("a/b/c", "2"), ("z", "3")]).await?;
    machine.publish(&[("a", "4")]).await?;
    machine.wait_for_files(&[("a", "4"), ("z", "3")]).await?;
    assert_eq!(fs::metadata(machine.path("out/z"))?.ino(), untouched);
    Ok(())
}

#[tokio::test]
async fn other_files_and_links_are_left_alone() -> Result<()> {
    let machine = Machine::new().await?;
    let setup = "mkdir -p out/shared outside; printf theirs | tee out/theirs out/shared/theirs outside/file
        ln -s ../outside out/link; ln -s ../outside/file out/file-link; mkfifo out/pipe";
    machine.finish(setup, 0).await?;
    let blocked = ["theirs", "link/file", "link/new", "file-link", "pipe"];
    machine.publish(&blocked.map(|name| (name, "ours"))).await?;
    machine.publish(&["shared/ours", "moved/file", "replaced", "reused"].map(|name| (name, "ours"))).await?;
    let output = machine.finish(ONCE, 1).await?;
    ensure!(blocked.iter().all(|name| output.contains(&format!("skipped the key \"/app/{name}\""))), "{output}");
    machine.unpublish("reused").await?;
    machine.finish(ONCE, 1).await?;

    // Links and another program's file take the places of the follower's own.
    let swap = "rm -r out/moved out/replaced; ln -s ../outside out/moved; ln -s ../outside/file out/replaced
        printf theirs > out/reused";
    machine.finish(swap, 0).await?;
    machine.publish(&[("replaced", "new")]).await?;
    machine.unpublish("moved/file").await?;
    machine.finish(ONCE, 1).await?;
    machine.client.delete(&Keys::prefix("/app/")).await?;
    machine.finish(&format!("{ONCE} --allow-empty"), 0).await?;

    let theirs = ["theirs", "shared/theirs", "reused"].map(|name| (name, "theirs"));
    assert_eq!(read_files(&machine.path("out"))?, files(&theirs));
    assert_eq!(read_files(&machine.path("outside"))?, files(&[("file", "theirs")]));
    machine.finish("cd out; test -L link -a -L file-link -a -L moved -a -L replaced -a -p pipe", 0).await.map(drop)
}

#[tokio::test]
async fn once_fails_before_the_command_if_another_file_has_a_stale_value() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("equal", "1"), ("stale", "2")]).await?;
    machine.finish("mkdir out; printf 1 | tee out/equal out/stale; chmod 644 out/*", 0).await?;
    let once = format!("{ONCE} -- touch ran");
    let output = machine.finish(&once, 1).await?;
    ensure!(output.contains("move away what blocks") && !machine.path("ran").exists(), "{output}");

    machine.finish(&format!("rm out/stale; {once} && test -e ran"), 0).await?;
    // With another mode, the equal file still belongs to the other program.
    machine.unpublish("equal").await?;
    machine.finish(ONCE, 0).await?;
    assert_eq!(read_files(&machine.path("out"))?, files(&[("equal", "1"), ("stale", "2")]));
    Ok(())
}

#[tokio::test]
async fn equal_files_are_taken_over_unless_that_would_change_their_mode() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("db/host", "db1"), ("old", "1")]).await?;
    machine.finish("umask 022; mkdir -p out/db; printf db1 > out/db/host; printf 1 > out/old", 0).await?;
    let command = "-- sh -c 'echo ran $(cat out/db/*).'";
    let refusing = machine.follow(command)?;
    refusing.wait_for("use --mode=0644", 2).await?;
    refusing.wait_for("no command runs", 1).await?;
    drop(refusing);

    let job = machine.follow(&format!("--mode=0644 {command}"))?;
    job.wait_for("ran db1.", 1).await?;
    machine.publish(&[("db/host", "db2"), ("db/password", ":2")]).await?;
    job.wait_for("ran db2:2.", 1).await?;
    machine.unpublish("old").await?;
    machine.wait_for_files(&[("db/host", "db2"), ("db/password", ":2")]).await
}

#[tokio::test]
async fn a_stale_file_holds_back_the_command_and_the_readiness() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("host", "db2")]).await?;
    machine.finish("mkdir out; printf db1 > out/host", 0).await?;
    let systemd = UnixDatagram::bind(machine.path("notify"))?;
    systemd.set_nonblocking(true)?;
    let job = machine.start(
        "NOTIFY_SOCKET=$PWD/notify exec conclavectl follow /app/ --dir=out --ready-url=http://$ADDRESS -- cat out/host",
    )?;
    job.wait_for("no command runs", 1).await?;

    // A batch without the blocked key must not end the wait.
    machine.publish(&[("other", "1")]).await?;
    machine.wait_for_files(&[("host", "db1"), ("other", "1")]).await?;
    wait_for_probe(machine.address, 503, "cannot be written").await?;
    ensure!(systemd.recv(&mut [0; 64]).is_err(), "ready with a stale file");

    fs::remove_file(machine.path("out/host"))?;
    machine.publish(&[("other", "2")]).await?;
    job.wait_for("db2", 1).await?;
    wait_for_probe(machine.address, 200, "current").await?;
    systemd.recv(&mut [0; 64])?;
    ensure!(!job.output().contains("db1"), "{}", job.output());
    Ok(())
}

#[tokio::test]
async fn a_reader_can_list_the_whole_tree_and_finds_only_keys_outside_names_with_two_dots() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("db/host", "1")]).await?;
    machine.finish(&format!("umask 077; {ONCE} --mode=0644"), 0).await?;
    for (search, expected) in [
        ("-type d ! -perm -o=rx", ""),
        ("-type f ! -path 'out/..*'", "out/db/host\n"),
        ("-type f -perm /go=rw", "out/db/host\n"),
    ] {
        assert_eq!(machine.finish(&format!("find out {search}"), 0).await?, expected, "{search}");
    }
    Ok(())
}

#[tokio::test]
async fn a_directory_of_the_latest_release_works_after_an_upgrade_and_a_rollback() -> Result<()> {
    let machine = Machine::new().await?;
    let released = format!("{}/{ONCE}", Release::LATEST.programs()?.display());
    machine.publish(&[("a", "1"), ("b", "1"), ("c/d", "1")]).await?;
    machine.finish(&released, 0).await?;
    let entries = machine.finish("ls -A out | grep follow", 0).await?;

    machine.publish(&[("a", "2"), ("e", "2")]).await?;
    machine.unpublish("b").await?;
    machine.finish(&format!("{ONCE} --check=true"), 0).await?;
    assert_eq!(read_files(&machine.path("out"))?, files(&[("a", "2"), ("c/d", "1"), ("e", "2")]));
    assert_eq!(machine.finish("ls -A out | grep follow", 0).await?, entries);
    assert_eq!(machine.finish("stat --printf=%a out/.*follow", 0).await?, "755");

    machine.publish(&[("e", "3")]).await?;
    machine.unpublish("c/d").await?;
    machine.finish(&released, 0).await?;
    assert_eq!(read_files(&machine.path("out"))?, files(&[("a", "2"), ("e", "3")]));
    Ok(())
}

#[tokio::test]
async fn the_owner_gets_old_and_new_files_and_their_directories() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a/old", "1")]).await?;
    machine.finish(ONCE, 0).await?;
    machine.publish(&[("b/new", "2")]).await?;
    // Only root may choose another owner.
    let user = rustix::process::geteuid();
    let owner = if user.is_root() { 33 } else { user.as_raw() };
    machine.finish(&format!("{ONCE} --owner={owner}"), 0).await?;
    for name in ["out", "out/a", "out/a/old", "out/b", "out/b/new"] {
        assert_eq!(fs::metadata(machine.path(name))?.uid(), owner, "{name}");
    }
    Ok(())
}

#[tokio::test]
async fn a_key_below_a_mount_point_gets_a_reason() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("mounted/a", "1")]).await?;
    let script = format!(
        "mkdir -p out/mounted; unshare --map-root-user --mount sh -c 'mount -t tmpfs tmpfs out/mounted && {ONCE}'"
    );
    let output = machine.finish(&script, 1).await?;
    ensure!(output.contains("below a mount point"), "{output}");
    Ok(())
}

#[tokio::test]
async fn new_directories_share_a_sync_and_a_removal_is_synced_before_its_claim_ends() -> Result<()> {
    let machine = Machine::new().await?;
    let names: Vec<_> = (0..20).map(|n| format!("{n}/config")).collect();
    machine.publish(&names.iter().map(|name| (name.as_str(), "")).collect::<Vec<_>>()).await?;
    let traced = format!("strace -f -y -e trace=fsync,fdatasync,unlinkat,write -o trace {ONCE} 2>log; cat trace");
    let trace = machine.finish(&traced, 0).await?;
    ensure!((1..5).contains(&trace.matches("fdatasync(").count()), "{trace}");

    machine.unpublish("0/config").await?;
    let trace = machine.finish(&traced, 0).await?;
    let steps = [("unlinkat(", "\"config\""), ("fsync(", "/out>"), ("write(", "-0/config")];
    let lines = steps.map(|(call, text)| trace.lines().position(|line| line.contains(call) && line.contains(text)));
    ensure!(lines[0].is_some() && lines.is_sorted(), "{trace}");
    Ok(())
}

#[tokio::test]
async fn a_group_can_be_given_access_after_the_first_run() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a/old", "1")]).await?;
    machine.finish(&format!("{ONCE} --mode=0640"), 0).await?;
    // Only root may choose a group that it is not in.
    machine.finish("chgrp 33 out || chgrp $(id -G | awk '{print $NF}') out; chmod 2750 out", 0).await?;
    machine.publish(&[("a/b/new", "2")]).await?;
    machine.finish(&format!("{ONCE} --mode=0640"), 0).await?;

    let group = fs::metadata(machine.path("out"))?.gid();
    for (name, mode) in [("a", 0o2750), ("a/old", 0o640), ("a/b", 0o2750), ("a/b/new", 0o640)] {
        let found = fs::metadata(machine.path("out").join(name))?;
        assert_eq!((found.gid(), found.mode() & 0o7777), (group, mode), "{name}");
    }
    Ok(())
}

#[tokio::test]
async fn files_are_private_unless_the_mode_says_otherwise() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a/b", "1")]).await?;
    for (umask, flag, expected) in [("000", "", "700 700 600 "), ("077", "--mode=0644", "755 755 644 ")] {
        machine.finish(&format!("umask {umask}; {ONCE} {flag}"), 0).await?;
        assert_eq!(machine.finish("stat --printf='%a ' out out/a out/a/b", 0).await?, expected);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits for the next comparison of all files"]
async fn changes_by_other_programs_are_repaired() -> Result<()> {
    let machine = Machine::new().await?;
    let keys = [("edited", "1"), ("deleted", "2"), ("blocked", "3")];
    machine.publish(&keys).await?;
    machine.finish("mkdir out; touch out/blocked", 0).await?;
    let job = machine.follow("")?;
    job.wait_for("move away what blocks", 1).await?;
    machine.finish("printf 9 > out/edited; rm out/deleted out/blocked", 0).await?;
    job.wait_for("Applied", 1).await?;
    assert_eq!(read_files(&machine.path("out"))?, files(&keys));
    Ok(())
}

#[tokio::test]
async fn a_full_disk_keeps_the_files_of_one_revision() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1"), ("b", "1"), ("c", "1")]).await?;
    let job = machine.start(
        "mkdir out; exec unshare --map-root-user --mount sh -c 'mount -t tmpfs -o size=512k tmpfs out &&
            exec conclavectl follow /app/ --dir=out -- echo ran'",
    )?;
    job.wait_for("Applied", 1).await?;
    let out = Path::new("/proc").join(job.process.id().to_string()).join("cwd/out");

    let large = "2".repeat(600_000);
    machine.publish(&[("a", "2"), ("b", &large), ("c", "2")]).await?;
    job.wait_for("No space left", 1).await?;
    assert_eq!(read_files(&out)?, files(&[("a", "1"), ("b", "1"), ("c", "1")]));
    assert_eq!(job.output().matches("ran\n").count(), 1);

    machine.publish(&[("b", "2")]).await?;
    wait_for_files(&out, &files(&[("a", "2"), ("b", "2"), ("c", "2")])).await?;
    job.wait_for("ran\n", 2).await
}

#[tokio::test]
async fn the_list_of_own_files_stays_small() -> Result<()> {
    let machine = Machine::new().await?;
    let names: Vec<_> = (0..1_100).map(|n| format!("many/{n}")).collect();
    for chunk in names.chunks(100) {
        machine.publish(&chunk.iter().map(|name| (name.as_str(), "")).collect::<Vec<_>>()).await?;
    }
    machine.publish(&[("a", "1"), ("b", "1")]).await?;
    machine.finish(ONCE, 0).await?;
    machine.client.delete(&Keys::prefix("/app/many/")).await?;
    machine.finish(ONCE, 0).await?;
    ensure!(fs::metadata(machine.path("out/..conclave-follow/ledger"))?.len() < 100);

    // A kill has cut off a record.
    machine.finish("printf +ha >> out/..conclave-follow/ledger", 0).await?;
    machine.publish(&[("c", "1")]).await?;
    machine.finish(ONCE, 0).await?;
    machine.unpublish("a").await?;
    machine.unpublish("c").await?;
    machine.finish(ONCE, 0).await?;
    assert_eq!(machine.finish("ls out", 0).await?, "b\n");
    Ok(())
}
