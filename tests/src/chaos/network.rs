//! Injects network faults between members.
//!
//! With root, `ip` and `iptables`, each member has a network namespace. Peer traffic is routed through a hub namespace,
//! where this program runs. A rule in the hub's FORWARD chain cuts one direction between two members. Client traffic is
//! not forwarded, so clients still reach partitioned members. Otherwise, the members' proxies drop incoming traffic.
//! They cannot identify the sender, so fewer partitions are possible.
//!
//! A parent process creates all namespaces before the program enters the hub, because mounts made inside are not
//! visible outside. The parent removes them when the program exits. Names include the parent's PID, so the next run can
//! remove leftovers.

use std::{
    env, fs,
    io::Write as _,
    net::SocketAddr,
    path::Path,
    process::{Command, ExitStatus, Stdio},
    sync::atomic::Ordering::SeqCst,
};

use anyhow::{Context, Result, bail, ensure};

use super::shaper::{self, Shaper};
use crate::cluster::{Cluster, MemberAddresses};

/// Namespaces that are made: enough for the largest cluster.
pub const MAX_MEMBERS: usize = 5;
/// These addresses are private to the namespaces, so runs cannot conflict.
pub const ADDRESSES: [&str; MAX_MEMBERS] = ["10.97.1.2", "10.97.2.2", "10.97.3.2", "10.97.4.2", "10.97.5.2"];
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// Set to the namespace name prefix when the program runs in the hub.
const INSIDE: &str = "CONCLAVE_CHAOS_INSIDE";
const NAMES: &str = "conclave-chaos-";

/// How members are connected.
#[derive(Debug)]
pub enum Network {
    Namespaces { names: String, shaper: Option<Shaper> },
    Proxies,
}

/// A fault on the link from one member to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    Drop,
    /// One packet in five is lost.
    Lossy,
    /// Each packet gets a random delay ([`Shaper`]).
    Delay,
    /// Half the packets are duplicated.
    Double,
}

fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().expect("a program"));
    command.args(words).stdin(Stdio::null());
    command
}

/// Runs a command line whose arguments contain no spaces, and returns its output.
///
/// # Errors
/// Fails if the command does.
pub fn run(line: &str) -> Result<String> {
    let output = command(line).output().with_context(|| line.to_owned())?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Network {
    /// The network that this program was started in.
    #[must_use]
    pub fn of_this_process() -> Self {
        env::var(INSIDE).map_or(Self::Proxies, |names| Self::Namespaces { names, shaper: Shaper::start().ok() })
    }

    /// Returns whether the kernel can delay and duplicate packets.
    #[must_use]
    pub fn can_shape(&self) -> bool {
        let is_taken = |rule| [true, false].into_iter().all(|on| self.rule(rule, &[(0, 1)], on).is_ok());
        matches!(self, Self::Namespaces { shaper: Some(_), .. }) && is_taken(Rule::Delay) && is_taken(Rule::Double)
    }

    pub(super) fn take_reordered(&self) -> usize {
        if let Self::Namespaces { shaper: Some(shaper), .. } = self { shaper.take_reordered() } else { 0 }
    }

    /// For [`crate::cluster::Layout`].
    #[must_use]
    pub fn addresses(&self) -> Vec<MemberAddresses> {
        let Self::Namespaces { names, .. } = self else { return Vec::new() };
        let addresses = |n: usize| {
            let at = |port: u16| -> SocketAddr { format!("{}:{port}", ADDRESSES[n]).parse().expect("an address") };
            let under = format!("ip netns exec {names}m{}", n + 1);
            let under = under.split(' ').map(str::to_owned).collect();
            MemberAddresses { client: at(CLIENT_PORT), peer: at(PEER_PORT), under }
        };
        (0..MAX_MEMBERS).map(addresses).collect()
    }

    /// Adds or removes a rule on these links atomically.
    ///
    /// # Errors
    /// Fails if the kernel rejects the rule.
    pub fn rule(&self, rule: Rule, links: &[(usize, usize)], on: bool) -> Result<()> {
        let Self::Namespaces { .. } = self else { bail!("packet rules need network namespaces") };
        let line = |(from, to): &(usize, usize)| {
            let (from, to, odds) = (ADDRESSES[*from], ADDRESSES[*to], "-m statistic --mode random --probability");
            let outcome = match rule {
                Rule::Drop => "-j DROP".to_owned(),
                Rule::Lossy => format!("{odds} 0.2 -j DROP"),
                Rule::Delay => format!("-j NFQUEUE --queue-num {}", shaper::QUEUE),
                Rule::Double => format!("{odds} 0.5 -j TEE --gateway {to}"),
            };
            // Insert drops first, so that no earlier rule accepts the packet.
            let action = if !on {
                "-D"
            } else if outcome.ends_with("DROP") {
                "-I"
            } else {
                "-A"
            };
            format!("{action} FORWARD -s {from} -d {to} {outcome}\n")
        };
        let table = format!("*filter\n{}COMMIT\n", links.iter().map(line).collect::<String>());
        let mut restore = command("iptables-restore -w --noflush").stdin(Stdio::piped()).spawn()?;
        restore.stdin.take().expect("piped").write_all(table.as_bytes())?;
        ensure!(restore.wait()?.success(), "the kernel rejected these rules:\n{table}");
        Ok(())
    }

    /// Clears all network faults.
    ///
    /// # Errors
    /// Fails if the kernel rejects the change.
    pub fn heal(&self, cluster: &Cluster) -> Result<()> {
        for member in &cluster.members {
            member.proxy.faults.heal();
        }
        if let Self::Namespaces { .. } = self {
            // Applies to this process's namespace, the hub.
            fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
            run("iptables -w -F FORWARD")?;
        }
        Ok(())
    }

    /// Sets whether a member's proxy drops all incoming traffic.
    pub fn swallow(cluster: &Cluster, n: usize, on: bool) {
        cluster.members[n].proxy.faults.black_hole.store(on, SeqCst);
    }
}

/// Checks that network namespaces are available.
///
/// # Errors
/// Returns the reason if they are not.
pub fn possible() -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "not root");
    run("ip -V")?;
    run("iptables -V")?;
    // The kernel may lack a required feature.
    let namespaces = Namespaces::make(1)?;
    run(&format!("ip netns exec {}hub iptables -w -S FORWARD", namespaces.names))?;
    Ok(())
}

/// This process's namespaces, removed on drop.
#[derive(Debug)]
pub struct Namespaces {
    names: String,
}

impl Namespaces {
    /// One for each member, and the hub between them.
    ///
    /// # Errors
    /// If the machine does not allow it.
    pub fn make(members: usize) -> Result<Self> {
        sweep()?;
        let created = Self { names: format!("{NAMES}{}-", std::process::id()) };
        let hub = format!("{}hub", created.names);
        run(&format!("ip netns add {hub}"))?;
        run(&format!("ip -n {hub} link set lo up"))?;
        for (n, address) in ADDRESSES[..members].iter().enumerate() {
            let (member, link) = (format!("{}m{}", created.names, n + 1), format!("m{}", n + 1));
            let gateway = format!("10.97.{}.1", n + 1);
            for line in [
                format!("ip netns add {member}"),
                format!("ip -n {hub} link add {link} type veth peer name eth0 netns {member}"),
                format!("ip -n {hub} addr add {gateway}/24 dev {link}"),
                format!("ip -n {hub} link set {link} up"),
                format!("ip -n {member} addr add {address}/24 dev eth0"),
                format!("ip -n {member} link set eth0 up"),
                format!("ip -n {member} link set lo up"),
                format!("ip -n {member} route add default via {gateway}"),
            ] {
                run(&line)?;
            }
        }
        Ok(created)
    }

    /// Returns a command that runs this program in the hub.
    ///
    /// # Errors
    /// Fails if the program's path is unknown.
    pub fn command_inside(&self) -> Result<Command> {
        let mut inside = command(&format!("ip netns exec {}hub", self.names));
        inside.arg(env::current_exe()?).env(INSIDE, &self.names);
        Ok(inside)
    }

    /// Runs this program again, with the same arguments, in the hub.
    ///
    /// # Errors
    /// If it cannot be started.
    pub async fn run_inside(&self) -> Result<ExitStatus> {
        let mut child = self.command_inside()?.args(env::args_os().skip(1)).spawn()?;
        let pid = rustix::process::Pid::from_child(&child);
        let ended = tokio::task::spawn_blocking(move || child.wait());
        let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        tokio::select! {
            status = ended => Ok(status??),
            _ = tokio::signal::ctrl_c() => interrupted(pid),
            _ = terminate.recv() => interrupted(pid),
        }
    }
}

fn interrupted(pid: rustix::process::Pid) -> Result<ExitStatus> {
    let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
    bail!("interrupted")
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // The next run removes any leftovers.
        let _ = remove(&self.names);
    }
}

/// Kills the processes in these namespaces and removes the namespaces.
fn remove(names: &str) -> Result<()> {
    for name in run("ip netns list")?.lines().filter_map(|line| line.split(' ').next()) {
        if !name.starts_with(names) {
            continue;
        }
        for pid in run(&format!("ip netns pids {name}"))?.lines() {
            let _ = run(&format!("kill -9 {pid}"));
        }
        run(&format!("ip netns del {name}"))?;
    }
    Ok(())
}

/// Removes namespaces whose owner has exited.
fn sweep() -> Result<()> {
    let Ok(entries) = fs::read_dir("/run/netns") else { return Ok(()) };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let Some(pid) = name.strip_prefix(NAMES).and_then(|rest| rest.split('-').next()) else { continue };
        if !Path::new(&format!("/proc/{pid}")).exists() {
            remove(&format!("{NAMES}{pid}-"))?;
        }
    }
    Ok(())
}
