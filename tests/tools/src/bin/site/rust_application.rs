//! The application on the Rust library. `applications` describes its settings and output.

use std::{env, fs, future, io};

use anyhow::Result;
use conclave_client::{Client, Discovery, Error, Options, Record, Registration, Session, SessionOptions};

/// The first argument with which this program runs as the application.
pub(crate) const ARGUMENT: &str = "rust-application";

pub(crate) async fn run() -> Result<()> {
    let mut options = Options::new(env::var("ETCDCTL_ENDPOINTS")?.split(',')).mutual_tls_from_pem(
        env::var("ETCDCTL_CACERT")?,
        env::var("ETCDCTL_CERT")?,
        env::var("ETCDCTL_KEY")?,
    )?;
    if let Ok(file) = env::var("PASSWORD_FILE") {
        let read_password = move || fs::read_to_string(&file).expect("the password file is replaced atomically");
        options = options.user_with(env::var("ETCDCTL_USER")?, read_password);
    } else if let Some((user, password)) = env::var("ETCDCTL_USER").unwrap_or_default().split_once(':') {
        options = options.user(user, password);
    }
    let client = options.connect().await?;

    let _registration = Registration::begin(&client, &env::var("SERVICE")?, Record::new("app.test:80")).await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let lock = env::var("LOCK")?;
    let guard = session.mutex(format!("{lock}-session")).lock().await?;
    let report_loss = async {
        guard.lost().await;
        eprintln!("the default session lost its lock");
        println!("lost");
        Ok(())
    };
    tokio::try_join!(lead(&client, lock), report_loss, stand_by(&session), watch(&client)).map(drop)
}

/// Reports that the leader's work was cancelled.
struct Work;

impl Drop for Work {
    fn drop(&mut self) {
        println!("lost");
    }
}

async fn lead(client: &Client, name: String) -> Result<()> {
    let work = |_| async {
        let _work = Work;
        println!("held");
        future::pending::<Result<(), Error>>().await
    };
    Ok(client.lead(name, "", work).await?)
}

async fn stand_by(session: &Session) -> Result<()> {
    tokio::task::spawn_blocking(|| io::read_to_string(io::stdin())).await??;
    match session.mutex(env::var("STANDBY_LOCK")?).lock().await {
        Ok(_) => println!("took over"),
        Err(error) => eprintln!("{error}"),
    }
    Ok(())
}

async fn watch(client: &Client) -> Result<()> {
    let beacon = Discovery::begin(client, "beacon").await?;
    let mut changes = beacon.subscribe();
    loop {
        for instance in beacon.instances().0 {
            println!("{}", instance.record.address);
        }
        changes.next().await?;
    }
}
