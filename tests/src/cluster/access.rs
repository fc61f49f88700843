//! Connects to a [`Cluster`] as its administrator or as its application.
//!
//! The administrator goes straight to a member, as `root`. It uses a certificate, because a login needs a quorum. The
//! application uses the access and the route of the situation.

use std::{net::TcpStream, path::PathBuf, process::Command};

use anyhow::Result;
use conclave_client::{
    Client, Error, Keys,
    admin::{self, Admin},
};
use conclave_sim::situation::{Access, Route};

use super::{Cluster, eventually, records::SERVICE};
use crate::{
    chaos::clocks::MAX_DAYS,
    client::Endpoint,
    drop_in::Started,
    http1::send_request,
    pki::{self, CertOptions, CertificateAuthority, Issued},
    process::{Kind, conclavectl, free_ports},
};

/// The name of the application's user and of its role.
pub const APP: &str = "app";
pub const PASSWORD: &str = "correct-horse-battery";
/// The first key that the application may not use.
pub const FORBIDDEN_KEY: &str = "~";
/// The certificate that names no user.
pub const NAMELESS: &str = "nameless";

impl Cluster {
    /// Enables TLS with a new CA, and returns it. Its certificates are valid under every clock offset.
    pub fn secure_with_new_authority(&mut self, hosts: Vec<&'static str>) -> Result<CertificateAuthority> {
        let ca = CertificateAuthority::new(&self.dir, "authority", long_lived("").days)?;
        self.secure(&ca, &ca.issue("members", &CertOptions { hosts, ..long_lived("members") })?);
        Ok(ca)
    }

    /// Makes members require client certificates, and issues those of `root`, [`APP`] and [`NAMELESS`]. Returns their CA.
    pub fn require_certificates(&mut self) -> Result<CertificateAuthority> {
        if self.members[0].scheme != "https" {
            self.secure_with_new_authority(vec!["127.0.0.1"])?;
        }
        let ca = CertificateAuthority::new(&self.dir, "clients", long_lived("").days)?;
        for (file, user) in [("root", "root"), (APP, APP), (NAMELESS, "")] {
            ca.issue(file, &long_lived(user))?;
        }
        self.flags.extend(["--client-cert-auth".to_owned(), format!("--trusted-ca-file={}", ca.file.display())]);

        self.setting.certificates = Some(self.dir.clone());
        let root = self.certificate("root");
        self.members.iter_mut().for_each(|member| member.root_certificate.clone_from(&root));
        Ok(ca)
    }

    fn certificate(&self, name: &str) -> Option<PathBuf> {
        Some(self.setting.certificates.as_ref()?.join(name).with_extension("pem"))
    }

    /// Returns the flags with which conclavectl or a proxy presents the named certificate and verifies members.
    fn tls_flags(&self, name: &str) -> Vec<String> {
        let mut flags = Vec::new();
        if let Some(file) = self.certificate(name) {
            flags.extend([
                format!("--cert={}", file.display()),
                format!("--key={}", file.with_extension("key").display()),
            ]);
        }
        if self.members[0].scheme == "https" {
            flags.push(format!("--cacert={}", self.dir.join("authority.pem").display()));
        }
        flags
    }

    /// Creates the users `root` and [`APP`], and enables authentication.
    pub async fn enable_authentication(&self) -> Result<()> {
        for user in ["root", APP] {
            self.administer(async |admin| admin.add_user(user, Some(PASSWORD)).await).await?;
            self.administer(async |admin| admin.add_role(user).await).await?;
            self.administer(async |admin| admin.grant_role(user, user).await).await?;
        }
        let namespace = self.namespace();
        let own_keys = Keys::between(format!("{namespace}!"), format!("{namespace}{FORBIDDEN_KEY}"));
        for keys in [own_keys, Keys::prefix(format!("{SERVICE}/"))] {
            self.administer(async |admin| admin.grant_permission(APP, admin::Access::Readwrite, keys.clone()).await)
                .await?;
        }
        self.administer(async |admin| admin.enable_auth().await).await
    }

    /// Repeats a change until it has taken effect, since an election can leave its outcome unknown.
    pub(super) async fn administer(&self, change: impl AsyncFn(Admin) -> Result<(), Error>) -> Result<()> {
        eventually("administrative change", async || {
            let client = self.members[self.subject()].endpoint().library_client().await?;
            match change(client.admin()).await {
                Err(Error::Refused { text, .. }) if text.contains("already exists") || text.contains("not granted") => {
                    Ok(())
                }
                outcome => Ok(outcome?),
            }
        })
        .await
    }

    /// Returns the prefix that the route adds to the application's keys.
    #[must_use]
    pub fn namespace(&self) -> &'static str {
        if self.situation().route == Route::Proxy { "team/" } else { "" }
    }

    /// Connects the administrator to member `n`. The client sees the same keys as the application.
    pub async fn root(&self, n: usize) -> Result<Client> {
        Ok(self.members[n].endpoint().library_client().await?.namespace(self.namespace()))
    }

    /// Connects the application to the member under test.
    pub async fn app(&mut self) -> Result<Client> {
        self.app_endpoint(self.subject())?.library_client().await
    }

    /// Returns the application's way to member `n`. The first call starts that member's gateway or proxy.
    pub fn app_endpoint(&mut self, n: usize) -> Result<Endpoint> {
        let mut endpoint = self.direct_app_endpoint(n);
        let mut command = Command::new(Kind::Conclave.program()?);
        let ready = match self.situation().route {
            Route::Direct => return Ok(endpoint),
            Route::Gateway => {
                command.args(["gateway", "start", "--retry-delay=100ms"]);
                "ready to proxy client requests"
            }
            Route::Proxy => {
                command.args(["grpc-proxy", "start", "--advertise-client-url=", "--namespace", self.namespace()]);
                command.args(self.tls_flags(NAMELESS));
                endpoint.is_tls = false;
                endpoint.certificate = None;
                "started gRPC proxy"
            }
        };

        if let std::collections::btree_map::Entry::Vacant(route) = self.setting.routes.entry(n) {
            let (address, _) = free_ports()?;
            command.args([format!("--listen-addr={address}"), format!("--endpoints={}", endpoint.address)]);
            let mut process = Started::new(command)?;
            process.until(ready)?;
            route.insert((address, process));
        }
        Ok(Endpoint { address: self.setting.routes[&n].0.to_string(), ..endpoint })
    }

    pub(super) fn direct_app_endpoint(&self, n: usize) -> Endpoint {
        let member = self.members[n].endpoint();
        match self.situation().access {
            Access::Open => member,
            Access::Certificates => Endpoint { certificate: self.certificate(APP), ..member },
            Access::Passwords | Access::Changed | Access::Revoked => {
                let login = Some((APP.to_owned(), PASSWORD.to_owned()));
                Endpoint { certificate: self.certificate(NAMELESS), login, ..member }
            }
        }
    }

    /// Returns the administrator's conclavectl command for member `n`. It runs in [`Self::dir`].
    pub fn conclavectl(&self, n: usize, line: &str) -> Result<Command> {
        let member = &self.members[n];
        let mut command = Command::new(conclavectl()?);
        command.arg(format!("--endpoints={}://{}", member.scheme, member.client)).args(self.tls_flags("root"));
        command
            .args(["--dial-timeout=20s", "--command-timeout=20s"])
            .args(line.split_whitespace())
            .current_dir(&self.dir);
        Ok(command)
    }

    /// Returns the status code and the body of a page of member `n`.
    pub fn http_get(&self, n: usize, path: &str) -> Result<(u16, String)> {
        let member = &self.members[n];
        if member.scheme == "https" {
            let certificate = member.root_certificate.as_deref().map(Issued::from_file);
            let response = send_request(pki::open(member.client, certificate.as_ref())?, "GET", path, &[], "")?;
            return Ok((response.status, response.text()?));
        }
        let response = send_request(TcpStream::connect(member.client)?, "GET", path, &[], "")?;
        Ok((response.status, response.text()?))
    }
}

fn long_lived(common_name: &'static str) -> CertOptions {
    CertOptions { common_name, days: (-MAX_DAYS - 1, MAX_DAYS + 1), ..CertOptions::default() }
}
