//! The same token works in every protocol, and on every member that knows its issuer.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{TIMEOUT, connect_tcp, in_time},
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    http1::Connection,
    issuer::Issuer,
    process::{Kind, free_ports, root},
    raw_codec::RawCodec,
};
use serde_json::{Value, json};

use super::{HOUR, SUBJECT, enable_auth, is_accepted_at, start, unbind};

#[tokio::test]
async fn every_front_end_follows_the_binding_beside_signed_tokens() -> Result<()> {
    const XDS: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
    let issuer = Issuer::new();
    let (consul, xds) = free_ports()?;
    let signed = format!("--auth-token=jwt,sign-method=ES256,priv-key={}/tests/testkeys/ec256.pem", root().display());
    let listeners = [format!("--listen-consul-urls=http://{consul}"), format!("--listen-xds-urls=http://{xds}")];
    let cluster = start(issuer.url(), &[&issuer.flag(), &signed, &listeners[0], &listeners[1]])?;
    let client = cluster.members[0].client;
    let token = issuer.token(SUBJECT, HOUR);
    let bearer = format!("Bearer {token}");

    let call = |address, request: &str, credential: (&str, &str), body: Value| {
        let (method, path) = request.split_once(' ').context("a method and a path")?;
        let headers = [credential, ("X-Conclave-Console", "1"), ("Content-Type", "application/json")];
        let connection = Connection::new(connect_tcp(address, TIMEOUT)?);
        anyhow::Ok(connection.call(method, path, &headers, &body.to_string())?.status)
    };
    let register =
        |name| call(consul, "PUT /v1/agent/service/register", ("X-Consul-Token", &token), json!({ "Name": name }));
    let statuses = || {
        // The key is `web/`.
        let range = || json!({ "key": "d2ViLw==" });
        anyhow::Ok([
            call(client, "POST /v3/kv/range", ("Authorization", &bearer), range())?,
            call(client, "POST /ui/api/Range", ("Grpc-Metadata-Token", &token), range())?,
            call(consul, "GET /v1/acl/token/self", ("Authorization", &bearer), Value::Null)?,
            register("web")?,
        ])
    };
    assert_eq!(statuses()?, [200; 4]);
    assert_eq!(register("billing")?, 403);

    let mut grpc = tonic::client::Grpc::new(tonic::transport::Endpoint::new(format!("http://{xds}"))?.connect().await?);
    let mut request = tonic::Request::new(futures::stream::pending());
    request.metadata_mut().insert("authorization", bearer.parse()?);
    grpc.ready().await?;
    let mut stream = grpc.streaming(request, XDS.parse()?, RawCodec).await?.into_inner();

    // Root does this with a token that the member has signed.
    unbind(&cluster, issuer.url())?;
    assert_eq!(statuses()?, [401, 403, 403, 403]);
    let ended = in_time("end of the xDS stream", stream.message()).await?;
    assert_eq!(ended.err().map(|status| status.code()), Some(tonic::Code::Unauthenticated));
    Ok(())
}

#[tokio::test]
async fn a_token_serves_as_the_password_of_its_own_user() -> Result<()> {
    let issuer = Issuer::new();
    let cluster = start(issuer.url(), &[&issuer.flag()])?;
    let token = issuer.token(SUBJECT, HOUR);
    Bare::new(cluster.members[0].client).succeed([&format!("--user=web:{token}"), "put", "web/key", "value"], "")?;

    let log_in = |name: &str, password: &str| {
        let headers = [("X-Conclave-Console", "1"), ("Content-Type", "application/json")];
        let body = json!({ "name": name, "password": password }).to_string();
        let connection = Connection::new(connect_tcp(cluster.members[0].client, TIMEOUT)?);
        connection.call("POST", "/ui/api/Authenticate", &headers, &body)?.value()
    };
    assert_eq!(log_in("web", &token)?["token"], token);
    let wrong_password = log_in("root", "wrong")?;
    assert_eq!(log_in("web", &issuer.token("stranger", HOUR))?, wrong_password);
    assert_eq!(log_in("root", &token)?, wrong_password);
    cluster.wait_for_log(0, "bound to another user").await
}

/// Only the replica knows the issuer. The leader stores the binding, and applies the replica's writes.
#[tokio::test]
async fn a_read_replica_accepts_tokens() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    let issuer = Issuer::new();
    cluster.start_members(&[0])?;
    let replica = cluster.plan_read_replica(0).await?;
    cluster.members[replica].flags.push(issuer.flag());
    cluster.start_member(replica).await?;
    enable_auth(&cluster, issuer.url())?;

    let token = issuer.token(SUBJECT, HOUR);
    let until_replica_accepts = async |expected: bool| {
        eventually("decision of the replica", async || {
            ensure!(is_accepted_at(cluster.members[replica].client, &token).await? == expected);
            Ok(())
        })
        .await
    };
    until_replica_accepts(true).await?;
    ensure!(!is_accepted_at(cluster.members[0].client, &token).await?);
    unbind(&cluster, issuer.url())?;
    until_replica_accepts(false).await
}
