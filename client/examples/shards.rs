//! Spreads eight in-memory counters over instances. Shards move when an instance starts or is killed.
//!
//! ```sh
//! cargo run -p conclave-client --example shards -- anna &
//! cargo run -p conclave-client --example shards -- bert
//! ```

use std::{env, time::Duration};

use conclave_client::{
    Backoff, Client, Error, Options, Session, SessionOptions,
    placement::{Assigner, Shard},
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Options::new([env::var("CONCLAVE").unwrap_or("http://127.0.0.1:2379".into())]).connect().await?;
    let name = env::args().nth(1).unwrap_or_else(|| std::process::id().to_string());
    client.with_session(SessionOptions::default(), |session| serve(&client, session, &name)).await
}

async fn serve(client: &Client, session: Session, name: &str) -> Result<(), Error> {
    let mut member = Assigner::declare(client, "examples/shards", 8).await?.join(&session, name, 1).await?;
    loop {
        // Tasks for revoked shards have nothing to save, and `Shard::run` cancels them.
        for shard in member.next().await?.gained {
            let client = client.clone();
            tokio::spawn(async move {
                let mut backoff = Backoff::default();
                while let Ok(Err(error)) = shard.run(count(&client, &shard)).await {
                    eprintln!("shard {} failed: {error}", shard.number());
                    backoff.wait().await;
                }
            });
        }
        eprintln!("{name} has {:?}", member.shards().map(Shard::number).collect::<Vec<_>>());
    }
}

async fn count(client: &Client, shard: &Shard) -> Result<(), Error> {
    let key = format!("examples/counts/{}", shard.number());
    // One read is enough: only the shard's owner can write the key.
    let mut count: u64 =
        client.get(key.clone()).await?.and_then(|kv| str::from_utf8(&kv.value).ok()?.parse().ok()).unwrap_or(0);
    loop {
        // Simulate an incoming request.
        tokio::time::sleep(Duration::from_millis(200)).await;
        count += 1;
        shard.put(key.clone(), count.to_string()).await?;
        println!("shard {} counts {count}", shard.number());
    }
}
