//! The same rules hold for the clients of every protocol.

mod anonymous_user;
mod clients;
mod floods;
mod policies;

use std::{net::SocketAddr, process::Command};

use anyhow::{Context, Result};
use conclave_tests::{
    client::Client,
    consul::Ports,
    http1::post,
    process::{Server, conclavectl, free_ports, succeed},
    zookeeper::{Session, request, start_member},
};
use conclave_wire::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use serde_json::{Value, json};
use tempfile::TempDir;

/// A member with every front end.
struct Member {
    server: Server,
    ports: Ports,
    xds: SocketAddr,
    zookeeper: SocketAddr,
    dir: TempDir,
}

/// A user's credentials in both forms. Empty while authentication is off.
#[derive(Clone, Default)]
struct Login {
    token: String,
    /// `USER:PASSWORD`
    pair: String,
}

fn json_lines(text: &str) -> impl Iterator<Item = Value> {
    text.lines().filter_map(|line| serde_json::from_str(line).ok())
}

impl Member {
    /// Creates the key `app/key`, the znode `/app` and the service `web`.
    async fn start(extra: &[&str]) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("users"), "app:pw\n")?;
        let ports = Ports::free()?;
        let (xds, _) = free_ports()?;
        let mut flags = ports.flags();
        flags.push(format!("--listen-xds-urls=http://{xds}"));
        flags.push(format!("--zookeeper-sasl-users-file={}/users", dir.path().display()));
        flags.push(format!("--audit-log={}/audit", dir.path().display()));
        flags.push(format!("--log-outputs=stderr,{}/log", dir.path().display()));
        let fixed = ["--enable-http-sd", "--registry-anonymous-user=app"];
        let flags = Vec::from_iter(flags.iter().map(String::as_str).chain(fixed).chain(extra.iter().copied()));
        let (server, zookeeper) = start_member(&flags).await?;
        ports.wait_until_writable()?;

        let member = Self { server, ports, xds, zookeeper, dir };
        member.put("app/key", 1).await?;
        Session::open(zookeeper).await?.succeed(&request::create("/app", b"x", request::PERSISTENT)).await?;
        let web =
            json!({ "Name": "web", "Address": "127.0.0.2", "Port": 80, "Check": { "TTL": "1h", "Status": "passing" } });
        ports.put("agent/service/register", &web.to_string())?;
        Ok(member)
    }

    /// Unlike [`Server::log`], this has every line that the member has written.
    fn log(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&std::fs::read(self.dir.path().join("log"))?).into_owned())
    }

    async fn grpc(&self) -> Result<Client> {
        Client::connect(&self.server.url()).await
    }

    async fn put(&self, key: &'static str, bytes: usize) -> Result<()> {
        let request = PutRequest { key: key.into(), value: vec![b'x'; bytes].into(), ..Default::default() };
        self.grpc().await?.kv.put(request).await?;
        Ok(())
    }

    /// Writes `count` endpoint records below `prefix` in one transaction.
    async fn put_endpoints(&self, prefix: &str, count: usize) -> Result<()> {
        let put = |port| {
            let value = json!({ "Addr": format!("127.0.0.3:{port}") }).to_string().into();
            let put = PutRequest { key: format!("{prefix}/{port}").into(), value, ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        self.grpc().await?.kv.txn(TxnRequest { success: (1..=count).map(put).collect(), ..Default::default() }).await?;
        // A consistent query waits for the catalog.
        self.ports.get("catalog/services").map(drop)
    }

    async fn ctl(&self, arguments: &str) -> Result<String> {
        let mut command = Command::new(conclavectl()?);
        command.args(["--endpoints", &self.server.url(), "--dial-timeout=30s", "--command-timeout=30s"]);
        command.args(arguments.split(' '));
        succeed(command).await
    }

    /// Enables authentication. The user `app` may use the keys below `app/`, and has `access` to all services.
    async fn enable_auth(&self, access: &str) -> Result<Login> {
        for command in [
            "user add root:pw",
            "user add app:pw",
            "role add app",
            "role grant-permission app readwrite app/ --prefix",
            &format!("role grant-permission app {access} */ --prefix"),
            "user grant-role app app",
            "auth enable",
        ] {
            self.ctl(command).await?;
        }
        self.log_in("app")
    }

    fn log_in(&self, user: &str) -> Result<Login> {
        let body = json!({ "name": user, "password": "pw" }).to_string();
        let response = post(self.server.client, "/v3/auth/authenticate", &[], &body)?.value()?;
        Ok(Login { token: response["token"].as_str().context("no token")?.to_owned(), pair: format!("{user}:pw") })
    }
}
