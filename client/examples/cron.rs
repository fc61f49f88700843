//! Runs a job every second on one instance, even when several instances run and some are killed.
//!
//! ```sh
//! cargo run -p conclave-client --example cron &
//! cargo run -p conclave-client --example cron
//! ```

use std::env;

use conclave_client::{Error, Options, Scheduler, Session, SessionOptions};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Options::new([env::var("CONCLAVE").unwrap_or("http://127.0.0.1:2379".into())]).connect().await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let mut scheduler = Scheduler::join(&client, &session, "examples/cron", "* * * * * *".parse()?).await?;
    loop {
        let run = scheduler.next().await?;
        if let Some(time_s) = run.interrupted {
            eprintln!("the run of {time_s} was not finished");
        }
        println!("process {} runs for {}", std::process::id(), run.time_s);
        run.done().await?;
    }
}
