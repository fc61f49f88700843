//! Runs a job every second on one instance, even when several instances run and some are killed.
//!
//! ```sh
//! cargo run -p conclave-client --example cron &
//! cargo run -p conclave-client --example cron
//! ```

use std::env;

use conclave_client::{Client, Error, Options, Scheduler, Session, SessionOptions};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Options::new([env::var("CONCLAVE").unwrap_or("http://127.0.0.1:2379".into())]).connect().await?;
    client.with_session(SessionOptions::default(), |session| run_schedule(&client, session)).await
}

async fn run_schedule(client: &Client, session: Session) -> Result<(), Error> {
    let mut scheduler = Scheduler::join(client, &session, "examples/cron", "* * * * * *".parse()?).await?;
    loop {
        let run = scheduler.next().await?;
        if let Some(time_s) = run.interrupted {
            eprintln!("the run of {time_s} was not finished");
        }
        println!("process {} runs for {}", std::process::id(), run.time_s);
        run.done().await?;
    }
}
