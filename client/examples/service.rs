//! Runs a service with several instances, and a client that keeps working when one is killed.
//!
//! ```sh
//! cargo run -p conclave-client --example service -- serve 127.0.0.1:7001 &
//! cargo run -p conclave-client --example service -- serve 127.0.0.1:7002 &
//! cargo run -p conclave-client --example service -- call
//! ```
//!
//! The example uses gRPC's health service to avoid code generation. Other services work the same way.

use std::{env, error::Error, time::Duration};

use conclave_client::{Channel, ChannelOptions, Client, Discovery, Options, Record, Registration, Repeatable};
use tokio::task::JoinSet;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

/// Calls are a millisecond apart.
const INTERVAL: Duration = Duration::from_millis(1);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::var("CONCLAVE").unwrap_or_else(|_| "http://127.0.0.1:2379".to_owned());
    let client = Options::new([url]).connect().await?;
    let words: Vec<String> = env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", address] => serve(&client, address).await,
        ["call"] => call(&client).await,
        _ => Err("say `serve ADDRESS` or `call`".into()),
    }
}

async fn serve(client: &Client, address: &str) -> Result<(), Box<dyn Error>> {
    let (_, service) = tonic_health::server::health_reporter();
    let serving = tokio::spawn(tonic::transport::Server::builder().add_service(service).serve(address.parse()?));
    // The instance is discoverable until this process exits.
    let _registration = Registration::begin(client, "health", Record::new(address)).await?;
    println!("{address} serves");
    Ok(serving.await??)
}

async fn call(client: &Client) -> Result<(), Box<dyn Error>> {
    let service = Discovery::begin(client, "health").await?;
    // Health checks are idempotent, so lost calls can be retried.
    let options = ChannelOptions { repeatable: Repeatable::All, ..ChannelOptions::default() };
    let health = HealthClient::new(Channel::new(&service, options)?);

    let mut calls = JoinSet::new();
    let mut interval = tokio::time::interval(INTERVAL);
    let mut responded = 0_u64;
    let mut failed = 0_u64;
    loop {
        tokio::select! {
            _ = interval.tick() => {
                let mut health = health.clone();
                calls.spawn(async move { health.check(HealthCheckRequest::default()).await });
            }
            Some(call) = calls.join_next() => {
                match call? {
                    Ok(_) => responded += 1,
                    Err(status) => {
                        failed += 1;
                        eprintln!("{status}");
                    }
                }
                if (responded + failed).is_multiple_of(1_000) {
                    println!("{responded} answered, {failed} failed");
                }
            }
        }
    }
}
