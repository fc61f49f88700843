//! Service registration, discovery and load-balanced channels.
//!
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! use conclave_client::{Channel, ChannelOptions, Discovery, Options, Record, Registration, balance::Method};
//!
//! let client = Options::new(["http://127.0.0.1:2379"]).connect().await?;
//! // An instance, for as long as this is held.
//! let registration = Registration::begin(&client, "payments", Record::new("10.0.0.7:8080")).await?;
//! // Who calls: a client made by tonic takes this where it would take its own channel.
//! let payments = Discovery::begin(&client, "payments").await?;
//! let channel = Channel::new(&payments, ChannelOptions { method: Method::TwoChoices, ..ChannelOptions::default() })?;
//! # drop((registration, channel)); Ok(()) }
//! ```
//!
//! An instance is one key, `SERVICE/ADDRESS`, in the JSON format of etcd's Go `naming` package, so Go and Rust services
//! can discover each other. The key has its own session and is deleted
//! [`SessionOptions::grace`](crate::SessionOptions::grace) after its process dies. The cluster can probe instances that
//! cannot hold a session: see [`Client::register_checked`](crate::Client::register_checked).

mod attempt;
mod channel;
mod checked;
mod discovery;
mod record;
mod registration;

pub use channel::{Channel, ChannelOptions, Repeatable};
pub use checked::Check;
pub use discovery::{DiscoveredInstance, Discovery, RejectedRecord};
pub use record::{BadRecord, Record};
pub use registration::Registration;
