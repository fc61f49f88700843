//! Clients in every language against a cluster whose members hang, die and are cut off.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Error, Options, Session, SessionOptions};
use conclave_tests::{
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    process::{Kind, conclavectl, root, wait_for_end},
};
use rustix::process::{Pid, Signal, kill_process};

const PROCESSES: [&str; 3] = ["shell", "go", "python"];
const TICK: Duration = Duration::from_millis(50);

fn pause(cluster: &Cluster, member: usize, paused: bool) -> Result<()> {
    cluster.members[member].server.as_ref().context("the member runs")?.pause(paused)
}

#[tokio::test]
async fn two_hung_members_of_five_are_skipped() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 5, Vec::new())?;
    let (leader, mut urls) = (cluster.leader().await?, cluster.urls());
    urls.rotate_left((leader + 1) % 5);
    let connect = || Options::new(urls.clone()).connect();
    let (reader, writer, holder) = (connect().await?, connect().await?, connect().await?);
    (1..=2).try_for_each(|step| pause(&cluster, (leader + step) % 5, true))?;
    tokio::try_join!(reader.get("k"), writer.put("k", "v"), Session::begin(&holder, SessionOptions::default()))?;
    let (ctl, endpoints) =
        (Bare::new(cluster.members[0].client).by(conclavectl()?), format!("--endpoints={}", urls.join(",")));
    for line in [["put", "k", "w"], ["lock", "l", "true"]] {
        let printed = ctl.run(&[&[endpoints.as_str()][..], &line].concat(), "")?;
        ensure!(printed.success, "{line:?}: {printed:?}");
    }
    Ok(())
}

fn install_packages() -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    ensure!(Command::new(root().join("scripts/clients.sh")).arg("build").arg(dir.path()).status()?.success());
    Ok(dir)
}

fn python(packages: &Path, file: &str) -> Command {
    let mut command = Command::new("python3");
    command.arg(root().join("clients/python").join(file)).env("PYTHONPATH", packages.join("python"));
    command
}

#[tokio::test]
async fn go_and_python_packages_pass_their_tests_after_the_leader_is_killed() -> Result<()> {
    let packages = install_packages()?;
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, vec!["--bcrypt-cost=4".to_owned()])?;
    let (leader, mut urls) = (cluster.leader().await?, cluster.urls());
    urls.rotate_left(leader);
    let ctl = Bare::new(cluster.members[leader].client).by(conclavectl()?);
    ensure!(ctl.run(&["user", "add", "root:secret"], "")?.success && ctl.run(&["auth", "enable"], "")?.success);
    // A linearizable read makes each member apply `auth enable`, which the tests of wrong passwords depend on.
    for url in &urls {
        let options = Options::new([url]).user("root", "secret");
        eventually("a read as root", async || Ok(options.clone().connect().await?.get("k").await?)).await?;
    }
    cluster.kill(leader)?;
    for mut tests in [python(packages.path(), "tests/test_conclave.py"), Command::new(packages.path().join("go-tests"))]
    {
        tests.env("CONCLAVE_ENDPOINTS", urls.join(","));
        let status = wait_for_end(&mut tests.spawn()?, Duration::from_secs(300))?;
        ensure!(status.success(), "{tests:?}: {status}");
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads protoc and jetcd, and compiles Java"]
fn generated_java_stubs_take_a_lock_beside_jetcd() -> Result<()> {
    let dir = tempfile::tempdir()?;
    ensure!(Command::new(root().join("scripts/clients.sh")).arg("java").arg(dir.path()).status()?.success());
    let cluster = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    let mut java = Command::new("timeout");
    java.args(["300", "java", "-XX:TieredStopAtLevel=1", "-cp", ".:lib/*", "GeneratedStubs"]).current_dir(&dir);
    let output = java.arg(cluster.members[0].client.to_string()).output()?;
    ensure!(output.status.success() && output.stdout == b"token 2, released true\n", "{output:?}");
    Ok(())
}

#[tokio::test]
async fn the_library_finds_the_leader_to_move_leadership() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    eventually("a transfer", async || {
        let mut urls = cluster.urls();
        urls.rotate_left((cluster.leader().await? + 1) % 3);
        let admin = Options::new(urls).connect().await?.admin();
        let follower = admin.status().await?.header.context("a header")?.member_id;
        admin.move_leader(follower).await?;
        ensure!(admin.status().await?.leader == follower);
        Ok(())
    })
    .await
}

/// Holders of one lock, each of which appends `LANGUAGE TOKEN` lines to a journal while it believes that it holds the lock.
struct Holders {
    packages: tempfile::TempDir,
    journal: PathBuf,
    endpoints: String,
    running: BTreeMap<&'static str, Child>,
}

impl Holders {
    fn append(&self) -> Result<File> {
        Ok(File::options().create(true).append(true).open(&self.journal)?)
    }

    fn start(&mut self, language: &'static str) -> Result<()> {
        let mut command = match language {
            "go" => Command::new(self.packages.path().join("go-holder")),
            "python" => python(self.packages.path(), "examples/holder.py"),
            _ => Command::new(conclavectl()?),
        };
        if language == "shell" {
            let script = "(for n in 1 2 3 4 5; do echo shell $CONCLAVE_LOCK_TOKEN; sleep 0.05; done) &";
            command.args(["--endpoints", &self.endpoints, "lock", "l", "--ttl=5", "--", "sh", "-c", script]);
        } else {
            command.args([&self.endpoints, "l"]);
        }
        self.running.insert(language, command.stdout(self.append()?).spawn()?);
        Ok(())
    }

    fn lines(&self) -> Result<Vec<(String, i64)>> {
        let text = fs::read_to_string(&self.journal)?;
        let complete = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.split_once(' '));
        complete.map(|(language, token)| Ok((language.to_owned(), token.parse()?))).collect()
    }

    /// Waits until each of `languages` has been granted the lock again. Restarts the processes that are meant to exit.
    async fn until_granted(&mut self, languages: &[&str]) -> Result<()> {
        let newest = self.lines()?.iter().map(|line| line.1).max().unwrap_or(0);
        let mut ticks = tokio::time::interval(TICK);
        for _ in 0..1_800 {
            let lines = self.lines()?;
            if languages.iter().all(|language| lines.iter().any(|line| line.0 == *language && line.1 > newest)) {
                return Ok(());
            }
            for language in PROCESSES {
                if let Some(status) = self.running.get_mut(language).context(language)?.try_wait()? {
                    ensure!(language == "shell" || status.code().is_none(), "the {language} holder failed: {status}");
                    self.start(language)?;
                }
            }
            ticks.tick().await;
        }
        anyhow::bail!("not all of {languages:?} got the lock after token {newest}: {:?}", self.lines()?.last())
    }

    async fn until_all_granted(&mut self) -> Result<()> {
        self.until_granted(&["shell", "rust", "go", "python"]).await
    }

    fn signal(&self, language: &str, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.running[language]), signal)?)
    }

    /// Checks the lines from `start` on. Only a paused holder may write late, and then with a token that a resource can reject.
    fn check(&self, start: usize, paused: Option<&str>) -> Result<usize> {
        let (lines, mut owners) = (self.lines()?, BTreeMap::new());
        for (index, (language, token)) in lines.iter().enumerate() {
            ensure!(*owners.entry(token).or_insert(language) == language, "two holders share token {token}");
            let is_newest = owners.keys().next_back() == Some(&token);
            ensure!(
                is_newest || index < start || paused == Some(language),
                "{language} overlaps a later holder with token {token}"
            );
        }
        Ok(lines.len())
    }
}

impl Drop for Holders {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

async fn hold_in_rust(urls: Vec<String>, journal: File) -> Result<(), Error> {
    let (latch, journal) = (Options::new(urls).connect().await?.leader_latch("l", ""), &journal);
    loop {
        let term = latch.run(|leader| async move {
            let (mut ticks, mut journal) = (tokio::time::interval(TICK), journal);
            for _ in 0..5 {
                ticks.tick().await;
                if leader.guard().is_protected() {
                    journal
                        .write_all(format!("rust {}\n", leader.guard().token()).as_bytes())
                        .expect("the journal is writable");
                }
            }
            Ok(())
        });
        term.await?;
    }
}

#[tokio::test]
#[ignore = "long: waits for a session to expire after each fault"]
async fn holders_in_four_languages_exclude_each_other_under_faults() -> Result<()> {
    let packages = install_packages()?;
    let mut cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    let (journal, endpoints) = (packages.path().join("journal"), cluster.urls().join(","));
    let mut holders = Holders { packages, journal, endpoints, running: BTreeMap::new() };
    PROCESSES.into_iter().try_for_each(|language| holders.start(language))?;
    tokio::spawn(hold_in_rust(cluster.urls(), holders.append()?));
    holders.until_all_granted().await?;
    let mut checked = 0;
    for (member, language) in PROCESSES.into_iter().enumerate() {
        let leader = cluster.leader().await?;
        cluster.kill(leader)?;
        holders.until_all_granted().await.context("the leader was killed")?;
        cluster.start_members(&[leader])?;

        pause(&cluster, member, true)?;
        holders.until_all_granted().await.context("a member was paused")?;
        pause(&cluster, member, false)?;

        cluster.members[member].proxy.faults.black_hole.store(true, SeqCst);
        holders.until_all_granted().await.context("a member was cut off")?;
        cluster.members[member].proxy.faults.heal();
        let healed = Options::new([cluster.members[member].url()]).connect().await?;
        eventually("the member's return", async || Ok(healed.get("l").await?)).await?;

        holders.until_granted(&[language]).await?;
        holders.signal(language, Signal::KILL)?;
        holders.until_all_granted().await.context("a holder was killed")?;
        checked = holders.check(checked, None)?;

        holders.until_granted(&[language]).await?;
        holders.signal(language, Signal::STOP)?;
        holders.until_granted(&["rust"]).await.context("a holder was paused")?;
        holders.signal(language, Signal::CONT)?;
        holders.until_all_granted().await.context("a holder was resumed")?;
        checked = holders.check(checked, Some(language))?;
    }
    Ok(())
}
