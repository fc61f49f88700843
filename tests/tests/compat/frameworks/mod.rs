//! Applications of real frameworks run with the settings of `docs/frameworks.md`, on a cluster that requires passwords.

mod discovery;
mod leaders;

use std::{
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_state::state::LEVEL;
use conclave_tests::{
    cluster::{APP, Cluster, PASSWORD},
    consul::Ports,
    delay::delay,
    process::{Kind, Process, root, stdout_of},
    zookeeper::add_listener,
};

use crate::applications::await_status;

const MEMBERS: [usize; 3] = [0, 1, 2];
/// How long each member stays down. This outlasts go-zero's lease, Spring's check interval and the page's session.
const OUTAGE: Duration = Duration::from_secs(15);
/// Spring needs most of this on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Spring looks up the machine's name. With a hosts file, Java asks no DNS server. The other options are for SASL.
const JAVA_OPTIONS: &str =
    "-Djdk.net.hosts.file=hosts -Djava.security.auth.login.config=jaas -Dzookeeper.fips-mode=false";

/// Three members with every port, and the users `root` and [`APP`]. DNS acts as a third user.
struct Site {
    cluster: Cluster,
    discovery: Vec<Ports>,
    zookeeper: Vec<SocketAddr>,
}

impl Site {
    async fn start(flags: &[&str]) -> Result<Self> {
        let mut cluster = Cluster::plan(Kind::Conclave, MEMBERS.len(), 1)?;
        fs::write(cluster.dir().join("hosts"), "127.0.0.1 localhost\n")?;
        let users = cluster.dir().join("sasl-users");
        fs::write(&users, format!("{APP}:{PASSWORD}\n"))?;
        cluster.flags.push(format!("--zookeeper-sasl-users-file={}", users.display()));
        cluster.flags.push("--registry-anonymous-user=dns".to_owned());

        let (mut discovery, mut zookeeper) = (Vec::new(), Vec::new());
        for member in &mut cluster.members {
            let ports = Ports::free()?;
            member.flags = ports.flags();
            discovery.push(ports);
            zookeeper.push(add_listener(&mut member.flags, flags)?);
        }
        cluster.start_members(&MEMBERS)?;
        cluster.wait_for_feature_level(LEVEL).await?;

        let site = Self { cluster, discovery, zookeeper };
        site.enable_authentication()?;
        Ok(site)
    }

    fn enable_authentication(&self) -> Result<()> {
        for user in ["root", APP, "dns"] {
            self.ctl(&format!("user add {user}:{PASSWORD}"))?;
            self.ctl(&format!("role add {user}"))?;
            self.ctl(&format!("user grant-role {user} {user}"))?;
        }
        self.ctl("role grant-permission dns read */ --prefix")?;
        self.ctl("auth enable").map(drop)
    }

    /// Runs `conclavectl` as root.
    fn ctl(&self, line: &str) -> Result<String> {
        stdout_of(self.cluster.conclavectl(0, &format!("--user=root:{PASSWORD} {line}"))?)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    /// Returns the page's first example that contains `word`, with this site's addresses and password.
    fn example(&self, word: &str) -> Result<String> {
        let page = fs::read_to_string(root().join("docs/frameworks.md"))?;
        let block = page.split("```").skip(1).step_by(2).find(|block| block.contains(word));
        let (_language, example) =
            block.and_then(|block| block.split_once('\n')).with_context(|| format!("no example has {word}"))?;

        let mut example = example.replace("app-password", PASSWORD);
        for n in MEMBERS {
            let host = format!("10.0.0.{}", n + 1);
            example = example.replace(&format!("{host}:2379"), &self.cluster.members[n].client.to_string());
            example = example.replace(&format!("{host}:2181"), &self.zookeeper[n].to_string());
            example = example.replace(&host, "127.0.0.1");
        }
        ensure!(!example.contains("10.0."), "an address is not a member's: {example}");
        Ok(example)
    }

    /// Starts a program in the site's directory with none of the user's settings, and with its output in `NAME.log`.
    fn spawn(&self, name: &str, command: &mut Command) -> Result<Process> {
        command.current_dir(self.cluster.dir()).env_clear().env("HOME", self.cluster.dir());
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path))).env("JDK_JAVA_OPTIONS", JAVA_OPTIONS);
        Process::spawn_logged(command, &self.path(&format!("{name}.log")))
    }

    /// Restarts each member in turn. While one is down, repeats `check` with each of the others.
    async fn restart_members(&mut self, check: impl Fn(&Self, usize) -> Result<()>) -> Result<()> {
        for stopped in MEMBERS {
            self.cluster.stop(stopped).await?;

            let started = Instant::now();
            while started.elapsed() < OUTAGE {
                for running in MEMBERS.into_iter().filter(|n| *n != stopped) {
                    check(self, running).with_context(|| format!("while member {stopped} was down"))?;
                }
                delay(Duration::from_secs(1), "the applications must outlast an outage").await;
            }

            self.cluster.start_member(stopped).await?;
            await_status(self.cluster.members[stopped].client, "/readyz", 200)?;
        }
        Ok(())
    }

    /// Keeps the logs of the members and applications if the test failed.
    fn finish(self, outcome: Result<()>) -> Result<()> {
        outcome.with_context(|| format!("the logs are in {}", self.cluster.keep().display()))
    }
}
