//! Transfers money between two SQLite databases. The total stays at 200 across kills and restarts.
//!
//! ```sh
//! cargo run -p conclave-client --features sqlite --example transfer -- DIR
//! ```

use std::{env, path::PathBuf, sync::Arc};

use conclave_client::{
    Options, Session, SessionOptions,
    commit::{Sqlite, TwoPhase, TwoPhaseOptions},
};
use rusqlite::Connection;
use serde_json::json;

const NAME: &str = "examples/transfers";
const BANK: &str = "CREATE TABLE IF NOT EXISTS account (balance INTEGER CHECK (balance >= 0));
    INSERT INTO account SELECT 100 WHERE NOT EXISTS (SELECT * FROM account)";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Options::new([env::var("CONCLAVE").unwrap_or("http://127.0.0.1:2379".into())]).connect().await?;
    // After a crash, the databases stay locked until this session ends.
    let session = Session::begin(&client, SessionOptions::FAST_TAKEOVER).await?;
    let dir = env::args().nth(1).map_or_else(env::temp_dir, PathBuf::from);
    let mut banks = TwoPhase::declare(&client, NAME, TwoPhaseOptions::default()).await?;
    for bank in ["east.db", "west.db"] {
        Connection::open(dir.join(bank))?.execute_batch(BANK)?;
        banks = banks.with(bank, Arc::new(Sqlite::open(dir.join(bank))?));
    }

    // Finish what a killed run left behind, because it still locks the databases.
    while !TwoPhase::unfinished(&client, NAME).await?.is_empty() {
        banks.needs_recovery(&session).await?;
        eprintln!("recovered {:?}", banks.recover(&session).await?);
    }

    let add = |amount: i64| json!([["UPDATE account SET balance = balance + ?", amount]]);
    let balance =
        |bank| Connection::open(dir.join(bank))?.query_row("SELECT * FROM account", [], |row| row.get::<_, i64>(0));
    for number in 0..1_000 {
        let id = format!("{:x}-{number}", session.id());
        let amount = rand::random_range(-80..=80);
        let done = banks.run(&session, &id, &[("east.db", add(-amount)), ("west.db", add(amount))]).await?;
        let east = balance("east.db")?;
        let west = balance("west.db")?;
        println!("{amount:3} {:?} {}: {east} + {west} = {}", done.stage, done.why, east + west);
    }
    Ok(())
}
