//! Tokens and keys from a real Kubernetes API server.

use std::{fs, net::SocketAddr, process::Command};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use conclave_tests::{
    client::TIMEOUT,
    cluster::{Cluster, eventually_within},
    drop_in::Started,
    http1::Connection,
    issuer::{AUDIENCE, signed_part},
    pki,
    process::{Kind, Kubernetes, Options, Server, free_ports, kubernetes, root, skip},
    secured::TestCerts,
};
use ring::hmac;
use serde_json::{Value, json};

use super::{SUBJECT, as_root, assert_accepted, assert_refused, start, unbind, until_accepted};

const ISSUER: &str = "https://kubernetes.invalid";

struct ApiServer {
    address: SocketAddr,
    certs: TestCerts,
    store: Server,
}

impl ApiServer {
    /// Runs until the result is dropped. `key` names a file in `tests/testkeys`.
    async fn run(&self, key: &str) -> Result<Started> {
        let key = root().join("tests/testkeys").join(key);
        let users = self.certs.file("users");
        fs::write(&users, "secret,admin,admin,system:masters\n")?;
        let (unused, _) = free_ports()?;

        let mut command = Command::new(kubernetes(Kubernetes::V34)?.join("kube-apiserver"));
        command.args(["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"]);
        command.args(["--authorization-mode=RBAC", "--service-cluster-ip-range=10.97.0.0/16"]).args([
            format!("--etcd-servers={}", self.store.url()),
            format!("--secure-port={}", self.address.port()),
            format!("--tls-cert-file={}", self.certs.good.certificate.display()),
            format!("--tls-private-key-file={}", self.certs.good.key.display()),
            format!("--token-auth-file={}", users.display()),
            format!("--service-account-issuer={ISSUER}"),
            format!("--service-account-jwks-uri=https://{unused}/keys"),
            format!("--service-account-key-file={}", key.display()),
            format!("--service-account-signing-key-file={}", key.display()),
        ]);
        let mut process = Started::new(command)?;

        let ready = eventually_within(4 * TIMEOUT, "API server", async || self.call("GET", "/readyz", "")).await;
        if let Err(error) = ready {
            let _ = process.stop();
            return Err(error.context(process.log()));
        }
        Ok(process)
    }

    fn call(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let headers = [("Authorization", "Bearer secret"), ("Content-Type", "application/json")];
        let response = Connection::new(pki::open(self.address, None)?).call(method, path, &headers, body)?;
        ensure!(response.status < 300, "{path}: {}", response.text()?);
        response.text()
    }

    fn create(&self, collection: &str, name: &str) -> Result<String> {
        self.call("POST", &format!("/api/v1/{collection}"), &json!({ "metadata": { "name": name } }).to_string())
    }

    /// Without `audiences`, the token is meant for the API server.
    fn token(&self, account: &str, audiences: &[&str], hours: u32) -> Result<String> {
        let request = json!({ "spec": { "audiences": audiences, "expirationSeconds": hours * 3_600 } });
        let path = format!("/api/v1/namespaces/shop/serviceaccounts/{account}/token");
        let response: Value = serde_json::from_str(&self.call("POST", &path, &request.to_string())?)?;
        Ok(response["status"]["token"].as_str().context("no token")?.to_owned())
    }
}

#[tokio::test]
async fn only_the_bound_service_account_logs_in() -> Result<()> {
    if Command::new("micromamba").arg("--version").output().is_err() {
        skip("no micromamba: tokens are not tested with an API server");
        return Ok(());
    }

    let store = Server::start(Kind::Conclave, &Options::default())?;
    let api = ApiServer { address: free_ports()?.0, certs: TestCerts::new()?, store };
    let process = api.run("rsa.pem").await?;
    api.create("namespaces", "shop")?;
    for account in ["member", "we", "web", "web-2"] {
        api.create("namespaces/shop/serviceaccounts", account)?;
    }

    let own_token = api.certs.file("token");
    fs::write(&own_token, api.token("member", &[], 1)?)?;
    let files = format!("ca={},token={}", api.certs.ca.file.display(), own_token.display());
    let flag = format!("--oidc-issuer=kubernetes=https://{},audience={AUDIENCE},{files}", api.address);
    let mut cluster = start(ISSUER, &[&flag])?;
    let token = api.token("web", &[AUDIENCE], 1)?;
    until_accepted(&cluster, &token).await?;
    assert_accepted(&cluster, &api.token("web", &["vault", AUDIENCE], 24)?).await?;

    for (refused, cause) in [
        (api.token("web", &["vault"], 1)?, "lacks this cluster's audience"),
        (api.token("web", &[], 1)?, "lacks this cluster's audience"),
        (api.token("web", &[AUDIENCE], 26)?, "longer than max-lifetime"),
        (api.token("we", &[AUDIENCE], 1)?, "not bound"),
        (api.token("web-2", &[AUDIENCE], 1)?, "not bound"),
        (api.token("web", &[AUDIENCE, &"x".repeat(6_200)], 1)?, "larger than 8 KiB"),
    ] {
        assert_refused(&cluster, &refused, cause).await?;
    }
    for forged in forgeries(&api.token("web-2", &[AUDIENCE], 1)?)? {
        assert_refused(&cluster, &forged, "does not match the key").await?;
    }

    // The member restarts while the API server is down.
    drop(process);
    cluster.stop(0).await?;
    cluster.start_member(0).await?;
    assert_accepted(&cluster, &token).await?;

    // The API server returns with another key. The member cannot fetch that until its own token is renewed.
    let _process = api.run("ec256.pem").await?;
    let renewed = api.token("web", &[AUDIENCE], 1)?;
    assert_refused(&cluster, &renewed, "not among the issuer's keys").await?;
    fs::write(&own_token, api.token("member", &[], 1)?)?;
    until_accepted(&cluster, &renewed).await?;
    assert_refused(&cluster, &token, "not among the issuer's keys").await?;

    check_removals(&cluster, &renewed).await
}

/// Changes a token's subject to the bound one. The results have its old signature, none, and an HMAC of the public key.
fn forgeries(token: &str) -> Result<[String; 3]> {
    let parts: Vec<_> = token.split('.').collect();
    let header: Value = serde_json::from_slice(&BASE64.decode(parts[0])?)?;
    let mut claims: Value = serde_json::from_slice(&BASE64.decode(parts[1])?)?;
    claims["sub"] = json!(SUBJECT);

    let [altered, unsigned, symmetric] =
        ["RS256", "none", "HS256"].map(|name| signed_part(&json!({ "alg": name, "kid": header["kid"] }), &claims));
    let public_key = hmac::Key::new(hmac::HMAC_SHA256, &fs::read(root().join("tests/testkeys/rsa.pub.pem"))?);
    let tag = BASE64.encode(hmac::sign(&public_key, symmetric.as_bytes()));
    Ok([format!("{altered}.{}", parts[2]), format!("{unsigned}."), format!("{symmetric}.{tag}")])
}

/// The member has `token` in its cache.
async fn check_removals(cluster: &Cluster, token: &str) -> Result<()> {
    unbind(cluster, ISSUER)?;
    assert_refused(cluster, token, "not bound").await?;
    as_root(cluster, &format!("user bind web --issuer={ISSUER} --subject={SUBJECT}"))?;
    assert_accepted(cluster, token).await?;

    for line in ["user delete web", "user add web --no-password", "user grant-role web web"] {
        as_root(cluster, line)?;
        assert_refused(cluster, token, "not bound").await?;
    }
    Ok(())
}
