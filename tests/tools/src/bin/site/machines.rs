//! The five machines of a site, with their names, two name servers and a load-balanced address.
//!
//! This process runs in the hub namespace, which routes between the machines and has no other network.

use std::{
    ffi::OsStr,
    fs::{self, File},
    net::{Ipv4Addr, UdpSocket},
    ops::Range,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::Result;
use conclave_tests::{
    chaos::network::{ADDRESSES, Network, Rule, run},
    cluster::MemberAddresses,
    names::Zone,
};

/// The numbers of the machines that run members.
pub(crate) const MEMBERS: Range<usize> = 0..3;
/// The numbers of the machines that run applications.
pub(crate) const APPLICATIONS: Range<usize> = 3..5;
/// The numbers of the machines that run further members during planned work.
pub(crate) const SPARES: Range<usize> = APPLICATIONS;

pub(crate) const MEMBER_NAMES: [&str; 3] = ["m1.site.test", "m2.site.test", "m3.site.test"];
/// Has the addresses of all members.
pub(crate) const SHARED_NAME: &str = "members.site.test";
/// Has one address, which passes each connection to a random member, alive or not.
pub(crate) const SERVICE_NAME: &str = "service.site.test";
const SERVICE_ADDRESS: &str = "10.97.9.9";
/// Two of the hub's addresses.
const NAME_SERVERS: [&str; 2] = ["10.97.1.1", "10.97.2.1"];

pub(crate) struct Machines {
    network: Network,
    _resolver_settings: tempfile::NamedTempFile,
}

impl Machines {
    /// Sets up routing and names in the hub.
    pub(crate) fn connect(network: Network) -> Result<Self> {
        fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
        // kube-proxy spreads a Service's connections with the same kind of rules.
        for (address, probability) in ADDRESSES.iter().zip(["0.33333", "0.5", "1"]) {
            let share = format!("-d {SERVICE_ADDRESS} -m statistic --mode random --probability {probability}");
            run(&format!("iptables -w -t nat -A PREROUTING {share} -j DNAT --to-destination {address}"))?;
        }

        let mut zone = Zone::default();
        zone.hosts.insert(SERVICE_NAME.to_owned(), vec![SERVICE_ADDRESS.parse()?]);
        for member in MEMBERS {
            let address: Ipv4Addr = ADDRESSES[member].parse()?;
            for name in [MEMBER_NAMES[member], SHARED_NAME] {
                zone.hosts.entry(name.to_owned()).or_default().push(address);
            }
        }
        for server in NAME_SERVERS {
            zone.clone().serve(UdpSocket::bind((server, 53))?);
        }

        // `ip netns exec` gave this process its own mounts, which only its children inherit.
        let settings = tempfile::NamedTempFile::new()?;
        fs::write(&settings, NAME_SERVERS.map(|server| format!("nameserver {server}\n")).concat())?;
        run(&format!("mount --bind {} /etc/resolv.conf", settings.path().display()))?;
        Ok(Self { network, _resolver_settings: settings })
    }

    /// Returns how a member runs on each machine.
    pub(crate) fn member_addresses(&self) -> Vec<MemberAddresses> {
        let mut machines = self.network.addresses();
        // A real member has its own processors, and does not take turns with each application.
        for member in &mut machines {
            member.under.extend(["nice", "-n", "-10"].map(str::to_owned));
        }
        machines
    }

    /// Returns a command that runs on a machine, and appends its output to `log`.
    pub(crate) fn command(&self, machine: usize, program: impl AsRef<OsStr>, log: &Path) -> Result<Command> {
        let addresses = if MEMBERS.contains(&machine) { self.member_addresses() } else { self.network.addresses() };
        let prefix = &addresses[machine].under;
        let log = File::options().create(true).append(true).open(log)?;
        let mut command = Command::new(&prefix[0]);
        command.args(&prefix[1..]).arg(program).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // The host's proxy cannot be reached from here.
        command.env("no_proxy", ".test").env("NO_PROXY", ".test");
        Ok(command)
    }

    /// Drops all packets between one machine and others.
    pub(crate) fn cut(&self, machine: usize, others: Range<usize>) -> Result<()> {
        let links: Vec<_> = others.flat_map(|other| [(machine, other), (other, machine)]).collect();
        self.network.rule(Rule::Drop, &links, true)
    }

    pub(crate) fn silence_first_name_server(&self) -> Result<()> {
        run(&format!("iptables -w -A INPUT -d {} -p udp --dport 53 -j DROP", NAME_SERVERS[0])).map(drop)
    }

    pub(crate) fn heal(&self) -> Result<()> {
        run("iptables -w -F").map(drop)
    }
}
