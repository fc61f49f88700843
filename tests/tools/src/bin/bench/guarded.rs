//! Starts etcd or Conclave with authentication, using the same certificates and users.

use anyhow::Result;
use conclave_tests::{
    etcdctl::Bare,
    process::{Kind, Options, Server},
    secured::{Ctl, TestCerts, secure},
};

use super::{LARGE_QUOTA, sample::Target};

/// The credentials that a server requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wants {
    Nothing,
    /// Mutual TLS.
    Certificate,
    /// A token of a user with access to the benchmark's keys only.
    User,
}

/// A server, and the load generator's flags for connecting to it.
pub(super) struct Guarded {
    pub(super) flags: Vec<String>,
    _server: Server,
}

impl Guarded {
    fn new(server: Server, endpoint: String, displayed: Vec<String>) -> Result<Self> {
        let flags = Target { servers: vec![&server], endpoints: vec![endpoint] }.flags()?;
        Ok(Self { flags: [flags, displayed].concat(), _server: server })
    }
}

impl Wants {
    pub(super) fn start(self, kind: Kind, certs: &TestCerts) -> Result<Guarded> {
        if self == Self::Certificate {
            let server = secure(kind, certs.flags("", &certs.good, true))?;
            // Skip the endpoint: the generator has its own flag for it.
            let cert = Ctl::new(server.client, certs, Some(&certs.good)).flags.split_off(1);
            let endpoint = format!("https://{}", server.client);
            return Guarded::new(server, endpoint, cert);
        }
        let server = Server::start(kind, &Options { flags: vec![LARGE_QUOTA.to_owned()], ..Options::default() })?;
        let mut cert = Vec::new();
        if self == Self::User {
            let ctl = Ctl { bare: Bare::new(server.client), flags: Vec::new() };
            ctl.all(&[
                "user add root:of-root",
                "user grant-role root root",
                "user add bench:of-bench",
                "role add bench",
                "role grant-permission bench readwrite bench/ --prefix",
                "user grant-role bench bench",
                "auth enable",
            ])?;
            cert.push("--user=bench:of-bench".to_owned());
        }
        let endpoint = server.url();
        Guarded::new(server, endpoint, cert)
    }
}
