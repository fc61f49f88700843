//! Runs the differential test against etcd, and validates the harness.

use anyhow::{Result, bail, ensure};
use conclave_tests::{
    differential::{Config, FLAGS, FLAGS_FOR_USERS, Mutation, run, run_users},
    process::{Kind, Options, Server},
};

fn start(kind: Kind) -> Result<Server> {
    Server::start(kind, &Options { flags: FLAGS.map(String::from).into(), ..Options::default() })
}

/// `CONCLAVE_SEED` chooses another script.
fn seed() -> u64 {
    std::env::var("CONCLAVE_SEED").map_or(1, |seed| seed.parse().expect("CONCLAVE_SEED is a number"))
}

/// Conclave must return the same responses as etcd.
#[tokio::test]
async fn conclave_equals_etcd() -> Result<()> {
    let (a, b) = (start(Kind::Etcd)?, start(Kind::Conclave)?);
    // Seed 1 is known to cover every case.
    let complete = seed() == 1;
    run(&Config { urls: [a.url(), b.url()], seed: seed(), ops: 10_000, mutation: None, complete }).await?;
    Ok(())
}

/// Compares permission checks and error texts, with authentication on and off.
#[tokio::test]
async fn permissions_match_etcd() -> Result<()> {
    let options = Options { flags: FLAGS_FOR_USERS.map(String::from).into(), ..Options::default() };
    let (a, b) = (Server::start(Kind::Etcd, &options)?, Server::start(Kind::Conclave, &options)?);
    let counts = run_users(&[a.url(), b.url()], seed(), 8_000).await?;
    for met in [
        "answered",
        "etcdserver: permission denied",
        "etcdserver: user name is empty",
        "etcdserver: invalid auth token",
        "etcdserver: authentication is not enabled",
        "etcdserver: authentication failed, invalid user ID or password",
        "etcdserver: invalid auth management",
        "etcdserver: root user does not have root role",
        "etcdserver: role name not found",
        "etcdserver: role is not granted to the user",
        "etcdserver: permission is not granted to the role",
        "etcdserver: permission not given",
        "auth: authentication failed, password was given for no password user",
    ] {
        ensure!(counts.get(met).is_some_and(|count| *count > 1), "{met:?} occurred too rarely: {counts:#?}");
    }
    Ok(())
}

/// Checks that the harness reports no false differences.
#[tokio::test]
#[ignore = "long: compares etcd with itself to validate the harness"]
async fn etcd_equals_etcd() -> Result<()> {
    let (a, b) = (start(Kind::Etcd)?, start(Kind::Etcd)?);
    run(&Config { urls: [a.url(), b.url()], seed: seed(), ops: 10_000, mutation: None, complete: false }).await?;
    Ok(())
}

/// Checks that the harness detects injected differences.
#[tokio::test]
#[ignore = "long: injects differences to validate the harness"]
async fn every_planted_mutation_is_found() -> Result<()> {
    let (a, b) = (start(Kind::Etcd)?, start(Kind::Etcd)?);
    for (n, mutation) in (0..).zip(Mutation::ALL) {
        // Mutations change replies, not servers, so one pair serves them all.
        let urls = [a.url(), b.url()];
        let config = Config { urls, seed: seed() + n, ops: 10_000, mutation: Some(mutation), complete: false };
        match run(&config).await {
            Err(found) if format!("{found:#}").contains(" differ") => {}
            Err(other) => return Err(other.context(format!("{mutation:?} failed for another reason"))),
            Ok(_) => bail!("{mutation:?} was not found"),
        }
    }
    Ok(())
}
