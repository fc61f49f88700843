//! A PostgreSQL database as a participant. The server needs `max_prepared_transactions` above 0.
//!
//! Each call runs `psql`, so the example needs no driver. With a driver, send the same statements on one connection.
//! `PREPARE TRANSACTION` takes no parameters, so its name must be quoted. `:'name'` does that in `psql`, and
//! `quote_literal` does it in SQL.

use std::{
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use conclave_client::{
    commit::{Participant, Stage},
    store::BoxFuture,
};
use serde_json::{Value, json};

/// PostgreSQL forgets a prepared transaction when it ends, so this table records the stages after `prepared`. Delete
/// rows only when they are older than any unfinished transaction.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS conclave_stages (
        id text, stage text, reached timestamptz DEFAULT now(), PRIMARY KEY (id, stage));";

/// Starts each call. The lock orders the calls for one transaction, also if the coordinator has stopped waiting for one.
/// All databases of a server share the names of prepared transactions, so the name includes the database.
const START: &str = r"
    SET lock_timeout = '5s';
    SELECT pg_advisory_lock(hashtextextended(:'id', 0)) AS locked \gset
    SELECT current_database() || '/' || :'id' AS name \gset
    SELECT EXISTS (SELECT FROM pg_prepared_xacts WHERE gid = :'name') AS is_prepared \gset
    SELECT EXISTS (SELECT FROM conclave_stages WHERE id = :'id' AND stage <> 'precommitted') AS is_final \gset
";

/// An abort can overtake its prepare, which must then do nothing. The row `committed` appears with the commit.
const PREPARE: &str = r"
    SELECT NOT (:'is_prepared' OR :'is_final') AS is_new \gset
    \if :is_new
        BEGIN;
        INSERT INTO conclave_stages VALUES (:'id', 'committed');
        UPDATE accounts SET balance = balance + :'amount' WHERE name = :'account' RETURNING name AS account \gset
        PREPARE TRANSACTION :'name';
        \set is_prepared true
    \endif
";

/// An abort is recorded before the rollback, so that a crash between the two cannot make the transaction look new.
const ADVANCE: &str = r"
    INSERT INTO conclave_stages SELECT :'id', :'goal'
        WHERE NOT :'is_final' AND (:'goal' = 'aborted' OR (:'goal' = 'precommitted' AND :'is_prepared'))
        ON CONFLICT DO NOTHING;
    SELECT :'is_prepared' AND (:'is_final' OR :'goal' = 'aborted') AS rolls_back,
           :'is_prepared' AND :'goal' = 'committed' AS commits \gset
    \if :rolls_back
        ROLLBACK PREPARED :'name';
    \elif :commits
        COMMIT PREPARED :'name';
    \endif
";

/// Ends each call by printing the stage. A final stage takes precedence over `precommitted`.
const REPORT: &str = "
    SELECT coalesce(
        (SELECT stage FROM conclave_stages WHERE id = :'id' ORDER BY stage = 'precommitted' LIMIT 1),
        CASE WHEN :'is_prepared' THEN 'prepared' ELSE 'begun' END);";

/// A database with a table `accounts`. Its work is `{"account": NAME, "amount": NUMBER}`.
pub(crate) struct Postgres {
    psql: PathBuf,
    connection: String,
}

impl Postgres {
    /// Takes the program `psql` and a connection string, and creates the table of stages.
    pub(crate) async fn open(psql: &Path, connection: &str) -> Result<Self, String> {
        let database = Self { psql: psql.to_owned(), connection: connection.to_owned() };
        database.query(SCHEMA, &[]).await?;
        Ok(database)
    }

    /// Runs a script on a new connection until its first error, and returns its output.
    pub(crate) async fn query(&self, script: &str, variables: &[(&str, &str)]) -> Result<String, String> {
        let mut psql = Command::new(&self.psql);
        psql.args(["--no-psqlrc", "--no-password", "--quiet", "--tuples-only", "--no-align", "--set=ON_ERROR_STOP=1"]);
        psql.args(variables.iter().map(|(name, value)| format!("--set={name}={value}")));
        psql.args(["--dbname", &self.connection]);

        let script = script.to_owned();
        let run = move || {
            let mut child = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
            // If `psql` has ended already, its own message says why.
            let _ = child.stdin.take().expect("it is piped").write_all(script.as_bytes());
            child.wait_with_output()
        };
        let ended = tokio::task::spawn_blocking(run).await.expect("it does not panic");
        let output = ended.map_err(|error| format!("cannot run psql: {error}"))?;

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    async fn call(&self, script: &str, variables: &[(&str, &str)]) -> Result<Stage, String> {
        let stage = self.query(&[START, script, REPORT].concat(), variables).await?;
        serde_json::from_value(json!(stage)).map_err(|error| error.to_string())
    }
}

impl Participant for Postgres {
    fn prepare<'a>(&'a self, id: &'a str, work: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let account = work["account"].as_str().ok_or("the work names no account")?;
            let amount = work["amount"].to_string();
            match self.call(PREPARE, &[("id", id), ("account", account), ("amount", &amount)]).await? {
                Stage::Aborted => Err("it was aborted already".to_owned()),
                _ => Ok(()),
            }
        })
    }

    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        Box::pin(async move {
            let goal = format!("{goal:?}").to_lowercase();
            self.call(ADVANCE, &[("id", id), ("goal", &goal)]).await
        })
    }
}
