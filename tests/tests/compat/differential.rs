//! The differential test, and the test of the differential test.

use std::sync::Mutex;

use anyhow::{Result, bail, ensure};
use conclave_tests::{
    differential::{Config, FLAGS, FLAGS_FOR_USERS, Mutation, run, run_users},
    process::{Kind, Options, Server},
};

/// Each test starts two servers and keeps them busy: one after the other gives clearer failures than all at once.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn start(kind: Kind) -> Result<Server> {
    Server::start(kind, &Options { flags: FLAGS.map(String::from).into(), ..Options::default() })
}

/// `CONCLAVE_SEED` chooses another script.
fn seed() -> u64 {
    std::env::var("CONCLAVE_SEED").map_or(1, |seed| seed.parse().expect("CONCLAVE_SEED is a number"))
}

/// The promise: what etcd answers, Conclave answers. 100,000 operations of a fresh script are `make verify`.
#[tokio::test]
async fn conclave_equals_etcd() -> Result<()> {
    let _alone = ONE_AT_A_TIME.lock();
    let (a, b) = (start(Kind::Etcd)?, start(Kind::Conclave)?);
    // The script of seed 1 is known to meet everything.
    let complete = seed() == 1;
    run(&Config { urls: [a.url(), b.url()], seed: seed(), ops: 10_000, mutation: None, complete }).await?;
    Ok(())
}

/// The same of users: who is refused what, and in which words, with authentication on and off.
#[tokio::test]
async fn users_have_the_same_rights() -> Result<()> {
    let _alone = ONE_AT_A_TIME.lock();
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
        ensure!(counts.get(met).is_some_and(|count| *count > 1), "{met:?} was hardly met: {counts:#?}");
    }
    Ok(())
}

/// The oracle agrees with itself: what the harness calls a difference is one.
#[tokio::test]
#[ignore = "long: the oracle against itself, to judge the test"]
async fn etcd_equals_etcd() -> Result<()> {
    let _alone = ONE_AT_A_TIME.lock();
    let (a, b) = (start(Kind::Etcd)?, start(Kind::Etcd)?);
    run(&Config { urls: [a.url(), b.url()], seed: seed(), ops: 10_000, mutation: None, complete: false }).await?;
    Ok(())
}

/// A harness earns trust by catching what was put in on purpose.
#[tokio::test]
#[ignore = "long: planted differences, to judge the test"]
async fn every_planted_mutation_is_found() -> Result<()> {
    let _alone = ONE_AT_A_TIME.lock();
    let (a, b) = (start(Kind::Etcd)?, start(Kind::Etcd)?);
    for (n, mutation) in (0..).zip(Mutation::ALL) {
        // Mutations change replies, not servers, so one pair serves them all.
        let urls = [a.url(), b.url()];
        let config = Config { urls, seed: seed() + n, ops: 10_000, mutation: Some(mutation), complete: false };
        match run(&config).await {
            Err(found) if format!("{found:#}").contains(" differ") => {}
            Err(other) => return Err(other.context(format!("{mutation:?} ended in another way"))),
            Ok(_) => bail!("{mutation:?} was not found"),
        }
    }
    Ok(())
}
