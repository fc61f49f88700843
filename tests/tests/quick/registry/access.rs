//! Permissions and limits.

use anyhow::Result;
use conclave_client::{
    Client, Code, Keys,
    admin::Access,
    registry::{Health, InstanceCheck, ServiceInstance},
};
use conclave_tests::cluster::Cluster;

use super::{ALLOW_PROBES, assert_rejected, frequent, options, passing_ttl, start, wait_for_health, web};

/// Adds the user `app`, which may use these prefixes, enables authentication and returns a client of `root`.
pub(super) async fn enable_auth(cluster: &Cluster, client: &Client, prefixes: &[&'static str]) -> Result<Client> {
    let admin = client.admin();
    for name in ["root", "app"] {
        admin.add_user(name, Some("secret")).await?;
        admin.add_role(name).await?;
        admin.grant_role(name, name).await?;
    }
    for prefix in prefixes {
        admin.grant_permission("app", Access::Readwrite, Keys::prefix(*prefix)).await?;
    }
    admin.enable_auth().await?;
    Ok(options(cluster).user("root", "secret").connect().await?)
}

#[tokio::test]
async fn a_user_sees_and_changes_only_its_own_services() -> Result<()> {
    let (cluster, client) = start(1, &["--bcrypt-cost=4"]).await?;
    client.registry().register(ServiceInstance { service: "db".into(), ..web("a", []) }).await?;
    enable_auth(&cluster, &client, &["web/", "conclave/"]).await?;
    let app = options(&cluster).user("app", "secret").connect().await?;
    app.registry().register(web("a", [passing_ttl(1_000)])).await?;
    wait_for_health(&app, &[Health::Critical]).await?;
    assert_eq!(app.registry().services().await?.iter().map(|service| &service.name).collect::<Vec<_>>(), ["web"]);
    assert_rejected(app.registry().instances("db").await, Code::PermissionDenied, "");
    assert_rejected(app.registry().instance("db", "a").deregister().await, Code::PermissionDenied, "");
    assert_rejected(app.registry().expose("web", "db").await, Code::PermissionDenied, "");
    assert_rejected(app.put("conclave/registry/db/b", "{}").await, Code::PermissionDenied, "");
    Ok(())
}

#[tokio::test]
async fn registry_limits_reject_only_growth() -> Result<()> {
    let (cluster, client) = start(1, &[ALLOW_PROBES, "--registry-max-instances=2", "--registry-max-probes=1"]).await?;
    let (registry, listener) = (client.registry(), std::net::TcpListener::bind("127.0.0.1:0")?);
    let probed =
        |id, address: std::net::SocketAddr| web(id, [InstanceCheck { tcp: address.to_string(), ..frequent() }]);
    assert_rejected(
        registry.register(probed("a", cluster.members[0].peer)).await,
        Code::FailedPrecondition,
        "port of this cluster",
    );
    registry.register(probed("a", listener.local_addr()?)).await?;
    assert_rejected(
        registry.register(probed("b", listener.local_addr()?)).await,
        Code::ResourceExhausted,
        "--registry-max-probes=1",
    );
    registry.register(web("b", [])).await?;
    assert_rejected(registry.register(web("c", [])).await, Code::ResourceExhausted, "--registry-max-instances=2");
    registry.register(ServiceInstance { port: 81, ..probed("a", listener.local_addr()?) }).await?;
    Ok(())
}
