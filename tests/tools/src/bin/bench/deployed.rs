//! Compares Conclave and etcd as they are deployed: three members, mutual TLS to clients and peers, authentication, and
//! clients on all members. Every row is repeated without TLS and authentication.
//!
//! The client's certificate names its user, which is not `root`. With a password, etcd's client logs in again for each
//! new stream, so a mutex would mostly measure bcrypt.

use anyhow::Result;
use conclave_tests::{
    cluster::{APP, Cluster, Layout, MemberAddresses},
    process::Kind,
};

use super::{
    Plan,
    one::{GET, MUTEX, PUT},
    page::{Goal::CpuAtMost, Page, interleaved},
    sample::{Load, generate},
    three::target,
};

/// A name, a load, whether it goes to all members or only to the leader, and the target ratio of CPU time.
type Row = (&'static str, Load, bool, Option<f64>);

const PUTS: &[Row] = &[
    ("put 256 B, 64 clients, to all members", PUT, true, Some(0.33)),
    ("put 256 B, 64 clients, to the leader", PUT, false, Some(0.25)),
];
const GETS_AND_HANDOVERS: &[Row] =
    &[("get, 64 clients, to all members", GET, true, Some(0.25)), ("mutex handover, 16 contenders", MUTEX, true, None)];

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for is_secured in [true, false] {
        runtime.block_on(Comparison { plan, page: &mut page, is_secured }.run())?;
    }
    Ok(page)
}

struct Comparison<'a> {
    plan: &'a Plan,
    page: &'a mut Page,
    is_secured: bool,
}

impl Comparison<'_> {
    async fn run(mut self) -> Result<()> {
        self.saturate(PUTS).await?;
        self.saturate(GETS_AND_HANDOVERS).await
    }

    fn name(&self, row: &str) -> String {
        row_name(self.is_secured, row)
    }

    /// Measures the selected rows on new clusters, so that the background work of earlier rows does not count.
    async fn saturate(&mut self, rows: &[Row]) -> Result<()> {
        let rows: Vec<_> = rows.iter().filter(|(row, ..)| self.plan.has(&self.name(row))).collect();
        if rows.is_empty() {
            return Ok(());
        }

        let clusters = [start(Kind::Conclave, self.is_secured).await?, start(Kind::Etcd, self.is_secured).await?];
        for &(row, load, to_all, goal) in rows {
            let flags = [flags(&clusters[0], to_all).await?, flags(&clusters[1], to_all).await?];
            let samples = interleaved(self.plan.rounds, |side| generate(&flags[side], load, None, self.plan.seconds))?;
            self.page.row(&self.name(row), goal.map(CpuAtMost).as_slice(), samples)?;
        }
        Ok(())
    }
}

pub(super) fn row_name(is_secured: bool, row: &str) -> String {
    format!("{}: {row}", if is_secured { "secured" } else { "plain" })
}

/// Starts three members, with mutual TLS and authentication or with neither.
pub(super) async fn start(kind: Kind, is_secured: bool) -> Result<Cluster> {
    if !is_secured {
        return Cluster::unproxied(kind, 3, Vec::new());
    }

    let cluster = start_with_tls(kind)?;
    cluster.enable_authentication().await?;
    Ok(cluster)
}

/// Returns the generator's flags.
pub(super) async fn flags(cluster: &Cluster, to_all: bool) -> Result<Vec<String>> {
    let mut flags = target(cluster, to_all).await?.flags()?;
    if cluster.members[0].scheme == "https" {
        flags.extend(certificate_flags(cluster));
    }
    Ok(flags)
}

/// Starts three members that require certificates from clients and peers.
pub(super) fn start_with_tls(kind: Kind) -> Result<Cluster> {
    let mut cluster = configure_with_tls(kind)?;
    cluster.start_members(&[0, 1, 2])?;
    Ok(cluster)
}

/// Like [`start_with_tls`], without starting the members.
pub(super) fn configure_with_tls(kind: Kind) -> Result<Cluster> {
    let addresses = (0..3).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
    let mut cluster = Cluster::configure(&Layout { kind, size: 3, seed: 0, flags: Vec::new(), dir: None, addresses })?;
    cluster.require_certificates()?;
    Ok(cluster)
}

/// Returns the flags with which a load connects to such a cluster.
pub(super) fn certificate_flags(cluster: &Cluster) -> [String; 3] {
    let dir = cluster.dir().display();
    [format!("--cacert={dir}/authority.pem"), format!("--cert={dir}/{APP}.pem"), format!("--key={dir}/{APP}.key")]
}
