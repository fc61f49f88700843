//! Runs the short examples of `docs/clients/rust.md`.
//!
//! ```sh
//! cargo run -p conclave-client --example tour
//! cargo run -p conclave-client --example tour -- follow  # Then follows /app/ until it is interrupted.
//! ```

use std::env;

use conclave_client::{
    Cache, CacheOptions, Client, Discovery, Error, Isolation, Keys, Options, Record, Registration, Session,
    SessionOptions, Stm, copied,
};
use tokio::task::spawn_blocking;

type AppError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), AppError> {
    let client = Options::new([env::var("CONCLAVE").unwrap_or("http://127.0.0.1:2379".into())]).connect().await?;
    let key = String::from("draft");

    export(&client).await?;
    take_over_quickly(&client).await?;
    deposit(&client).await?;
    write_and_watch(&client, &key).await?;
    tokio::spawn(publish(client.clone(), key)).await??;
    register(&client).await?;

    if env::args().any(|word| word == "follow") {
        follow_settings(&client).await?;
    }
    Ok(())
}

async fn export(client: &Client) -> Result<(), AppError> {
    let exporting = client.try_lead("export", "host-7", |leader| async move {
        let blocking = spawn_blocking(move || {
            for table in ["users", "orders"] {
                if leader.should_stop() {
                    break;
                }
                println!("exporting {table}");
            }
        });
        Ok(blocking.await?)
    });
    exporting.await
}

async fn take_over_quickly(client: &Client) -> Result<i64, Error> {
    let candidate = client.leader_latch("router", "host-7").session_options(SessionOptions::FAST_TAKEOVER);
    candidate.run(|leader| async move { leader.guard().put("route", "host-7").await }).await
}

async fn deposit(client: &Client) -> Result<(), AppError> {
    let session = Session::begin(client, SessionOptions::default()).await?;
    let guard = session.mutex("ledger").lock().await?;

    let balance: i64 = match client.get("balance").await? {
        Some(stored) => str::from_utf8(&stored.value)?.parse()?,
        None => 0,
    };
    guard.put("balance", (balance + 10).to_string()).await?; // Fails unless the lock is still held.

    guard.release().await?;
    session.close().await;
    Ok(())
}

async fn write_and_watch(client: &Client, key: &str) -> Result<(), Error> {
    let mut watcher = client.watch(Keys::one(copied(key)), 0).start().await?;
    client.put(copied(key), "hello").await?;

    for event in watcher.next().await?.events {
        println!("{:?} {key}", event.r#type());
    }
    Ok(())
}

async fn follow_settings(client: &Client) -> Result<(), Error> {
    let settings = Cache::fill(client, Keys::prefix("/app/"), CacheOptions::default()).await?;
    let mut changes = settings.subscribe();
    loop {
        println!("{} settings", settings.list().kvs.len()); // Apply them here.
        changes.next().await?;
    }
}

async fn publish(client: Client, key: String) -> Result<(), Error> {
    let transaction = Stm::run(&client, Isolation::Serializable, async move |stm| {
        let draft = stm.get(copied(&key)).await?.unwrap_or_default();
        stm.put("published", draft);
        stm.delete(copied(&key));
        Ok(())
    });
    transaction.await
}

async fn register(client: &Client) -> Result<(), Error> {
    let record = Record::new("127.0.0.1:8080");
    let registration = Registration::begin(client, "web", record).await?;

    let (instances, _invalid) = Discovery::begin(client, "web").await?.instances();
    for instance in instances {
        println!("found {}", instance.record.address);
    }

    registration.leave().await; // Stop the server only after this.
    Ok(())
}
