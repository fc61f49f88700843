//! The work that the control loop does outside the planner: passwords, ownership and the reporting of failures.

use anyhow::{Result, ensure};
use conclave_tests::{client::Client, cluster::eventually};
use conclave_wire::etcdserverpb as pb;
use serde_json::json;
use tonic::Code;

use super::{Release, writer::Writer};

/// Tries a password on a connection without a client certificate.
pub(super) async fn can_log_in(release: &Release, user: &str, password: &str) -> Result<bool> {
    let request = pb::AuthenticateRequest { name: user.to_owned(), password: password.to_owned() };
    eventually("response to a login", async || {
        match Client::connect(&release.cluster.url().await?).await?.auth.authenticate(request.clone()).await {
            Err(status) if status.code() == Code::InvalidArgument => Ok(false),
            response => Ok(response.map(|_| true)?),
        }
    })
    .await
}

pub(super) async fn passwords(release: &Release) -> Result<()> {
    release.secret("passwords", &json!({ "root": "of-root", "billing": "first" }))?;
    let mut values = json!({
        "replicas": 1, "auth": "Enabled", "tls": { "clientCertificates": "Optional" }, "users": { "billing": [] },
        "rootPasswordSecret": { "name": "passwords", "key": "root" },
        "passwordSecrets": { "billing": { "name": "passwords", "key": "billing" } },
    });
    release.install(&values).await?;
    ensure!(can_log_in(release, "root", "of-root").await? && can_log_in(release, "billing", "first").await?);

    release.kubectl("annotate secret passwords conclave.dev/apply-at-once=true")?;
    release.secret("passwords", &json!({ "root": "of-root", "billing": "second" }))?;
    release.until("to change a password", async || can_log_in(release, "billing", "second").await).await?;
    ensure!(!can_log_in(release, "billing", "first").await?, "the old password still works");

    release.kubectl("delete secret passwords")?;
    release.reports("ReconcileFailed").await?;
    ensure!(can_log_in(release, "billing", "second").await?, "a missing Secret locked a user out");

    (values["passwordSecrets"], values["rootPasswordSecret"]) = (json!({}), json!({}));
    release.install(&values).await?;
    ensure!(!can_log_in(release, "root", "of-root").await? && !can_log_in(release, "billing", "second").await?);

    // The rollout is held, so the Pod still accepts clients without a certificate.
    let held =
        json!({ "auth": "Disabled", "tls": { "clientCertificates": null }, "update": { "strategy": "Supervised" } });
    release.cluster.change(held).await?;
    release.reports("Progressing").await?;
    let range = pb::RangeRequest { key: "any".into(), ..Default::default() };
    let anonymous = Client::connect(&release.cluster.url().await?).await?.kv.range(range).await;
    ensure!(anonymous.as_ref().is_err_and(|status| status.message().contains("user name is empty")), "{anonymous:?}");

    release.kubectl("delete conclavecluster orders")?;
    release
        .kubectl("wait conclaveuser/billing --for=jsonpath={.status.conditions[0].reason}=NoCluster --timeout=2m")
        .map(drop)
}

pub(super) async fn conflicts(release: &Release) -> Result<()> {
    for name in ["orders", "orders-read"] {
        release.kubectl(&format!("create service clusterip {name} --tcp=80"))?;
    }
    let foreign = || release.kubectl("get service orders orders-read --output=yaml");
    let before = foreign()?;
    let values = json!({ "replicas": 1, "service": { "annotations": { "from-spec": "yes" } } });
    release.install_chart("conclave-cluster", &values, &[])?;
    release.kubectl("wait conclavecluster/orders --for=condition=Stalled --timeout=5m")?;
    release.reports("NameConflict").await?;
    ensure!(foreign()? == before, "a Service of another application was changed");
    ensure!(release.kubectl("events --types=Warning")?.contains("Service orders already exists"), "no warning");
    release.kubectl("delete service orders")?;
    release.reports("Serving").await?;

    let writer = Writer::start(release.target()).await?;
    release.kubectl("create quota no-balancers --hard=services.loadbalancers=0")?;
    release.kubectl("wait quota/no-balancers --for=jsonpath={.status.used}")?;
    release.cluster.change(json!({ "service": { "type": "LoadBalancer" } })).await?;
    release.reports("ReconcileFailed").await?;
    release.kubectl("delete pod orders-0")?;
    writer.progress().await?;

    release.kubectl("annotate service orders from-user=yes")?;
    release.cluster.change(json!({ "service": null })).await?;
    release.reports("Serving").await?;
    let annotations = release.kubectl("get service orders --output=jsonpath={.metadata.annotations}")?;
    ensure!(annotations.contains("from-user") && !annotations.contains("from-spec"), "{annotations}");

    release.cluster.change(json!({ "server": { "quotaBytes": 1 } })).await?;
    release.reports("NoSpace").await?;
    release.target().verify(&writer.acknowledged()).await.map(drop)
}
