//! Leads until SIGTERM, and then hands over at once. `docs/clients/rust.md` explains it.
//!
//! ```sh
//! cargo run -p conclave-client --example leader &
//! cargo run -p conclave-client --example leader
//! ```

use std::{env, sync::Arc};

use conclave_client::{Leader, Options};
use tokio::signal::unix::{SignalKind, signal};

type AppError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), AppError> {
    let endpoints = env::var("CONCLAVE").unwrap_or("127.0.0.1:2379".into());
    let client = Options::new(endpoints.split(',')).connect().await?;
    let mut terminate = signal(SignalKind::terminate())?;

    client.lead_until("scheduler", "host-7", terminate.recv(), schedule).await?;
    Ok(())
}

async fn schedule(leader: Arc<Leader>) -> Result<(), AppError> {
    leader.guard().put("schedule", "hourly").await?; // Fails unless this process still leads.
    println!("leading");

    leader.stop_requested().await;
    println!("handing over");
    Ok(())
}
