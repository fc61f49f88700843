//! Transfers money between two PostgreSQL databases, which may be on one server. Needs `psql` on the `PATH`.
//!
//! ```sh
//! psql -c 'ALTER SYSTEM SET max_prepared_transactions = 100'    # then restart the server
//! createdb east && createdb west
//! cargo run -p conclave-client --example postgres -- east west order-17 30
//! ```

mod participant;

use std::{env, sync::Arc};

use conclave_client::{
    Options, Session, SessionOptions,
    commit::{TwoPhase, TwoPhaseOptions},
};
use participant::Postgres;
use serde_json::json;

const NAME: &str = "examples/postgres";
const BANK: &str = "
    CREATE TABLE IF NOT EXISTS accounts (name text PRIMARY KEY, balance bigint CHECK (balance >= 0));
    INSERT INTO accounts SELECT 'anna', 100 WHERE NOT EXISTS (SELECT FROM accounts);";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [east, west, id, amount] = &arguments[..] else { return Err("usage: postgres EAST WEST ID AMOUNT".into()) };
    let amount = i64::from(amount.parse::<u32>()?);

    let client = Options::new([env::var("CONCLAVE").unwrap_or("http://127.0.0.1:2379".into())]).connect().await?;
    // After a crash, the rows stay locked until this session ends.
    let session = Session::begin(&client, SessionOptions::FAST_TAKEOVER).await?;
    let east = Arc::new(Postgres::open("psql".as_ref(), east).await?);
    let west = Arc::new(Postgres::open("psql".as_ref(), west).await?);
    east.query(BANK, &[]).await?;
    west.query(BANK, &[]).await?;
    let banks = TwoPhase::declare(&client, NAME, TwoPhaseOptions::default()).await?;
    let banks = banks.with("east", east.clone()).with("west", west.clone());

    // Finish what a killed run left behind. A service would recover in a task of its own.
    for (id, outcome) in banks.recover(&session).await? {
        eprintln!("recovered {id}: {outcome:?}");
    }

    let add = |amount: i64| json!({ "account": "anna", "amount": amount });
    let done = banks.run(&session, id, &[("east", add(-amount)), ("west", add(amount))]).await?;
    let balance = "SELECT sum(balance) FROM accounts";
    let east = east.query(balance, &[]).await?;
    let west = west.query(balance, &[]).await?;
    println!("{:?} east={east} west={west} {}", done.stage, done.why);
    Ok(())
}
