//! A SQLite database as a participant in a distributed transaction.
//!
//! SQLite has no `PREPARE TRANSACTION`, and its locks end with the process. Prepare therefore runs the statements,
//! rolls them back and stores their text. Triggers then reject other writers, so that commit reruns the statements on
//! the same rows.

use std::{
    path::Path,
    sync::{Arc, Mutex},
};

use rusqlite::{Connection, OptionalExtension, TransactionBehavior, params_from_iter, types};
use serde_json::{Value, json};

use super::{Participant, Stage};
use crate::{locked, store::BoxFuture};

type SqlResult<T> = Result<T, Box<dyn std::error::Error>>;

/// One row per transaction. `work` holds its statements until the stage is final, and `ended` is the Unix time at which
/// it became final.
const SCHEMA: &str = "
    PRAGMA synchronous = EXTRA;
    PRAGMA foreign_keys = ON;
    CREATE TABLE IF NOT EXISTS conclave_transactions_v1 (id TEXT PRIMARY KEY, stage TEXT NOT NULL, work TEXT, ended INTEGER);
    CREATE INDEX IF NOT EXISTS conclave_transactions_v1_ended ON conclave_transactions_v1 (ended);";
/// Finds the transaction that is prepared but not decided.
const IN_DOUBT: &str = "SELECT id FROM conclave_transactions_v1 WHERE ended IS NULL";

/// A SQLite database that participates in one transaction at a time. Requires the `sqlite` feature.
///
/// Work is a list of statements with parameters: `[["UPDATE accounts SET balance = balance - ? WHERE name = ?", 5,
/// "anna"]]`. The participant votes no if a statement fails or changes no row. Statements must be deterministic: no
/// `random()` or current time. Between prepare and commit, other connections read the old data and their writes fail;
/// changes to the schema and virtual tables are not blocked. Outcomes are kept for 30 days.
#[derive(Clone, Debug)]
pub struct Sqlite(Arc<Mutex<Connection>>);

impl Sqlite {
    /// Opens the database.
    ///
    /// # Errors
    /// Fails if the file is not a database or is not writable.
    pub fn open(path: impl AsRef<Path>) -> rusqlite::Result<Self> {
        let connection = Connection::open(path)?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self(Arc::new(Mutex::new(connection))))
    }

    /// Returns the prepared transaction that locks the database, if any.
    ///
    /// # Errors
    /// Any SQLite error.
    pub async fn in_doubt(&self) -> Result<Option<String>, String> {
        self.transact(in_doubt).await
    }

    /// Runs `body` in one SQLite transaction on a blocking thread. An error rolls it back.
    ///
    /// The error is returned as text, which is the form that [`Participant`] requires.
    async fn transact<T: Send + 'static>(
        &self,
        body: impl FnOnce(&Connection) -> SqlResult<T> + Send + 'static,
    ) -> Result<T, String> {
        let connection = Arc::clone(&self.0);
        let in_transaction = move || -> SqlResult<T> {
            let mut connection = locked(&connection);
            let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let output = body(&transaction)?;
            transaction.commit()?;
            Ok(output)
        };
        tokio::task::spawn_blocking(|| in_transaction().map_err(|error| error.to_string()))
            .await
            .map_err(|error| error.to_string())?
    }
}

impl Participant for Sqlite {
    fn prepare<'a>(&'a self, id: &'a str, work: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        let id = id.to_owned();
        let work = work.to_string();
        Box::pin(self.transact(move |db| {
            let (current, _) = stage(db, &id)?;
            match (current, in_doubt(db)?) {
                (Stage::Aborted, _) => return Err("it was aborted already".into()),
                (Stage::Begun, Some(other)) => return Err(format!("the database is locked for {other}").into()),
                (Stage::Begun, None) => {}
                // A repeated request: this participant has already voted yes.
                _ => return Ok(()),
            }

            guard_tables(db)?;

            // Try the statements and roll them back.
            db.execute_batch("SAVEPOINT trial")?;
            execute(db, &work)?;
            // Deferred constraints would otherwise be checked only at commit.
            let defers = db.prepare("SELECT 1 FROM sqlite_schema WHERE sql LIKE '%DEFERRED%'")?.exists([])?;
            if defers && db.prepare("PRAGMA foreign_key_check")?.exists([])? {
                return Err("FOREIGN KEY constraint failed".into());
            }
            db.execute_batch(
                "ROLLBACK TO trial; DELETE FROM conclave_transactions_v1 WHERE ended < unixepoch('now', '-30 days')",
            )?;
            record_stage(db, &id, Stage::Prepared, &work)
        }))
    }

    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        let id = id.to_owned();
        Box::pin(self.transact(move |db| {
            let (before, work) = stage(db, &id)?;
            // The stage stays as it is if the protocol forbids the step to `goal`, such as from aborted to committed.
            let after = before.towards(goal);
            if after != before {
                // Record the stage first: until it is final, the triggers also reject the statements in `work`.
                record_stage(db, &id, after, &work)?;
                if after == Stage::Committed {
                    execute(db, &work)?;
                }
            }
            Ok(after)
        }))
    }
}

fn in_doubt(db: &Connection) -> SqlResult<Option<String>> {
    Ok(db.query_row(IN_DOUBT, [], |row| row.get(0)).optional()?)
}

/// Returns a transaction's stage and its stored statements. An unknown transaction counts as begun.
fn stage(db: &Connection, id: &str) -> SqlResult<(Stage, String)> {
    let sql = "SELECT stage, ifnull(work, '') FROM conclave_transactions_v1 WHERE id = ?";
    let Some((stage, work)) = db.query_row(sql, [id], |row| Ok((row.get(0)?, row.get(1)?))).optional()? else {
        return Ok((Stage::Begun, String::new()));
    };
    Ok((serde_json::from_value(Value::String(stage))?, work))
}

/// Writes a transaction's row. A final stage (`?4`) clears `work` and sets `ended`.
fn record_stage(db: &Connection, id: &str, stage: Stage, work: &str) -> SqlResult<()> {
    let sql = "REPLACE INTO conclave_transactions_v1 VALUES (?1, ?2, iif(?4, NULL, ?3), iif(?4, unixepoch(), NULL))";
    Ok(db.execute(sql, (id, json!(stage).as_str(), work, stage.is_final())).map(drop)?)
}

/// Gives every table triggers that reject writes while a transaction is prepared.
fn guard_tables(db: &Connection) -> SqlResult<()> {
    let sql = "SELECT name FROM pragma_table_list WHERE type = 'table' AND name NOT GLOB 'sqlite_*' AND name != 'conclave_transactions_v1'";
    let tables = db.prepare(sql)?.query_map([], |row| row.get(0))?.collect::<Result<Vec<String>, _>>()?;
    for table in tables.iter().map(|table| table.replace('"', "\"\"")) {
        for change in ["INSERT", "UPDATE", "DELETE"] {
            db.execute_batch(&format!(
                r#"CREATE TRIGGER IF NOT EXISTS "conclave_{change}_{table}" BEFORE {change} ON "{table}" WHEN EXISTS ({IN_DOUBT})
                   BEGIN SELECT RAISE(ABORT, 'database is locked for a prepared transaction'); END"#
            ))?;
        }
    }
    Ok(())
}

fn execute(db: &Connection, work: &str) -> SqlResult<()> {
    for statement in serde_json::from_str::<Vec<Vec<Value>>>(work)? {
        let [Value::String(sql), parameters @ ..] = &statement[..] else {
            return Err("a statement must begin with its text".into());
        };
        let verb = sql.split_whitespace().next().unwrap_or_default().to_uppercase();
        if !["INSERT", "REPLACE", "UPDATE", "DELETE", "WITH"].contains(&verb.as_str()) {
            return Err(format!("only rows may be changed: {sql}").into());
        }
        if db.execute(sql, params_from_iter(parameters.iter().map(parameter)))? == 0 {
            return Err(format!("no row was changed: {sql}").into());
        }
    }
    Ok(())
}

fn parameter(value: &Value) -> types::Value {
    match value {
        Value::Null => types::Value::Null,
        Value::Bool(boolean) => (*boolean).into(),
        Value::Number(number) => number.as_i64().map_or_else(|| number.as_f64().into(), types::Value::Integer),
        Value::String(text) => text.clone().into(),
        Value::Array(_) | Value::Object(_) => value.to_string().into(),
    }
}
