//! Permissions for a timeline and its parts.

use anyhow::{Context, Result, ensure};
use conclave_client::{Options, Session};
use conclave_state::state::LEVEL;
use conclave_tests::{
    cluster::{APP, Cluster, PASSWORD},
    http1,
    pki::{CertOptions, CertificateAuthority},
    process::Kind,
};

use super::{PATIENT, hold_once, only_span, present, refuse, run};

const PEER_PAGE: &str = "/members/timeline";

#[tokio::test]
async fn a_reader_sees_only_its_names_and_only_root_sees_addresses_and_who_deleted() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &["--bcrypt-cost=4"]).await?;
    cluster.wait_for_feature_level(LEVEL).await?;
    // The application may use all keys before `~`.
    hold_once(&cluster, 0, "~secret").await?;
    cluster.enable_authentication().await?;
    let [root, app] = ["root", APP].map(|user| format!("--user={user}:{PASSWORD}"));

    let client = Options::new(cluster.urls()).user(APP, PASSWORD).connect().await?;
    let session = Session::begin(&client, PATIENT).await?;
    let _guard = session.mutex("jobs").lock().await?;
    let held = present().await;
    run(&cluster, 0, &format!("del --prefix jobs/ {root}")).await?;

    let for_root = only_span(&cluster, 0, &format!("jobs {root}")).await?;
    assert_eq!(for_root["ending"]["by"]["user"], "root");
    for address in [&for_root["client"]["address"], &for_root["ending"]["by"]["address"]] {
        ensure!(address.as_str().context("no address")?.starts_with("127.0.0.1"), "{for_root}");
    }
    let for_app = only_span(&cluster, 0, &format!("jobs {app}")).await?;
    assert_eq!([&for_app["client"]["user"], &for_app["ending"]["cause"]], [APP, "deleted"]);
    assert_eq!(for_app["client"]["pid"], std::process::id());
    for flags in ["-w json", "-w simple", &format!("--at={held}")] {
        let shown = run(&cluster, 0, &format!("timeline jobs {flags} {app}")).await?.stdout;
        ensure!(shown.contains("deleted") && !shown.contains("127.0.0.1") && !shown.contains("root"), "{shown}");
    }
    ensure!(run(&cluster, 0, &format!("get --prefix jobs/ --at={held} {app}")).await?.stdout.starts_with("jobs/"));

    only_span(&cluster, 0, &format!("~secret {root}")).await?;
    for name in ["~secret", "~unused"] {
        refuse(&cluster, 0, &format!("timeline {name} {app}"), "permission denied").await?;
    }
    refuse(&cluster, 0, "timeline jobs", "user name is empty").await?;
    run(&cluster, 0, &format!("user revoke-role {APP} {APP} {root}")).await?;
    refuse(&cluster, 0, &format!("timeline jobs {app}"), "permission denied").await?;

    assert_eq!(http1::get(cluster.members[0].peer, PEER_PAGE)?.0, 403);
    Ok(())
}

#[tokio::test]
async fn the_peer_page_is_closed_if_clients_need_certificates() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    let authority = CertificateAuthority::new(cluster.dir(), "clients", (-1, 1))?;
    let issued = authority.issue("member", &CertOptions::default())?;
    let client_url = format!("https://{}", cluster.members[0].client);
    cluster.flags.extend([
        format!("--listen-client-urls={client_url}"),
        format!("--advertise-client-urls={client_url}"),
        format!("--cert-file={}", issued.certificate.display()),
        format!("--key-file={}", issued.key.display()),
        format!("--trusted-ca-file={}", authority.file.display()),
        "--client-cert-auth".to_owned(),
    ]);
    cluster.start_member(0).await?;

    assert_eq!(http1::get(cluster.members[0].peer, PEER_PAGE)?.0, 403);
    Ok(())
}
