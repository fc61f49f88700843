//! Runs the manual's SQL for fencing on a real PostgreSQL server.

use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
};

use anyhow::{Context, Error, Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Process, root},
};

use super::{Site, participant::Postgres};

const OLD: &str = "9";
/// As text, this would be the lower token.
const NEW: &str = "10";

/// Returns the page's block of SQL that contains `text`.
fn documented(text: &str) -> Result<String> {
    let page = fs::read_to_string(root().join("docs/concepts/leases-and-locks.md"))?;
    let mut blocks = page.split("```sql\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.contains(text)).map(str::to_owned).with_context(|| format!("no SQL with {text:?}"))
}

async fn query(database: &Postgres, script: &str, variables: &[(&str, &str)]) -> Result<String> {
    database.query(script, variables).await.map_err(Error::msg)
}

#[tokio::test]
async fn the_manuals_fencing_loses_no_update() -> Result<()> {
    let site = Site::start()?;
    let database = site.open("postgres").await?;

    a_row_keeps_every_accepted_deposit(&database).await?;
    a_fence_row_orders_transactions(&site, &database).await
}

/// Two holders each read a balance and add to it, in every order of those four steps.
async fn a_row_keeps_every_accepted_deposit(database: &Postgres) -> Result<()> {
    let block = documented("accounts")?;
    let (read, write) = block.split_once(';').context("there is only one statement")?;
    let write = format!("{write}\\echo :ROW_COUNT");
    query(database, "CREATE TABLE accounts (id int, balance int, token bigint NOT NULL DEFAULT 0)", &[]).await?;

    for order in ["oonn", "onon", "onno", "noon", "nono", "nnoo"] {
        query(database, "TRUNCATE accounts; INSERT INTO accounts VALUES (1, 100)", &[]).await?;
        let mut balances_read = [None, None];
        let mut expected = 100;
        for step in order.chars() {
            let (holder, token, deposit) = if step == 'o' { (0, OLD, 10) } else { (1, NEW, 20) };
            let Some(balance) = &balances_read[holder] else {
                balances_read[holder] = Some(query(database, read, &[("id", "1"), ("token", token)]).await?);
                continue;
            };

            // A holder whose read was refused writes nevertheless.
            let new = (balance.parse().unwrap_or(0) + deposit).to_string();
            let is_accepted = query(database, &write, &[("id", "1"), ("token", token), ("new", &new)]).await? == "1";
            ensure!(is_accepted == (token == NEW || order == "oonn"), "{order}: the write with token {token}");
            expected += if is_accepted { deposit } else { 0 };
        }
        assert_eq!(query(database, "SELECT balance FROM accounts", &[]).await?, expected.to_string(), "{order}");
    }
    Ok(())
}

/// The old holder is paused inside a transaction. Each transaction numbers its run after those that it has read.
async fn a_fence_row_orders_transactions(site: &Site, database: &Postgres) -> Result<()> {
    let work = "INSERT INTO runs SELECT count(*) + 1, :token FROM runs;";
    let transaction = documented("BEGIN")?.replace("-- Read and write here.", work);
    let (begin, commit) = transaction.split_once(work).context("there is no place for the work")?;
    query(database, &documented("CREATE TABLE")?, &[]).await?;
    query(database, "CREATE TABLE runs (number int, token bigint)", &[]).await?;
    query(database, &transaction, &[("token", OLD)]).await?;

    let mut psql = Command::new(site.programs.join("psql"));
    psql.args(["--no-psqlrc", "--quiet", &format!("--set=token={OLD}"), &site.connection("postgres")]);
    let mut paused = Process::spawn(psql.stdin(Stdio::piped()))?;
    let mut input = paused.stdin.take().context("the input is not piped")?;
    writeln!(input, "{begin}")?;
    wait_for_connection(database, "state = 'idle in transaction' AND backend_xid IS NOT NULL").await?;

    let resume = async {
        wait_for_connection(database, "wait_event_type = 'Lock'").await?;
        Ok(writeln!(input, "{work}{commit}")?)
    };
    tokio::try_join!(query(database, &transaction, &[("token", NEW)]), resume)?;

    let stale = database.query(&transaction, &[("token", OLD)]).await;
    ensure!(stale.as_ref().is_err_and(|error| error.contains("not-null constraint")), "{stale:?}");
    query(database, &transaction, &[("token", NEW)]).await?;
    assert_eq!(query(database, "SELECT * FROM runs ORDER BY number", &[]).await?, "1|9\n2|9\n3|10\n4|10");
    Ok(())
}

async fn wait_for_connection(database: &Postgres, condition: &str) -> Result<()> {
    let count = format!("SELECT count(*) FROM pg_stat_activity WHERE {condition}");
    eventually(condition, async || {
        ensure!(query(database, &count, &[]).await? == "1", "there is no such connection");
        Ok(())
    })
    .await
}
