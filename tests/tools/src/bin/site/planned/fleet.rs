//! Starts a fleet: a pair of applications on each client, and a *pool* of Go applications in one process.
//!
//! The pool starts an application for each line of its input. They act and report as `applications` describes, and
//! put their name before each report.

use std::{io::Write, path::Path, process::Stdio};

use anyhow::{Context, Result};
use conclave_tests::{
    cluster::{Cluster, NAMELESS},
    process::Process,
};
use serde_json::json;

use crate::{
    Args,
    applications::{Application, Library, start_all, wait_for_locks},
    credentials, journal,
    machines::{APPLICATIONS, Machines},
    routes::{Route, start_agents},
    servers::System,
};

/// The pairs that have processes of their own.
const SEPARATE_PAIRS: [(Library, Route); 6] = [
    (Library::Rust, Route::List),
    (Library::Python, Route::List),
    (Library::Conclavectl, Route::List),
    (Library::EtcdGo, Route::List),
    (Library::Kazoo, Route::List),
    (Library::ConsulLock, Route::Agent),
];
/// Before an upgrade, the members check the password of every login, so more would time out.
const CONCURRENT_POOL_STARTS: usize = 12;

pub(super) struct Fleet {
    pub applications: Vec<Application>,
    _pool: Process,
    _agents: Vec<Process>,
}

impl Fleet {
    pub(super) async fn start(args: &Args, machines: &Machines, cluster: &Cluster, size: usize) -> Result<Self> {
        let mut applications = Vec::new();
        for pair in 0..size / 2 {
            let (library, route) = SEPARATE_PAIRS.get(pair).copied().unwrap_or((Library::Go, Route::List));
            applications.extend(Application::twins(library, route, pair));
        }
        for (number, application) in applications.iter_mut().enumerate() {
            application.user = (application.library.system() == System::Conclave).then(|| credentials::user(number));
        }

        let (separate, in_pool) = applications.split_at_mut(2 * SEPARATE_PAIRS.len());
        let pool = start_pool(in_pool, args, machines, cluster.dir()).await?;
        let agents = start_agents(machines, cluster, 0).await?;
        start_all(separate, args, machines, 0, cluster.dir()).await?;
        Ok(Self { applications, _pool: pool, _agents: agents })
    }
}

async fn start_pool(applications: &[Application], args: &Args, machines: &Machines, dir: &Path) -> Result<Process> {
    let mut command = machines.command(APPLICATIONS.start, &args.programs.pool, &dir.join("pool.log"))?;
    let mut pool = Process::spawn_group(command.current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::piped()))?;
    let journals = applications.iter().map(|application| (application.name.clone(), application.journal.clone()));
    journal::follow_many(journals.collect(), pool.stdout.take().expect("the output is piped"));

    let mut input = pool.stdin.take().expect("the input is piped");
    for batch in applications.chunks(CONCURRENT_POOL_STARTS) {
        for application in batch {
            let user = application.user.as_ref().context("an application of the pool has no user")?;
            let settings = json!({
                "name": application.name,
                "twin": application.twin,
                "service": application.service(),
                "endpoints": application.endpoints(0),
                "user": user,
                "files": {
                    "ca": "authority.pem",
                    "certificate": format!("{NAMELESS}.pem"),
                    "key": format!("{NAMELESS}.key"),
                    "password": credentials::password_file(user),
                },
            });
            input.write_all(format!("{settings}\n").as_bytes())?;
        }
        wait_for_locks(batch).await?;
    }
    Ok(pool)
}
