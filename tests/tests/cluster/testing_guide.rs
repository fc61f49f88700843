//! The Rust test of `docs/clients/testing.md`. A test in `client_packages` compares the two.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::Duration,
};

use conclave_client::{Client, Keys, Options, Session, SessionOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Member(Child);

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn start_member() -> Result<(Member, Client)> {
    let mut command = Command::new(conclave_tests::process::Kind::Conclave.program()?);
    command.args(["--dev", "--listen-client-urls=http://127.0.0.1:0"]);
    let mut member = Member(command.stdout(Stdio::piped()).spawn()?);

    let output = BufReader::new(member.0.stdout.take().ok_or("no output")?);
    let url = output.lines().next().ok_or("conclave did not start")??;
    Ok((member, Options::new([url]).connect().await?))
}

#[tokio::test]
async fn a_lost_lock_cannot_write() -> Result<()> {
    let (_member, client) = start_member().await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let guard = session.mutex("ledger").lock().await?;
    guard.put("balance", "10").await?;

    client.delete(&Keys::one(guard.key().clone())).await?;

    tokio::time::timeout(Duration::from_secs(30), guard.unprotected()).await?;
    assert!(guard.put("balance", "20").await.is_err());
    assert_eq!(client.get("balance").await?.ok_or("no balance")?.value, "10");
    Ok(())
}
