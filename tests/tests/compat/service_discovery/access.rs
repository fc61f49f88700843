//! Users, roles and rate limits apply to every front end.

use anyhow::{Result, ensure};
use conclave_tests::{drop_in::retry_until_ok, etcdctl::Bare};
use serde_json::json;

use super::{Member, expect_dig, get};

fn ctl(member: &Member, command: &str) -> Result<()> {
    let arguments = command.split(' ').chain(["--dial-timeout=30s", "--command-timeout=30s"]);
    Bare::new(member.server.client).succeed(arguments, "").map(drop)
}

/// Starts a member with the services `web` and `db`. The user `app` has `permission` on `web` only.
fn with_users(flags: &[&str], permission: &str) -> Result<Member> {
    let member = Member::start(&[flags, &["--bcrypt-cost=4"]].concat())?;
    member.register("web", "127.0.0.2")?;
    member.register("db", "127.0.0.3")?;
    let grant = format!("role grant-permission app {permission} web/ --prefix");
    for command in
        ["user add root:pw", "user add app:pw", "role add app", &grant, "user grant-role app app", "auth enable"]
    {
        ctl(&member, command)?;
    }
    Ok(member)
}

#[test]
fn callers_see_and_change_only_their_services() -> Result<()> {
    let member = with_users(&[], "readwrite")?;
    let (ports, client) = (member.ports, member.server.client);
    expect_dig(ports.dns, "web.service.conclave", "status: REFUSED")?;
    let basic = ("Authorization", "Basic YXBwOnB3");
    for header in [basic, ("Authorization", "Bearer app:pw"), ("X-Consul-Token", "app:pw")] {
        assert_eq!(get(ports.http, "/v1/catalog/services?token=", &[header])?, (200, r#"{"web":[]}"#.to_owned()));
    }
    let lists = ["/v1/health/state/any", "/v1/catalog/node/127.0.0.1", "/v1/agent/services"]
        .map(|path| (ports.http, path, 403));
    for (address, path, unauthenticated) in lists.into_iter().chain([(client, "/sd/prometheus", 401)]) {
        let (_, body) = get(address, path, &[basic])?;
        assert!(body.contains("127.0.0.2") && !body.contains("127.0.0.3"), "{path}: {body}");
        let (status, body) = get(address, path, &[])?;
        assert_eq!(status, if address == client { unauthenticated } else { 200 }, "{path}");
        assert!(!body.contains("127.0.0"), "{path}: {body}");
        assert_eq!(get(address, path, &[("Authorization", "Bearer app:wrong")])?.0, unauthenticated, "{path}");
    }
    assert_eq!(get(client, "/sd/prometheus?service=db", &[basic])?.0, 403);
    assert_eq!(ports.get("health/service/db?token=app:pw")?, json!([]));
    for (method, path, body, status) in [
        ("GET", "agent/service/127.0.0.3", "", 404),
        ("PUT", "agent/service/deregister/127.0.0.3", "", 403),
        ("PUT", "catalog/deregister", r#"{"Node":"127.0.0.1","ServiceID":"127.0.0.3"}"#, 403),
        ("PUT", "catalog/deregister", r#"{"Node":"127.0.0.1"}"#, 403),
        ("PUT", "agent/maintenance", "", 403),
        ("PUT", "catalog/register", r#"{"Node":"n","Address":"127.0.0.9"}"#, 403),
        ("GET", "agent/service/127.0.0.2", "", 200),
        ("PUT", "catalog/register", r#"{"Node":"n","Address":"127.0.0.9","Service":{"Service":"web"}}"#, 200),
        ("PUT", "agent/service/register", r#"{"Name":"db"}"#, 403),
        ("PUT", "agent/service/register", r#"{"Name":"web","ID":"127.0.0.3"}"#, 200),
        ("PUT", "agent/service/deregister/127.0.0.3", "", 200),
    ] {
        assert_eq!(
            ports.call(method, &format!("{path}?enable=true&token=app:pw"), body)?.status,
            status,
            "{path} {body}"
        );
    }
    assert_eq!(ports.get("catalog/services?token=root:pw")?, json!({ "consul": [], "db": [], "web": [] }));
    assert!(!member.server.log().contains("app:pw"));
    Ok(())
}

#[test]
fn the_anonymous_user_loses_access_when_its_role_is_revoked() -> Result<()> {
    let member = with_users(&["--registry-anonymous-user=app"], "read")?;
    let ports = member.ports;
    expect_dig(ports.dns, "web.service.conclave", "127.0.0.2")?;
    expect_dig(ports.dns, "db.service.conclave", "status: NXDOMAIN")?;
    assert_eq!(ports.call("PUT", "agent/service/register", r#"{"Name":"web"}"#)?.status, 403);
    let index = ports.call("GET", "health/service/web", "")?.ok()?.index;
    let mut watcher = member.block(&format!("health/service/web?index={index}"))?;
    ctl(&member, "--user=root:pw user revoke-role app app")?;
    ports.put("agent/service/register?token=root:pw", r#"{"Name":"web"}"#)?;
    assert_eq!(watcher.receive()?.ok()?.body, "[]");
    expect_dig(ports.dns, "web.service.conclave", "status: NXDOMAIN")
}

#[test]
fn the_rate_limit_of_a_user_applies() -> Result<()> {
    let member = with_users(&["--registry-anonymous-user=app", "--max-requests-per-user=1"], "read")?;
    for (address, path, status) in
        [(member.ports.http, "/v1/health/service/web", 500), (member.server.client, "/sd/prometheus", 429)]
    {
        retry_until_ok(|| {
            ensure!(get(address, path, &[])?.0 == status, "{path} is not limited");
            Ok(())
        })?;
    }
    retry_until_ok(|| expect_dig(member.ports.dns, "web.service.conclave", "status: REFUSED"))
}
