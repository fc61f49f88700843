//! Produces reports in sequence on one worker at a time, even when several workers run and some are killed.
//!
//! ```sh
//! cargo run -p conclave-client --example worker -- http://127.0.0.1:2379 anna &
//! cargo run -p conclave-client --example worker -- http://127.0.0.1:2379 bert
//! ```

use std::{env, sync::Arc, time::Duration};

use conclave_client::{Client, Error, Leader, Options};

/// The number of the last report that is finished.
const DONE: &str = "reports/done";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let mut args = env::args().skip(1);
    let url = args.next().unwrap_or_else(|| "http://127.0.0.1:2379".to_owned());
    let name = args.next().unwrap_or_else(|| std::process::id().to_string());
    let client = Options::new([url]).connect().await?;
    // If the cluster is unreachable, the work is cancelled before another worker can start.
    client.lead("reports/leader", name.clone(), |leader| work(&client, leader, &name)).await
}

async fn work(client: &Client, leader: Arc<Leader>, name: &str) -> Result<(), Error> {
    let done = client.get(DONE).await?.map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
    let mut report: u64 = done.and_then(|done| done.parse().ok()).unwrap_or(0);
    loop {
        // Making a report takes a while.
        tokio::time::sleep(Duration::from_millis(50)).await;
        report += 1;
        // The write succeeds only if this worker is still the leader, even after a pause.
        leader.guard().put(DONE, report.to_string()).await?;
        println!("{name} made report {report}");
    }
}
