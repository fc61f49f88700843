//! Streams and connections whose access was not withdrawn.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_client::{Keys, Options, Session, SessionOptions};
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, eventually},
    delay::delay,
    etcdctl::Bare,
    pki::{self, Issued},
    process::{Kind, free_ports},
    secured::TestCerts,
};
use conclave_zookeeper::codec::Writer;
use rustls::{ClientConnection, StreamOwned};

use super::{Origin, finalize};

/// Its locks are protected for longer than a busy machine needs for a few logins.
const SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(10), grace: Duration::from_secs(10), delay: Duration::ZERO };

async fn start(origin: Origin, flags: Vec<String>) -> Result<Cluster> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    cluster.flags.extend(flags);
    cluster.flags.push("--bcrypt-cost=4".to_owned());
    origin.create(&mut cluster).await?;
    for line in [
        "user add root:pw",
        "user grant-role root root",
        "user add app:pw",
        "user grant-role app root",
        "user add other:pw",
    ] {
        cluster.run_conclavectl(0, &Vec::from_iter(line.split(' ')))?;
    }
    origin.upgrade(&mut cluster).await?;
    Ok(cluster)
}

#[tokio::test]
async fn clients_with_valid_credentials_resume_their_watches_without_a_gap() -> Result<()> {
    for origin in Origin::ALL {
        let cluster = start(origin, Vec::new()).await?;
        let root = Options::new(cluster.urls()).user("root", "pw").connect().await?;
        let app = Options::new(cluster.urls()).user("app", "pw").connect().await?;
        let mut ours = app.watch(Keys::one("key"), 1).start().await?;
        let address = cluster.members[0].client;
        let programs = [Bare::new(address), Bare::conclavectl(address)?];
        let watch = ["--user=app:pw", "watch", "key", "--rev=1"];
        let commands = [programs[0].follow(&watch)?, programs[1].follow(&watch)?];

        let admin = root.admin();
        for step in ["at first", "auth enable", "password", "other user"] {
            match step {
                "auth enable" => admin.enable_auth().await?,
                // This ends the user's logins, although the password stays the same.
                "password" => admin.change_password("app", "pw").await?,
                "other user" => admin.delete_user("other").await?,
                _ => {}
            }
            root.put("key", step).await?;

            let events = in_time(step, ours.next()).await??.events;
            ensure!(events.len() == 1 && events[0].kv.as_ref().is_some_and(|kv| kv.value == step), "{events:?}");
            for command in &commands {
                assert_eq!(command.until(step)?, ["PUT", "key", step], "{origin:?}");
            }
        }
    }
    Ok(())
}

/// The lock is taken before authentication is enabled. Then the file changes before the password, and after it.
async fn keep_a_lock(origin: Origin) -> Result<()> {
    let cluster = start(origin, Vec::new()).await?;
    let root = Options::new(cluster.urls()).user("root", "pw").connect().await?;
    let file = cluster.dir().join("password");
    fs::write(&file, "pw")?;
    let source = file.clone();
    let read = move || fs::read_to_string(&source).unwrap_or_default();
    let app = Options::new(cluster.urls()).user_with("app", read).connect().await?;
    let session = Session::begin(&app, SESSION).await?;
    let guard = session.mutex("job").lock().await?;
    // A new lock shows that the session has a working stream.
    let expect_resumed = async || {
        in_time("another lock", session.mutex("probe").lock()).await??.release().await?;
        ensure!(guard.is_protected(), "{origin:?}");
        Ok(())
    };

    root.admin().enable_auth().await?;
    expect_resumed().await?;

    fs::write(&file, "second")?;
    root.admin().change_password("app", "second").await?;
    expect_resumed().await?;

    root.admin().change_password("app", "third").await?;
    delay(Duration::from_secs(2), "the client's logins are refused meanwhile").await;
    fs::write(&file, "third")?;
    expect_resumed().await?;
    Ok(guard.release().await?)
}

#[tokio::test]
async fn a_client_with_a_password_file_keeps_its_lock() -> Result<()> {
    for origin in Origin::ALL {
        keep_a_lock(origin).await?;
    }
    Ok(())
}

/// A ZooKeeper session over TLS that has been served at least once.
struct CertifiedSession(StreamOwned<ClientConnection, TcpStream>);

impl CertifiedSession {
    fn open(address: SocketAddr, certificate: &Issued) -> Result<Self> {
        let mut session = Self(pki::open(address, Some(certificate))?);
        let mut handshake = Vec::new();
        Writer(&mut handshake).frame(|out| out.i32(0).i64(0).i32(i32::MAX).i64(0).buffer(Some(&[0; 16])).bool(false));
        session.exchange(&handshake)?;
        session.read_root()?;
        Ok(session)
    }

    fn read_root(&mut self) -> Result<()> {
        const GET_DATA: i32 = 4;
        let mut frame = Vec::new();
        Writer(&mut frame).frame(|out| out.i32(1).i32(GET_DATA).string("/").bool(false));
        let reply = self.exchange(&frame)?;
        // The error code follows the request ID and the zxid.
        ensure!(reply[12..16] == [0; 4], "the read failed: {reply:?}");
        Ok(())
    }

    fn exchange(&mut self, frame: &[u8]) -> Result<Vec<u8>> {
        self.0.write_all(frame)?;
        let mut length = [0; 4];
        self.0.read_exact(&mut length)?;
        let mut reply = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut reply)?;
        Ok(reply)
    }
}

/// Replaces the member's data with a restored snapshot of it.
async fn restore(cluster: &mut Cluster) -> Result<()> {
    let file = cluster.dir().join("snapshot").display().to_string();
    cluster.run_conclavectl(0, &["--user=root:pw", "snapshot", "save", &file])?;
    cluster.stop(0).await?;

    cluster.members[0].data_dir = cluster.dir().join("restored");
    let member = &cluster.members[0];
    let flags = [
        format!("--data-dir={}", member.data_dir.display()),
        format!("--name={}", member.name),
        format!("--initial-cluster={}", member.initial_cluster),
        format!("--initial-advertise-peer-urls={}", member.peer_url()),
    ];
    let line = ["snapshot", "restore", &file].into_iter().chain(flags.iter().map(String::as_str));
    cluster.run_conclavectl(0, &Vec::from_iter(line))?;
    cluster.start_member(0).await
}

#[tokio::test]
async fn only_a_deleted_users_certificate_loses_its_zookeeper_access() -> Result<()> {
    let certs = TestCerts::new()?;
    let (former, never_a_user) = (certs.of_user("other")?, certs.of_user("kafka")?);
    for origin in Origin::ALL {
        let (address, _) = free_ports()?;
        let mut flags = certs.flags("zookeeper-", &certs.good, false);
        flags.push(format!("--zookeeper-trusted-ca-file={}", certs.ca.file.display()));
        flags.push(format!("--listen-zookeeper-urls=zks://{address}"));
        let mut cluster = start(origin, flags).await?;
        let open = async |certificate: &Issued| {
            eventually("a session", async || CertifiedSession::open(address, certificate)).await
        };
        cluster.run_conclavectl(0, &["auth", "enable"])?;
        let mut kept = open(&never_a_user).await?;
        let mut withdrawn = open(&former).await?;
        if origin == Origin::Upgraded {
            finalize(&cluster, &["--user=root:pw"]).await?;
        }

        cluster.run_conclavectl(0, &["--user=root:pw", "user", "delete", "other"])?;
        kept.read_root()?;
        ensure!(withdrawn.read_root().is_err() && CertifiedSession::open(address, &former).is_err(), "{origin:?}");

        cluster.kill(0)?;
        cluster.start_member(0).await?;
        open(&never_a_user).await?;
        ensure!(CertifiedSession::open(address, &former).is_err(), "{origin:?}: after a restart");

        restore(&mut cluster).await?;
        open(&never_a_user).await?;
        ensure!(CertifiedSession::open(address, &former).is_err(), "{origin:?}: after a restore");

        cluster.run_conclavectl(0, &["--user=root:pw", "user", "add", "other", "--no-password"])?;
        open(&former).await?;
    }
    Ok(())
}
