//! Shares live settings between instances, with validation and rollback.
//!
//! ```sh
//! cargo run -p conclave-client --example settings -- follow &
//! cargo run -p conclave-client --example settings -- set 500 3
//! cargo run -p conclave-client --example settings -- back
//! ```

use std::{env, error::Error};

use conclave_client::{Config, ConfigOptions, Options};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Settings {
    timeout_ms: u64,
    retries: u32,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::var("CONCLAVE").unwrap_or_else(|_| "http://127.0.0.1:2379".to_owned());
    let client = Options::new([url]).connect().await?;
    let options = ConfigOptions::new(Settings { timeout_ms: 1_000, retries: 0 }).check(|settings: &Settings| {
        if settings.timeout_ms == 0 { Err("a timeout of 0 fails every call".to_owned()) } else { Ok(()) }
    });
    let mut config = Config::open(&client, "payments/settings", options).await?;
    let words: Vec<String> = env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["follow"] => loop {
            println!("{:?}", config.current().value);
            config.changed().await?;
        },
        ["set", timeout_ms, retries] => {
            let settings = Settings { timeout_ms: timeout_ms.parse()?, retries: retries.parse()? };
            // Fails if the value is invalid or another client has written since it was read.
            config.write(&settings, &config.current()).await?;
        }
        ["back"] => {
            let former = config.history().await?.into_iter().flatten().next().ok_or("there is no former version")?;
            config.rollback(former.revision, &config.current()).await?;
        }
        _ => return Err("say `follow`, `set TIMEOUT_MS RETRIES` or `back`".into()),
    }
    Ok(())
}
