//! The members' settings and certificates: those of `docs/operations/three-machines.md`, with names and front ends.

use std::path::Path;

use anyhow::Result;
use conclave_tests::{
    chaos::network::ADDRESSES,
    cluster::{APP, Cluster, Layout, NAMELESS},
    pki::{CertOptions, CertificateAuthority},
    process::Kind,
};

use crate::{
    machines::{MEMBER_NAMES, MEMBERS, Machines, SERVICE_NAME, SHARED_NAME, SPARES},
    servers::{CONSUL_PORT, CONSUL_TLS_PORT, ZOOKEEPER_PORT},
};

pub(crate) struct Authorities {
    members: CertificateAuthority,
    clients: CertificateAuthority,
}

impl Authorities {
    /// Overwrites every certificate and key of the site with a new one.
    pub(crate) fn renew_certificates(&self) -> Result<()> {
        self.members
            .issue("members", &CertOptions { common_name: "members", hosts: hosts(), ..CertOptions::default() })?;
        for (file, common_name) in [("root", "root"), (APP, APP), (NAMELESS, "")] {
            self.clients.issue(file, &CertOptions { common_name, ..CertOptions::default() })?;
        }
        Ok(())
    }
}

fn hosts() -> Vec<&'static str> {
    [&ADDRESSES[..], &MEMBER_NAMES, &[SHARED_NAME, SERVICE_NAME, "127.0.0.1"]].concat()
}

pub(crate) fn peer_url(machine: usize) -> String {
    format!("https://{}:2380", MEMBER_NAMES.get(machine).unwrap_or(&ADDRESSES[machine]))
}

/// Prepares a member for each machine, and starts none. The spares are not part of the initial cluster.
pub(crate) fn configure(kind: Kind, machines: &Machines, dir: &Path) -> Result<(Cluster, Authorities)> {
    let flags = vec!["--auto-compaction-retention=1h".to_owned()];
    let addresses = machines.member_addresses();
    let layout = Layout { kind, size: SPARES.end, seed: 0, flags, dir: Some(dir.to_owned()), addresses };
    let mut cluster = Cluster::configure(&layout)?;
    let members = cluster.secure_with_new_authority(hosts())?;
    let clients = cluster.require_certificates()?;

    let initial_cluster: Vec<_> = MEMBERS.map(|n| format!("{}={}", cluster.members[n].name, peer_url(n))).collect();
    for (n, member) in cluster.members.iter_mut().enumerate() {
        member.initial_cluster = initial_cluster.join(",");
        member.flags.push(format!("--initial-advertise-peer-urls={}", peer_url(n)));
        if kind == Kind::Conclave {
            let host = ADDRESSES[n];
            let consul_urls = format!("http://{host}:{CONSUL_PORT},https://{host}:{CONSUL_TLS_PORT}");
            member.flags.push(format!("--listen-consul-urls={consul_urls}"));
            member.flags.push(format!("--listen-zookeeper-urls=zks://{host}:{ZOOKEEPER_PORT}"));
        }
    }
    Ok((cluster, Authorities { members, clients }))
}
