//! Servers with TLS, and etcdctl with certificates for them.

use std::{net::SocketAddr, path::PathBuf};

use anyhow::{Result, ensure};

use crate::{
    etcdctl::{Bare, Printed},
    pki::{CertOptions, CertificateAuthority, Issued},
    process::{Kind, Options, Server, free_ports},
};

/// A directory with a CA and a valid key pair.
pub struct TestCerts {
    pub dir: tempfile::TempDir,
    pub ca: CertificateAuthority,
    pub good: Issued,
}

impl TestCerts {
    /// # Errors
    /// If a file cannot be written.
    pub fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let ca = CertificateAuthority::new(dir.path(), "authority", (-1, 30))?;
        let good = ca.issue("good", &CertOptions::default())?;
        Ok(Self { dir, ca, good })
    }

    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A certificate that names a user, in files of the same name.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn of_user(&self, name: &'static str) -> Result<Issued> {
        self.ca.issue(name, &CertOptions { common_name: name, ..CertOptions::default() })
    }

    /// Returns TLS flags with `prefix` that present `cert`. `requires_cert` requires client certificates.
    #[must_use]
    pub fn flags(&self, prefix: &str, cert: &Issued, requires_cert: bool) -> Vec<String> {
        let mut flags = vec![
            format!("--{prefix}cert-file={}", cert.certificate.display()),
            format!("--{prefix}key-file={}", cert.key.display()),
        ];
        if requires_cert {
            flags.push(format!("--{prefix}client-cert-auth"));
            flags.push(format!("--{prefix}trusted-ca-file={}", self.ca.file.display()));
        }
        flags
    }
}

/// Starts a server with TLS on its client port and these extra flags.
///
/// # Errors
/// Fails if it does not start.
pub fn secure(kind: Kind, flags: Vec<String>) -> Result<Server> {
    let (client, peer) = free_ports()?;
    let urls = ["listen", "advertise"].map(|description| format!("--{description}-client-urls=https://{client}"));
    let flags = urls.into_iter().chain(flags).collect();
    Server::start(kind, &Options { flags, addresses: Some((client, peer)), ..Options::default() })
}

/// etcdctl, or a program like it, with a certificate.
pub struct Ctl {
    pub bare: Bare,
    /// Flags for the endpoint, CA and client certificate.
    pub flags: Vec<String>,
}

impl Ctl {
    #[must_use]
    pub fn new(address: SocketAddr, certs: &TestCerts, cert: Option<&Issued>) -> Self {
        let mut flags = vec![format!("--endpoints=https://{address}"), format!("--cacert={}", certs.ca.file.display())];
        if let Some(cert) = cert {
            flags.push(format!("--cert={}", cert.certificate.display()));
            flags.push(format!("--key={}", cert.key.display()));
        }
        Self { bare: Bare::new(address), flags }
    }

    /// The whole command line.
    #[must_use]
    pub fn args<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        self.flags.iter().map(String::as_str).chain(args.iter().copied()).collect()
    }

    /// Runs it to its end.
    ///
    /// # Errors
    /// If it cannot be run.
    pub fn run(&self, args: &[&str]) -> Result<Printed> {
        self.bare.run(&self.args(args), "")
    }

    /// Runs the command and checks its output.
    ///
    /// # Errors
    /// If it prints something else, or fails.
    pub fn assert_prints(&self, args: &[&str], expected: &str) -> Result<()> {
        let printed = self.run(args)?;
        ensure!(printed.success && printed.out == expected, "{args:?}: {printed:?}");
        Ok(())
    }

    /// Runs command lines in order.
    ///
    /// # Errors
    /// Returns the first failure.
    pub fn all(&self, lines: &[&str]) -> Result<()> {
        for line in lines {
            let printed = self.run(&line.split(' ').collect::<Vec<_>>())?;
            ensure!(printed.success, "{line}: {printed:?}");
        }
        Ok(())
    }
}
