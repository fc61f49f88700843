//! Tests `conclavectl backup` with real members and stores. S3, GCS and Azure are long tests, because their servers
//! take minutes to build.

use std::{
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    etcdctl::Bare,
    process::{CommandOutput, Kind, Options, Process, Server, conclavectl, run_to_end},
    stores::{Cloud, Store},
};

/// Number of 1 MB values. A snapshot holds each twice (current and history), which makes just over two upload parts.
const LARGE: usize = 9;
/// Enough values to interrupt an upload midway.
const MANY: usize = 40;

struct Setup {
    server: Server,
    store: Store,
    endpoint: String,
}

impl Setup {
    /// Returns `None` if the store is unavailable on this machine.
    fn new(cloud: Cloud, large: usize) -> Result<Option<Self>> {
        let Some(store) = Store::start(cloud)? else { return Ok(None) };
        if cloud == Cloud::Directory {
            std::fs::create_dir_all(store.objects().join("bucket/prod"))?;
        }
        let server = Server::start(Kind::Conclave, &Options::default())?;
        let ctl = Bare::conclavectl(server.client)?;
        let value = "0123456789".repeat(100_000);
        for number in 0..large {
            ensure!(ctl.run(&["put", &format!("large{number:04}")], &value)?.success);
        }
        ensure!(ctl.run(&["put", "greeting", "hello"], "")?.success);
        let endpoint = format!("--endpoints={}", server.client);
        Ok(Some(Self { server, store, endpoint }))
    }

    fn to(&self) -> String {
        format!("--to={}", self.store.url("bucket", "prod"))
    }

    fn from(&self) -> String {
        format!("--from={}", self.store.url("bucket", "prod"))
    }

    fn create(&self) -> Result<CommandOutput> {
        self.store.run(&["create", &self.to(), &self.endpoint])
    }

    fn list(&self) -> Result<serde_json::Value> {
        let listed = ok(self.store.run(&["list", &self.from(), "--write-out=json"])?)?;
        Ok(serde_json::from_str(&listed)?)
    }

    /// Takes a backup of a new revision into a directory, and returns its manifest's path.
    fn write_and_create(&self) -> Result<PathBuf> {
        Bare::new(self.server.client).succeed(["put", "greeting", "again"], "")?;
        let report = ok(self.create()?)?;
        let name = report.split(' ').nth(1).context("no backup name")?;
        Ok(self.store.objects().join(format!("bucket/prod/{name}.json")).canonicalize()?)
    }

    /// Returns the numbers of good, damaged and unfinished backups.
    fn counts(&self) -> Result<(usize, usize, usize)> {
        let listed = self.list()?;
        let count = |of: &str| listed[of].as_array().map(Vec::len).with_context(|| format!("no {of}: {listed}"));
        Ok((count("backups")?, count("damaged")?, count("unfinished")?))
    }
}

fn ok(ended: CommandOutput) -> Result<String> {
    ensure!(ended.status.success(), "{ended:?}");
    Ok(ended.stdout)
}

/// Checks for exit code 1, an error line and a hint.
fn assert_rejected(ended: CommandOutput, part: &str) -> Result<()> {
    let reported =
        ended.stderr.starts_with("Error: ") && ended.stderr.contains("\nHint:  ") && ended.stderr.contains(part);
    ensure!(ended.status.code() == Some(1) && reported, "expected {part:?}: {ended:?}");
    Ok(())
}

/// Creates, lists, verifies, fetches and prunes backups.
fn run_lifecycle(cloud: Cloud) -> Result<()> {
    let Some(setup) = Setup::new(cloud, LARGE)? else { return Ok(()) };
    let (store, from) = (&setup.store, setup.from());
    ensure!(setup.counts()? == (0, 0, 0));
    assert_rejected(store.run(&["verify", &from])?, "no backup")?;
    let text = ok(setup.create()?)?;
    let revision = LARGE + 2;
    ensure!(text.contains(&format!(": revision {revision}, {} keys, ", LARGE + 1)), "{text}");
    let note = tempfile::NamedTempFile::new()?;
    let manifest = format!("--manifest={}", note.path().display());
    ok(store.run(&["create", &setup.to(), &setup.endpoint, "--verify", "--consistency=s", &manifest])?)?;
    let stored: serde_json::Value = serde_json::from_reader(note)?;
    ensure!(stored["revision"] == revision && stored["archive"]["bytes"].is_u64(), "{stored}");
    ensure!(setup.counts()? == (2, 0, 0));
    ensure!(
        ok(store.run(&["verify", &from, "--all"])?)?.lines().filter(|line| line.contains(" is sound: ")).count() == 2
    );

    let dir = tempfile::tempdir()?;
    let file = dir.path().join("got");
    let file = file.to_str().context("path is not UTF-8")?;
    ok(store.run(&["fetch", &from, file])?)?;
    let mut checker = Command::new(conclavectl()?);
    checker.args(["snapshot", "verify", file]);
    ensure!(ok(run_to_end(checker)?)?.contains(&format!("revision {revision} of cluster")));
    assert_rejected(store.run(&["fetch", &from, file])?, "exists")?;

    let data_dir = format!("--data-dir={}", dir.path().join("member").display());
    ensure!(ok(store.run(&["restore", &from, &data_dir])?)?.contains("Restored "));
    assert_rejected(store.run(&["restore", &from, &data_dir])?, "already contains a member")?;
    ensure!(ok(store.run(&["restore", &from, &data_dir, "--once"])?)?.contains("nothing was restored"));
    ensure!(std::fs::read_dir(dir.path())?.count() == 2, "only the data directory should be new");

    let dry = ok(store.run(&["prune", &from, "--keep-last=1", "--dry-run"])?)?;
    ensure!(dry.contains("would delete ") && dry.contains("the newest good one"), "{dry}");
    ensure!(setup.counts()? == (2, 0, 0), "a dry run deletes nothing");
    ensure!(ok(store.run(&["prune", &from, "--keep-last=1", "--verify"])?)?.contains("1 backups kept, 1 deleted"));
    ensure!(setup.counts()? == (1, 0, 0));
    ensure!(ok(store.run(&["prune", &from, "--keep-days=1"])?)?.contains("1 backups kept, 0 deleted"));
    ok(store.run(&["verify", &from])?)?;
    Ok(())
}

/// Checks that denied access and a missing bucket fail immediately with a hint.
fn check_rejections(cloud: Cloud) -> Result<()> {
    let Some(setup) = Setup::new(cloud, 0)? else { return Ok(()) };
    let store = &setup.store;
    let elsewhere = store.url("nowhere", "prod");
    let missing = if cloud == Cloud::Directory { "is not a directory" } else { "here is no such bucket" };
    assert_rejected(store.run(&["create", &format!("--to={elsewhere}"), &setup.endpoint])?, missing)?;
    assert_rejected(store.run(&["list", &format!("--from={elsewhere}")])?, missing)?;
    if let Some(wrong) = store.wrong_credentials() {
        let mut create = store.command(&["create", &setup.to(), &setup.endpoint])?;
        create.envs([wrong]);
        assert_rejected(run_to_end(create)?, "Credentials come from")?;
    }
    let nobody = store.run(&["create", &setup.to(), "--endpoints=127.0.0.1:1", "--command-timeout=500ms"])?;
    ensure!(nobody.status.code() == Some(5) && nobody.stderr.contains("--consistency=s"), "{nobody:?}");
    ensure!(setup.counts()? == (0, 0, 0), "a rejected backup left objects");
    Ok(())
}

/// Kills or stops conclavectl, then the store, during an upload. None of these counts as a backup, and the next one
/// succeeds.
fn torn(cloud: Cloud) -> Result<()> {
    let Some(mut setup) = Setup::new(cloud, MANY)? else { return Ok(()) };
    for torn in ["kill", "stop", "store"] {
        // A directory has no process to kill, and Azurite persists a new container only after several seconds.
        if torn == "store" && matches!(cloud, Cloud::Directory | Cloud::Azure) {
            continue;
        }
        let before = setup.store.disk_bytes()?;
        let mut create = setup.store.command(&["create", &setup.to(), &setup.endpoint])?;
        let mut child = Process::spawn(create.stdout(Stdio::null()).stderr(Stdio::null()))?;
        // Wait for two of the ten parts.
        while setup.store.disk_bytes()? < before + (16 << 20) && child.try_wait()?.is_none() {
            std::thread::yield_now();
        }
        match torn {
            "kill" => child.kill()?,
            "stop" => child.signal(rustix::process::Signal::TERM)?,
            _ => setup.store.kill()?,
        }
        let ended = child.wait_within(std::time::Duration::from_secs(180))?;
        ensure!(!ended.success(), "{torn}: the upload finished before it was interrupted");
        if torn == "stop" {
            ensure!(ended.code() == Some(5), "{ended}");
        }
        if torn == "store" {
            setup.store.spawn()?;
        }
        ensure!(setup.counts()? == (0, 0, 0), "{torn}: {}", setup.list()?);
    }
    ok(setup.create()?)?;
    ok(setup.store.run(&["verify", &setup.from()])?)?;
    ensure!(setup.counts()? == (1, 0, 0));
    Ok(())
}

#[test]
fn a_store_without_tls_needs_no_system_cas() -> Result<()> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let endpoint = format!("--store-endpoint=http://{}", listener.local_addr()?);
    let store = std::thread::spawn(move || -> Result<()> {
        let (mut socket, _) = listener.accept()?;
        BufReader::new(&socket).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
        Ok(socket.write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n")?)
    });

    let no_cas = tempfile::tempdir()?;
    let mut list = Command::new(conclavectl()?);
    list.args(["backup", "list", "--from=s3://bucket/prod", &endpoint]).env_clear();
    list.env("SSL_CERT_DIR", no_cas.path()).envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    assert_rejected(run_to_end(list)?, "here is no such bucket")?;
    store.join().ok().context("the store panicked")?
}

#[test]
fn directory_backups_are_created_fetched_and_pruned() -> Result<()> {
    run_lifecycle(Cloud::Directory)
}

#[test]
fn directory_backup_errors_include_a_hint() -> Result<()> {
    check_rejections(Cloud::Directory)
}

#[test]
fn interrupted_directory_backups_do_not_count() -> Result<()> {
    torn(Cloud::Directory)
}

#[test]
#[ignore = "long: builds an S3 server once"]
fn backups_in_s3_work_end_to_end() -> Result<()> {
    run_lifecycle(Cloud::S3)?;
    check_rejections(Cloud::S3)?;
    torn(Cloud::S3)
}

#[test]
#[ignore = "long: builds a GCS emulator once"]
fn backups_in_gcs_work_end_to_end() -> Result<()> {
    run_lifecycle(Cloud::Gcs)?;
    check_rejections(Cloud::Gcs)
}

#[test]
#[ignore = "long: gets Azurite from npm once"]
fn backups_in_azure_work_end_to_end() -> Result<()> {
    run_lifecycle(Cloud::Azure)?;
    check_rejections(Cloud::Azure)?;
    torn(Cloud::Azure)
}

/// A schedule backs up, prunes, writes its status file, counts missed backups and stops on request.
#[test]
fn a_schedule_runs_until_stopped() -> Result<()> {
    let Some(mut setup) = Setup::new(Cloud::Directory, 0)? else { return Ok(()) };
    let status = setup.store.objects().join("status.prom");
    let status_flag = format!("--status-file={}", status.display());
    let to = setup.to();
    let args = [
        "run",
        &to,
        &setup.endpoint,
        "--every=1s",
        "--keep-last=2",
        "--retries=0",
        "--max-missed=2",
        &status_flag,
        "--command-timeout=2s",
    ];
    let mut run = Process::spawn(setup.store.command(&args)?.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
    let mut lines = BufReader::new(run.stdout.take().context("piped")?).lines();
    for _ in 0..3 {
        let line = lines.next().context("the schedule ended early")??;
        ensure!(line.starts_with("Backup conclave-"), "{line}");
    }
    let text = std::fs::read_to_string(&status)?;
    ensure!(
        text.contains("\nconclave_backup_missed 0\n") && text.contains("\nconclave_backup_last_success_revision 2\n"),
        "{text}"
    );
    // Without the cluster, the schedule misses two backups and exits with 1, so that a supervisor notices.
    setup.server.kill()?;
    let ended = run.wait_within(std::time::Duration::from_secs(180))?;
    ensure!(ended.code() == Some(1), "{ended}");
    ensure!(std::fs::read_to_string(&status)?.contains("\nconclave_backup_missed 2\n"));
    let (good, damaged, _) = setup.counts()?;
    ensure!(
        (1..=3).contains(&good) && damaged == 0,
        "{good} backups remain; expected at most --keep-last=2 plus a new one"
    );
    // A schedule whose first backup fails exits immediately.
    let first = setup.store.run(&args)?;
    ensure!(first.status.code() == Some(1), "{first:?}");
    // A schedule with no backup due stops cleanly.
    let later = ["run", &to, &setup.endpoint, "--every=24h"];
    let mut run = Process::spawn(setup.store.command(&later)?.stdout(Stdio::null()).stderr(Stdio::piped()))?;
    let mut log = BufReader::new(run.stderr.take().context("piped")?).lines();
    ensure!(log.next().context("no log line about existing backups")??.contains("the newest backup in"));
    ensure!(run.stop(std::time::Duration::from_secs(60))?.success());
    Ok(())
}

/// Returns a `backup` command whose system `calls` are denied, for `file` or for all files. Permissions would not
/// restrict a test that runs as root.
fn denied(calls: &str, file: Option<&Path>, args: &[&str]) -> Result<Command> {
    let mut strace = Command::new("strace");
    // With -D, the child process is conclavectl itself.
    strace.args(["-D", "-f", "-o/dev/null", &format!("--trace={calls}"), &format!("--inject={calls}:error=EACCES")]);
    if let Some(file) = file {
        strace.arg("-P").arg(file);
    }
    strace.arg(conclavectl()?).arg("backup").args(args).env_remove("CONCLAVECTL_BIN");
    Ok(strace)
}

#[test]
fn a_backup_needs_neither_hard_links_nor_a_home_directory() -> Result<()> {
    let setup = Setup::new(Cloud::Directory, 0)?.context("no directory")?;
    let mut create = denied("?link,linkat", None, &["create", &setup.to(), &setup.endpoint, "--verify"])?;
    create.env("HOME", "/dev/null").env_remove("XDG_CONFIG_HOME").env_remove("CONCLAVECTL_CONFIG");
    ok(run_to_end(create)?)?;
    assert_eq!(setup.counts()?, (1, 0, 0));
    Ok(())
}

#[test]
fn an_unreadable_old_backup_is_named_and_blocks_nothing() -> Result<()> {
    let setup = Setup::new(Cloud::Directory, 0)?.context("no directory")?;
    let unreadable = setup.write_and_create()?;
    let expired = setup.write_and_create()?;
    let newest = setup.write_and_create()?;
    let file_name = unreadable.file_name().context("no file name")?.to_string_lossy();
    let data_dir = format!("--data-dir={}", setup.store.objects().join("member").display());

    for (command, flag, succeeds) in [
        ("list", "--write-out=json", true),
        ("restore", &*data_dir, true),
        ("prune", "--keep-last=1", true),
        ("verify", "--all", false),
    ] {
        let ended = run_to_end(denied("openat", Some(&unreadable), &[command, &setup.from(), flag])?)?;
        ensure!(ended.status.success() == succeeds && format!("{ended:?}").contains(&*file_name), "{ended:?}");
    }
    ensure!(unreadable.exists() && !expired.exists() && newest.exists());
    Ok(())
}

#[test]
fn an_unreadable_snapshot_does_not_displace_the_last_readable_backup() -> Result<()> {
    let setup = Setup::new(Cloud::Directory, 0)?.context("no directory")?;
    setup.write_and_create()?;
    let unreadable = setup.write_and_create()?.with_extension("archive");
    let run = |args: &[&str]| run_to_end(denied("openat", Some(&unreadable), args)?);

    ok(run(&["prune", &setup.from(), "--keep-last=1"])?)?;
    assert_eq!(setup.counts()?, (2, 0, 0));

    let data_dir = format!("--data-dir={}", setup.store.objects().join("member").display());
    assert_rejected(run(&["restore", &setup.from(), &data_dir])?, "--allow-incomplete")?;
    ok(run(&["restore", &setup.from(), &data_dir, "--allow-incomplete"])?)?;
    Ok(())
}

#[test]
fn a_refused_deletion_is_reported_and_does_not_stop_the_others() -> Result<()> {
    let setup = Setup::new(Cloud::Directory, 0)?.context("no directory")?;
    let locked = setup.write_and_create()?;
    let expired = setup.write_and_create()?;
    setup.write_and_create()?;
    let command = |args: &[&str]| denied("?unlink,unlinkat", Some(&locked), args);

    let pruned = run_to_end(command(&["prune", &setup.from(), "--keep-last=1"])?)?;
    assert_rejected(pruned, &locked.file_name().context("no file name")?.to_string_lossy())?;
    ensure!(locked.with_extension("archive").exists() && !expired.exists());

    let status = setup.store.objects().join("status.prom");
    let mut schedule = command(&["run", &setup.to(), &setup.endpoint, "--every=1s", "--keep-last=1", "--status-file"])?;
    let mut schedule = Process::spawn(schedule.arg(&status).stdout(Stdio::piped()).stderr(Stdio::null()))?;
    // The first prune precedes the second backup.
    BufReader::new(schedule.stdout.take().context("piped")?).lines().nth(1).context("the schedule ended early")??;
    schedule.kill()?;

    let metrics = std::fs::read_to_string(&status)?;
    let failed_prunes = metrics.lines().find_map(|line| line.strip_prefix("conclave_backup_failed_prunes "));
    ensure!(failed_prunes.is_some_and(|count| count != "0"), "{metrics}");
    Ok(())
}
