//! Tests the PostgreSQL example of two-phase commit, with two databases on one real server.

mod fencing;
#[path = "../../../client/examples/postgres/participant.rs"]
mod participant;

use std::{future::pending, path::PathBuf, process::Command, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use conclave_client::{
    Options, Session, SessionOptions,
    commit::{Participant, Stage, TwoPhase, TwoPhaseOptions, resolve_in_doubt},
    store::BoxFuture,
};
use conclave_tests::{
    drop_in::Started,
    process::{Kind, Server, installed, run_to_end, stdout_of, succeed},
};
use participant::Postgres;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::Notify;

use super::examples::example;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Quotes, a backslash and the syntax of a variable, all of which must reach the server as text.
const ODD_ID: &str = r#"o'brien\ "x" :id"#;

/// A PostgreSQL server that listens only on a socket in its own directory.
struct Site {
    programs: PathBuf,
    server: Option<Started>,
    dir: TempDir,
}

impl Site {
    fn start() -> Result<Self> {
        let programs = installed("scripts/setup.sh", &["postgres"])?;
        let mut site = Self { programs, server: None, dir: tempfile::tempdir()? };
        let mut initdb = site.command("initdb");
        initdb.args(["--no-sync", "--no-locale", "--auth=trust", "--username=postgres"]);
        stdout_of(initdb)?;

        let mut postgres = site.command("postgres");
        postgres.args(["--listen_addresses=", "--port=5432", "--fsync=off", "--max_prepared_transactions=10", "-k"]);
        postgres.arg(site.dir.path());
        site.server.insert(Started::new(postgres)?).until("ready to accept connections")?;
        Ok(site)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("env");
        // PostgreSQL refuses to run as root.
        if rustix::process::geteuid().is_root() {
            command.args(["unshare", "--map-user=65534", "--map-group=65534"]);
        }
        command.arg(self.programs.join(program)).env("PGDATA", self.dir.path().join("data"));
        command
    }

    fn connection(&self, database: &str) -> String {
        format!("host={} port=5432 user=postgres dbname={database}", self.dir.path().display())
    }

    async fn open(&self, database: &str) -> Result<Arc<Postgres>> {
        let opened = Postgres::open(&self.programs.join("psql"), &self.connection(database)).await;
        opened.map(Arc::new).map_err(anyhow::Error::msg)
    }

    /// Runs the example, and returns what it prints.
    async fn transfer(&self, store: &Server, id: &str, amount: &str) -> Result<String> {
        let mut command = Command::new(example("postgres")?);
        command.args([&self.connection("east"), &self.connection("west")]).args([id, amount]);
        command.env("CONCLAVE", store.url()).env("PATH", &self.programs);
        succeed(command).await
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // A server that is killed leaves its shared memory behind.
        let mut stop = self.command("pg_ctl");
        stop.args(["stop", "--mode=immediate"]);
        let _ = run_to_end(stop);
    }
}

/// A database that is never sent one stage, as if the coordinator had crashed before. `Prepared` withholds its vote.
struct Interrupted {
    database: Arc<Postgres>,
    at: Stage,
    reached: Notify,
}

impl Interrupted {
    async fn pass(&self, stage: Stage) {
        if stage == self.at {
            self.reached.notify_one();
            pending::<()>().await;
        }
    }
}

impl Participant for Interrupted {
    fn prepare<'a>(&'a self, id: &'a str, work: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            self.database.prepare(id, work).await?;
            self.pass(Stage::Prepared).await;
            Ok(())
        })
    }

    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        Box::pin(async move {
            self.pass(goal).await;
            self.database.advance(id, goal).await
        })
    }
}

fn add(amount: i64) -> Value {
    json!({ "account": "anna", "amount": amount })
}

#[tokio::test]
async fn two_databases_of_one_server_commit_together() -> Result<()> {
    let site = Site::start()?;
    let store = Server::start(Kind::Conclave, &Default::default())?;
    let admin = site.open("postgres").await?;
    admin.query("CREATE DATABASE east; CREATE DATABASE west;", &[]).await.map_err(anyhow::Error::msg)?;

    assert_eq!(site.transfer(&store, ODD_ID, "30").await?.trim(), "Committed east=70 west=130");
    let overdrawn = site.transfer(&store, "too much", "71").await?;
    assert!(overdrawn.starts_with("Aborted east=70 west=130") && overdrawn.contains("check constraint"), "{overdrawn}");

    let east = site.open("east").await?;
    let west = site.open("west").await?;
    late_and_repeated_calls_change_nothing(&east, &west).await.map_err(anyhow::Error::msg)?;
    interrupted_transfers_are_recovered(&store, &east, &west).await?;

    // The ID has run before, so it moves no more money.
    assert_eq!(site.transfer(&store, ODD_ID, "30").await?.trim(), "Committed east=66 west=134");
    assert_eq!(admin.query("SELECT count(*) FROM pg_prepared_xacts", &[]).await.as_deref(), Ok("0"));
    Ok(())
}

/// Moves 1 from east to west.
async fn late_and_repeated_calls_change_nothing(east: &Postgres, west: &Postgres) -> Result<(), String> {
    assert_eq!(east.advance("overtaken", Stage::Precommitted).await?, Stage::Begun);
    assert_eq!(east.advance("overtaken", Stage::Aborted).await?, Stage::Aborted);
    assert_eq!(east.prepare("overtaken", &add(-1)).await, Err("it was aborted already".to_owned()));
    assert_eq!(east.advance("overtaken", Stage::Committed).await?, Stage::Aborted);
    assert!(east.prepare("nobody", &json!({ "account": "nobody", "amount": 1 })).await.is_err());

    east.prepare("alone", &add(-1)).await?;
    west.prepare("alone", &add(1)).await?;
    west.prepare("alone", &add(1)).await?;
    assert_eq!(west.advance("alone", Stage::Begun).await?, Stage::Prepared);
    assert_eq!(east.advance("alone", Stage::Precommitted).await?, Stage::Precommitted);
    assert_eq!(resolve_in_doubt("alone", &[east, west]).await?, Stage::Committed);
    assert_eq!(west.advance("alone", Stage::Aborted).await?, Stage::Committed);
    Ok(())
}

/// Moves 3 from east to west.
async fn interrupted_transfers_are_recovered(store: &Server, east: &Arc<Postgres>, west: &Arc<Postgres>) -> Result<()> {
    let client = Options::new([store.url()]).connect().await?;
    let patient = SessionOptions { ttl: TIMEOUT, grace: TIMEOUT / 2, delay: Duration::ZERO };
    let session = Session::begin(&client, patient).await?;

    for (three_phases, at, expected) in [
        (false, Stage::Prepared, Stage::Aborted),
        (false, Stage::Committed, Stage::Committed),
        (true, Stage::Precommitted, Stage::Committed),
        (true, Stage::Committed, Stage::Committed),
    ] {
        let options = TwoPhaseOptions { three_phases, patience: TIMEOUT };
        let banks = TwoPhase::declare(&client, "transfers", options).await?.with("east", east.clone());
        let interrupted = Arc::new(Interrupted { database: west.clone(), at, reached: Notify::new() });
        let crashing = banks.clone().with("west", interrupted.clone());
        let id = format!("{three_phases} {at:?}");
        let works = [("east", add(-1)), ("west", add(1))];
        tokio::select! {
            ended = crashing.run(&session, &id, &works) => bail!("{id} was not interrupted: {ended:?}"),
            () = interrupted.reached.notified() => {}
        }

        let banks = banks.with("west", west.clone());
        tokio::time::timeout(TIMEOUT, banks.needs_recovery(&session)).await??;
        let (_, outcome) = banks.recover(&session).await?.pop().context("nothing was recovered")?;
        let outcome = outcome.map_err(|error| anyhow!("{id}: {error}"))?;
        assert!(outcome.stage == expected && outcome.waiting.is_empty(), "{id}: {outcome:?}");
    }
    Ok(())
}
