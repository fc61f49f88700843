//! `--anonymous-user` serves gRPC and JSON calls without credentials, and opens nothing else.

use std::{cell::Cell, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_api::Protocol;
use conclave_client::{Keys, Options};
use conclave_tests::{
    client::{Client, in_time, wait_for_keys},
    cluster::eventually,
    http1::post,
    pki,
    process::{Kind, Process, free_ports},
    secured::{TestCerts, secure},
};
use conclave_wire::{etcdserverpb as pb, v3lockpb};
use futures::future::try_join_all;
use tonic::Code;

use super::{
    Login, Member,
    clients::{Answer, RANGE, get, grpc},
};

const AS_ROOT: &str = "--anonymous-user=root";
const NO_USER: &str = "etcdserver: user name is empty";

const CONSUL_REQUESTS: [(&str, &str, &str); 15] = [
    ("GET", "catalog/services", ""),
    ("GET", "health/service/web", ""),
    ("GET", "agent/services", ""),
    ("GET", "kv/setting?raw", ""),
    ("GET", "kv/?keys", ""),
    ("GET", "session/list", ""),
    ("GET", "acl/tokens", ""),
    ("PUT", "txn", r#"[{"KV":{"Verb":"get","Key":"setting"}}]"#),
    ("PUT", "kv/setting", "changed"),
    ("DELETE", "kv/setting", ""),
    ("PUT", "session/create", "{}"),
    ("PUT", "agent/check/fail/service:web", ""),
    ("PUT", "agent/service/maintenance/web?enable=true", ""),
    ("PUT", "agent/service/register", r#"{"Name":"intruder"}"#),
    ("PUT", "agent/service/deregister/web", ""),
];
const CONSOLE_CALLS: [(&str, &str); 8] = [
    ("Overview", "{}"),
    ("ListKeys", "{}"),
    ("ListServices", "{}"),
    ("Znodes", r#"{"path":"/"}"#),
    ("Range", r#"{"key":"YXBwL2tleQ=="}"#),
    ("Txn", r#"{"success":[{"request_put":{"key":"YQ=="}}]}"#),
    ("UserList", "{}"),
    ("RoleAdd", r#"{"name":"intruder"}"#),
];

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

impl Member {
    /// Describes the answers to a caller without credentials, from everything but gRPC and JSON on the client port.
    async fn answers_of_other_protocols(&self) -> Result<Vec<String>> {
        let nobody = Login::default();
        let mut answers = Vec::new();
        for protocol in Protocol::ALL.into_iter().filter(|known| !matches!(known, Protocol::Grpc | Protocol::Json)) {
            answers.push(format!("{protocol:?}: {:?}", self.read(protocol, &nobody).await.ok()));
        }
        for (port, address) in [("peer", self.server.peer), ("xDS", self.xds), ("Consul", self.ports.http)] {
            let answer = in_time(port, grpc(address, RANGE, &get("app/key"), &nobody)).await?;
            ensure!(answer.ok() != Some(Answer::Served), "the {port} port serves gRPC");
        }
        for path in ["/v3/kv/range", "/members/hashkv"] {
            answers.push(format!("peer {path}: {}", post(self.server.peer, path, &[], "{}")?.status));
        }

        for (method, path, body) in CONSUL_REQUESTS {
            let reply = self.ports.call(method, path, body)?;
            let shown = ["web", "setting", "secret"].map(|text| reply.body.contains(text));
            answers.push(format!("{method} {path}: {} {shown:?}", reply.status));
        }
        for (name, body) in CONSOLE_CALLS {
            let path = format!("/ui/api/{name}");
            let headers = [("host", "localhost"), ("x-conclave-console", "1")];
            let reply = post(self.server.client, &path, &headers, body)?.text()?;
            ensure!(reply.contains(NO_USER), "{path}: {reply}");
        }
        Ok(answers)
    }
}

#[tokio::test]
async fn no_other_protocol_gets_the_anonymous_user() -> Result<()> {
    for registry_user in ["--registry-anonymous-user=", "--registry-anonymous-user=app"] {
        let mut answers = Vec::new();
        for flag in ["--anonymous-user=", AS_ROOT] {
            let member = Member::start(&["--bcrypt-cost=4", registry_user, flag]).await?;
            member.ports.put("kv/setting", "secret")?;
            member.enable_auth("read").await?;

            for protocol in [Protocol::Grpc, Protocol::Json] {
                let is_served = member.read(protocol, &Login::default()).await.ok() == Some(Answer::Served);
                assert_eq!(is_served, flag == AS_ROOT, "{protocol:?} with {flag}");
            }
            answers.push(member.answers_of_other_protocols().await?);
        }
        assert_eq!(answers[0], answers[1], "{registry_user}");
    }
    Ok(())
}

#[tokio::test]
async fn credentials_never_fall_back_to_the_anonymous_user() -> Result<()> {
    let member = Member::start(&["--bcrypt-cost=4", AS_ROOT]).await?;
    let app = member.enable_auth("read").await?;
    let (proxy, _) = free_ports()?;
    let arguments = format!("grpc-proxy start --listen-addr={proxy} --endpoints={}", member.server.client);
    let log = member.dir.path().join("proxy");
    let _proxy = Process::spawn_logged(Command::new(Kind::Conclave.program()?).args(arguments.split(' ')), &log)?;
    eventually("the proxy", async || grpc(proxy, RANGE, &get("other"), &Login::default()).await).await?;

    let invalid = Login { token: "invalid.1".to_owned(), ..Login::default() };
    for address in [member.server.client, proxy] {
        assert_eq!(grpc(address, RANGE, &get("other"), &Login::default()).await?, Answer::Served);
        assert_eq!(grpc(address, RANGE, &get("other"), &app).await?, Answer::Denied);
        assert_eq!(grpc(address, RANGE, &get("other"), &invalid).await?, Answer::Denied);
    }
    assert_eq!(member.read(Protocol::Json, &invalid).await?, Answer::Denied);
    Ok(())
}

#[tokio::test]
async fn a_client_that_was_kept_out_before_is_not_anonymous() -> Result<()> {
    let certs = TestCerts::new()?;
    let mut flags = certs.flags("", &certs.good, true);
    flags.extend(["--client-cert-optional", "--bcrypt-cost=4", AS_ROOT].map(str::to_owned));
    let server = secure(Kind::Conclave, flags)?;
    let mut root = Client::from_channel(pki::connect(server.client, Some(&certs.of_user("root")?)).await?);
    root.auth.user_add(pb::AuthUserAddRequest { name: "root".into(), ..Default::default() }).await?;
    root.auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await?;
    root.auth.auth_enable(pb::AuthEnableRequest {}).await?;

    let mut uncertified = Client::from_channel(pki::connect(server.client, None).await?);
    assert_eq!(uncertified.kv.range(get("key")).await.err().context("served")?.message(), NO_USER);
    let mut app = Client::from_channel(pki::connect(server.client, Some(&certs.of_user("app")?)).await?);
    assert_eq!(app.kv.range(get("key")).await.err().context("served")?.code(), Code::PermissionDenied);
    Ok(())
}

#[tokio::test]
async fn anonymous_calls_have_the_present_rights_of_their_user() -> Result<()> {
    let member = Member::start(&["--bcrypt-cost=4", "--anonymous-user=app"]).await?;
    member.enable_auth("read").await?;
    let mut client = member.grpc().await?;
    client.kv.put(put("app/key")).await?;
    assert_eq!(client.kv.put(put("other")).await.err().context("written")?.code(), Code::PermissionDenied);

    let (requests, mut responses) = client.watch_stream();
    let create = pb::WatchCreateRequest { key: "app/key".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    requests.send(pb::WatchRequest { request_union }).await?;
    ensure!(responses.message().await?.is_some_and(|response| response.created && !response.canceled));

    member.ctl("--user=root:pw user delete app").await?;
    member.ctl("--user=root:pw put app/key secret").await?;
    let ended = in_time("the end of the watch", responses.message()).await?;
    assert_eq!(ended.err().context("the watch continues")?.code(), Code::Unavailable);
    let grant = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await;
    assert_eq!(grant.err().context("granted")?.message(), NO_USER);

    let status = member.ctl("--user=root:pw status").await?;
    ensure!(status.contains("but that user does not exist"), "{status}");
    Ok(())
}

#[tokio::test]
async fn no_write_or_wait_fails_while_authentication_is_enabled_and_users_are_added() -> Result<()> {
    let member = Member::start(&["--bcrypt-cost=4", AS_ROOT]).await?;
    let observer = Options::new([member.server.url()]).connect().await?;
    let mut client = member.grpc().await?;
    let lock = v3lockpb::LockRequest { name: "job".into(), lease: 0 };
    let held = client.lock.lock(lock.clone()).await?.into_inner();
    let mut contender = client.clone();
    let waiter = tokio::spawn(async move { contender.lock.lock(lock).await });
    wait_for_keys(&observer, "job/", 2).await?;

    // With many writes in flight, some are admitted before each change and applied after it.
    let is_done = Cell::new(false);
    let write = async |mut client: Client| {
        while !is_done.get() {
            client.kv.put(put("counter")).await?;
        }
        anyhow::Ok(())
    };
    let change = async {
        member.enable_auth("read").await?;
        member.ctl("user add billing:pw").await?;
        member.ctl("user grant-role billing app").await?;
        is_done.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all((0..32).map(|_| write(client.clone()))), change)?;

    observer.delete(&Keys::one(held.key)).await?;
    in_time("the lock", waiter).await???;
    Ok(())
}
