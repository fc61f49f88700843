//! Logins with the tokens of an OpenID Connect issuer.

mod front_ends;
mod key_sources;
mod refusals;
mod service_accounts;
mod shared_names;
mod site;
mod streams;

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    http1::get,
    process::Kind,
};
use conclave_wire::etcdserverpb as pb;

const SUBJECT: &str = "system:serviceaccount:shop:web";
const HOUR: Duration = Duration::from_secs(3_600);
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// Starts one member, on which [`SUBJECT`] of `issuer` is bound to the user `web`.
fn start(issuer: &str, flags: &[&str]) -> Result<Cluster> {
    let flags = flags.iter().chain(&["--bcrypt-cost=4"]).map(ToString::to_string).collect();
    let cluster = Cluster::unproxied(Kind::Conclave, 1, flags)?;
    enable_auth(&cluster, issuer)?;
    Ok(cluster)
}

fn enable_auth(cluster: &Cluster, issuer: &str) -> Result<()> {
    for line in [
        "user add root:pw",
        "user add web --no-password",
        "role add web",
        "role grant-permission web --prefix readwrite web/",
        "user grant-role web web",
        &format!("user bind web --issuer={issuer} --subject={SUBJECT}"),
        "auth enable",
    ] {
        Bare::conclavectl(cluster.members[0].client)?.succeed(line.split(' '), "")?;
    }
    Ok(())
}

fn as_root(cluster: &Cluster, line: &str) -> Result<String> {
    Bare::conclavectl(cluster.members[0].client)?.succeed(["--user=root:pw"].into_iter().chain(line.split(' ')), "")
}

fn unbind(cluster: &Cluster, issuer: &str) -> Result<String> {
    as_root(cluster, &format!("user unbind web --issuer={issuer} --subject={SUBJECT}"))
}

fn doctor(cluster: &Cluster) -> Result<String> {
    Ok(Bare::conclavectl(cluster.members[0].client)?.run(&["--user=root:pw", "doctor"], "")?.out)
}

/// Returns the first sample whose line begins with `series`.
fn metric(cluster: &Cluster, series: &str) -> Result<u64> {
    let (_, page) = get(cluster.members[0].client, "/metrics")?;
    let sample = page.lines().find(|line| line.starts_with(series)).and_then(|line| line.rsplit(' ').next());
    Ok(sample.with_context(|| format!("{series} is missing"))?.parse()?)
}

fn with_token<T>(token: &str, message: T) -> Result<tonic::Request<T>> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", token.parse()?);
    Ok(request)
}

/// Tries a write. Fails if a refusal says any more than that the token is invalid.
async fn is_accepted_at(address: SocketAddr, token: &str) -> Result<bool> {
    let put = with_token(token, pb::PutRequest { key: "web/probe".into(), ..Default::default() })?;
    let Err(status) = Client::connect(&format!("http://{address}")).await?.kv.put(put).await else { return Ok(true) };
    ensure!((status.code(), status.message()) == (tonic::Code::Unauthenticated, INVALID_TOKEN), "{status}");
    Ok(false)
}

async fn assert_accepted(cluster: &Cluster, token: &str) -> Result<()> {
    ensure!(is_accepted_at(cluster.members[0].client, token).await?, "{token} was refused:\n{}", cluster.logs());
    Ok(())
}

/// Also checks that the log has the `cause`, and no part of the token.
async fn assert_refused(cluster: &Cluster, token: &str, cause: &str) -> Result<()> {
    ensure!(!is_accepted_at(cluster.members[0].client, token).await?, "accepted despite {cause:?}: {token}");
    cluster.wait_for_log(0, cause).await?;
    let log = cluster.server(0)?.log();
    ensure!(token.split('.').all(|part| part.is_empty() || !log.contains(part)), "{log}");
    Ok(())
}

async fn until_accepted(cluster: &Cluster, token: &str) -> Result<()> {
    eventually("accepted token", async || assert_accepted(cluster, token).await).await
}

async fn until_refused(cluster: &Cluster, token: &str, cause: &str) -> Result<()> {
    eventually("refused token", async || assert_refused(cluster, token, cause).await).await
}
