//! Replaces certificates and CAs in the order that `docs/operations/tls.md` gives.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Result, ensure};
use conclave_client::rustls::pki_types::{CertificateDer, pem::PemObject};
use conclave_tests::{
    cluster::{APP, Cluster, eventually},
    pki::{self, CertOptions, CertificateAuthority, Issued},
};

/// One renewal trusts the next CA, the second uses it, and the third stops trusting the former one.
pub(crate) const RENEWALS_PER_AUTHORITY: u64 = 3;
/// Certificates expire during the run, so a process that keeps an old one cannot connect.
const LIFETIME: Duration = Duration::from_secs(240);

pub(crate) struct Certificates {
    /// For clients and for peers.
    authorities: [Authority; 2],
    pub(crate) renewals: u64,
}

impl Certificates {
    /// Configures mutual TLS, and replaces the harness's long-lived files. Call it before the members start.
    pub(crate) fn install(cluster: &mut Cluster) -> Result<Self> {
        cluster.require_certificates()?;
        let dir = cluster.dir().to_owned();
        for (flag, file) in [("cert", "peer.pem"), ("key", "peer.key"), ("trusted-ca", "peers.pem")] {
            cluster.flags.push(format!("--peer-{flag}-file={}", dir.join(file).display()));
        }

        let clients = Authority::new(&dir, &["authority.pem", "clients.pem"], &["members", "root", APP])?;
        let peers = Authority::new(&dir, &["peers.pem"], &["peer"])?;
        Ok(Self { authorities: [clients, peers], renewals: 0 })
    }

    /// Replaces all certificates, and checks that every member presents the new one.
    pub(crate) async fn renew(&mut self, cluster: &Cluster) -> Result<()> {
        for authority in &mut self.authorities {
            match self.renewals % RENEWALS_PER_AUTHORITY {
                0 => authority.trusted.push(new_issuer(&authority.dir)?),
                1 => authority.trusted.reverse(),
                _ => authority.trusted.truncate(1),
            }
            authority.write_files()?;
        }

        let expected = CertificateDer::from_pem_file(cluster.dir().join("members.pem"))?;
        let root = Issued::from_file(&cluster.dir().join("root.pem"));
        for member in &cluster.members {
            eventually("renewed certificate", async || {
                let (_, presented) = pki::get(member.client, "/version", Some(&root))?;
                ensure!(presented == expected, "{} presents an old certificate", member.name);
                Ok(())
            })
            .await?;
        }
        self.renewals += 1;
        Ok(())
    }
}

struct Authority {
    dir: PathBuf,
    /// The first one issues certificates.
    trusted: Vec<CertificateAuthority>,
    trust_files: &'static [&'static str],
    /// The common names of the certificates, which also name their files.
    subjects: &'static [&'static str],
}

impl Authority {
    fn new(dir: &Path, trust_files: &'static [&'static str], subjects: &'static [&'static str]) -> Result<Self> {
        let authority = Self { dir: dir.to_owned(), trusted: vec![new_issuer(dir)?], trust_files, subjects };
        authority.write_files()?;
        Ok(authority)
    }

    fn write_files(&self) -> Result<()> {
        let bundle =
            self.trusted.iter().map(|issuer| fs::read_to_string(&issuer.file)).collect::<Result<String, _>>()?;
        let staged = self.dir.join("staged.pem");
        for file in self.trust_files {
            fs::write(&staged, &bundle)?;
            fs::rename(&staged, self.dir.join(file))?;
        }

        for &common_name in self.subjects {
            let options = CertOptions { common_name, ..CertOptions::default() };
            let issued = self.trusted[0].issue_until(common_name, &options, SystemTime::now() + LIFETIME)?;
            fs::rename(issued.key, self.dir.join(format!("{common_name}.key")))?;
            fs::rename(issued.certificate, self.dir.join(format!("{common_name}.pem")))?;
        }
        Ok(())
    }
}

fn new_issuer(dir: &Path) -> Result<CertificateAuthority> {
    let dir = dir.join("issuers");
    fs::create_dir_all(&dir)?;
    CertificateAuthority::new(&dir, format!("ca-{:x}", rand::random::<u64>()).leak(), (-1, 1))
}
