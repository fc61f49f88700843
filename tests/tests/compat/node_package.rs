//! Runs the tests of `clients/node` on the package as `npm pack` makes it. `example_leaders` has the failure scenarios.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};
use conclave_tests::{
    pki::CertificateAuthority,
    process::{Kind, conclavectl, run_within},
    secured::{Ctl, TestCerts, secure},
};

use super::third_party_clients::foreign;

const USERS: &[&str] = &[
    "user add root --no-password",
    "user grant-role root root",
    "user add alice --new-user-password=won:der",
    "role add jobs",
    "role grant-permission jobs readwrite jobs/ --prefix",
    "user grant-role alice jobs",
    "auth enable",
];

fn run_package_tests(kind: Kind) -> Result<()> {
    let Some(launcher) = foreign("guide-node")? else { return Ok(()) };
    let certs = TestCerts::new()?;
    let other_ca = CertificateAuthority::new(certs.dir.path(), "other", (-1, 30))?;
    let mut flags = certs.flags("", &certs.good, true);
    flags.push("--bcrypt-cost=4".to_owned());
    let server = secure(kind, flags)?;
    let root = certs.of_user("root")?;
    Ctl::new(server.client, &certs, Some(&root)).all(USERS)?;

    let mut command = Command::new(launcher);
    command.arg("package.test.js").env("CONCLAVECTL", conclavectl()?).env("OTHER_CA", &other_ca.file);
    command.env("ETCDCTL_ENDPOINTS", format!("https://{}", server.client)).env("ETCDCTL_CACERT", &certs.ca.file);
    command.env("ETCDCTL_CERT", &root.certificate).env("ETCDCTL_KEY", &root.key);
    let ended = run_within(command, Duration::from_secs(180))?;
    ensure!(ended.status.success() && ended.stdout.contains("fail 0"), "{}{}", ended.stdout, ended.stderr);
    Ok(())
}

#[test]
fn the_node_package_passes_its_tests() -> Result<()> {
    run_package_tests(Kind::Conclave)
}

#[test]
#[ignore = "long: repeats the package's tests"]
fn the_node_package_passes_its_tests_on_etcd() -> Result<()> {
    run_package_tests(Kind::Etcd)
}
