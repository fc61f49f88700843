//! Servers with TLS, and etcdctl with certificates for them.

use std::{net::SocketAddr, path::PathBuf};

use anyhow::{Result, ensure};

use crate::{
    etcdctl::{Bare, Printed},
    pki::{Authority, Issued, Wish},
    process::{Kind, Options, Server, free_ports},
};

/// A directory with a CA and a valid key pair.
pub struct Papers {
    pub folder: tempfile::TempDir,
    pub authority: Authority,
    pub good: Issued,
}

impl Papers {
    /// # Errors
    /// If a file cannot be written.
    pub fn new() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let authority = Authority::new(folder.path(), "authority", (-1, 30))?;
        let good = authority.issue("good", &Wish::default())?;
        Ok(Self { folder, authority, good })
    }

    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// A certificate that names a user, in files of the same name.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn of_user(&self, name: &'static str) -> Result<Issued> {
        self.authority.issue(name, &Wish { common_name: name, ..Wish::default() })
    }

    /// Returns TLS flags with `prefix` that present `shown`. `asks` requires client certificates.
    #[must_use]
    pub fn flags(&self, prefix: &str, shown: &Issued, asks: bool) -> Vec<String> {
        let mut flags = vec![
            format!("--{prefix}cert-file={}", shown.certificate.display()),
            format!("--{prefix}key-file={}", shown.key.display()),
        ];
        if asks {
            flags.push(format!("--{prefix}client-cert-auth"));
            flags.push(format!("--{prefix}trusted-ca-file={}", self.authority.file.display()));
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
    let urls = ["listen", "advertise"].map(|what| format!("--{what}-client-urls=https://{client}"));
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
    pub fn new(address: SocketAddr, papers: &Papers, shown: Option<&Issued>) -> Self {
        let mut flags =
            vec![format!("--endpoints=https://{address}"), format!("--cacert={}", papers.authority.file.display())];
        if let Some(shown) = shown {
            flags.push(format!("--cert={}", shown.certificate.display()));
            flags.push(format!("--key={}", shown.key.display()));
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

    /// Runs it, and it must print this.
    ///
    /// # Errors
    /// If it prints something else, or fails.
    pub fn says(&self, args: &[&str], expected: &str) -> Result<()> {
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
