//! Authentication, TLS and the audit log.

use std::fs;

use anyhow::{Result, ensure};
use conclave_state::znode::Code;
use conclave_tests::{
    client::Client,
    cluster::eventually,
    drop_in::Started,
    process::{Server, free_ports, metric},
    secured::TestCerts,
    zookeeper::{
        LONG_SESSIONS, Session, four_letter_word, program,
        request::{self, EPHEMERAL, PERSISTENT, Request},
        start_member,
    },
};
use conclave_wire::etcdserverpb as pb;
use conclave_zookeeper::codec::{Opcode, Reader};
use tempfile::NamedTempFile;

use super::foreign;

async fn enable_authentication(server: &Server) -> Result<()> {
    let mut auth = Client::connect(&server.url()).await?.auth;
    let options = Some(conclave_wire::authpb::UserAddOptions { no_password: true });
    auth.user_add(pb::AuthUserAddRequest { name: "root".into(), options, ..Default::default() }).await?;
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// Returns the file and its flag.
fn users_file() -> Result<(NamedTempFile, String)> {
    let file = NamedTempFile::new()?;
    fs::write(&file, "ann:secret\n")?;
    let flag = format!("--zookeeper-sasl-users-file={}", file.path().display());
    Ok((file, flag))
}

#[tokio::test]
async fn cluster_authentication_excludes_unverified_clients() -> Result<()> {
    let (_file, users) = users_file()?;
    let (server, address) = start_member(&[&users, "--audit-log=stderr", "--zookeeper-commands=*"]).await?;
    let mut earlier = Session::open(address).await?;
    earlier.succeed(&request::read(Opcode::GetChildren, "/", true)).await?;
    enable_authentication(&server).await?;

    let create = request::create("/a", b"confidential", PERSISTENT);
    for request in [&create, &request::read(Opcode::GetData, "/", false), &request::empty(Opcode::Ping)] {
        let mut session = Session::open(address).await?;
        session.succeed(&request::auth("digest", "ann:wrong")).await?;
        assert_eq!(session.call(request).await?.code, Code::AuthRequired as i32);
        session.expect_closed().await?;
    }
    let (mut session, sasl) =
        (Session::open(address).await?, |token| Request::new(Opcode::Sasl, |out| out.string(token)));
    session.succeed(&sasl("")).await?;
    assert_eq!(session.call(&sasl("username=ann,cnonce=1,response=00")).await?.code, Code::AuthFailed as i32);
    session.expect_closed().await?;
    assert!(four_letter_word(address, "wchp")?.contains("authentication is on"));
    assert_eq!(four_letter_word(address, "stat")?.matches("127.0.0.1").count(), 1, "it lists only its own client");

    let mut verified = Session::open(address).await?;
    verified.succeed(&request::auth("digest", "ann:secret")).await?;
    verified.succeed(&create).await?;
    earlier.expect_closed().await?;
    let call = r#""call":"zookeeper/create","what":[{"op":"create","key":"/a"}]"#;
    server.wait_for_log(&format!(r#""by":"unverified digest",{call},"code":"AuthRequired""#)).await?;
    server.wait_for_log(&format!(r#""user":"ann","by":"digest",{call},"code":"OK""#)).await?;
    assert!(!server.log().contains("secret") && !server.log().contains("confidential"));
    Ok(())
}

#[tokio::test]
async fn logins_follow_the_users_file() -> Result<()> {
    let (file, users) = users_file()?;
    let (server, address) = start_member(&[&users]).await?;
    enable_authentication(&server).await?;

    for contents in ["ann:renewed\n", "an invalid file changes nothing"] {
        fs::write(&file, contents)?;
        for (login, expected) in [("ann:renewed", 0), ("ann:secret", Code::AuthRequired as i32)] {
            let mut session = Session::open(address).await?;
            session.succeed(&request::auth("digest", login)).await?;
            assert_eq!(session.call(&request::read(Opcode::Exists, "/", false)).await?.code, expected, "{login}");
        }
    }
    server.wait_for_log("failed to reload SASL user files").await
}

#[tokio::test]
async fn unverified_clients_cannot_use_up_the_sessions() -> Result<()> {
    let ((_file, users), log_in) = (users_file()?, request::auth("digest", "ann:secret"));
    let flags = [users.as_str(), "--zookeeper-max-sessions=3", LONG_SESSIONS];
    let (server, address) = start_member(&flags).await?;
    enable_authentication(&server).await?;
    let (mut reader, mut owner) = (Session::open(address).await?, Session::open(address).await?);
    reader.succeed(&log_in).await?;
    owner.succeed(&log_in).await?;
    owner.succeed(&request::create("/lock", b"", EPHEMERAL)).await?;
    // This is now the oldest unverified connection, but its session holds a lock.
    let _resumed = owner.resume(address).await?;

    let mut idle = Session::open(address).await?.resume(address).await?;
    let abandoned = Session::open(address).await?;
    idle.expect_closed().await?;
    drop(abandoned);
    eventually("end of the abandoned session", async || {
        ensure!(metric(server.client, "conclave_zookeeper_sessions")? < 3.0);
        Session::open(address).await?.succeed(&log_in).await
    })
    .await?;
    assert!(Session::open(address).await.is_err(), "the limit applies to verified clients");
    reader.succeed(&request::read(Opcode::Exists, "/lock", false)).await.map(drop)
}

#[tokio::test]
async fn anonymous_clients_can_be_allowed_but_never_see_keys() -> Result<()> {
    let (server, address) = start_member(&["--zookeeper-allow-anonymous"]).await?;
    Client::connect(&server.url()).await?.kv.put(pb::PutRequest { key: "/a".into(), ..Default::default() }).await?;
    enable_authentication(&server).await?;
    let reply = Session::open(address).await?.call(&request::read(Opcode::GetData, "/a", false)).await?;
    assert_eq!(reply.code, Code::NoNode as i32);
    assert!(four_letter_word(address, "dump")?.contains("not in the whitelist"));
    Ok(())
}

#[tokio::test]
async fn kazoo_authenticates_with_sasl_and_with_a_certificate() -> Result<()> {
    let (mut python, certificates) = (program("kazoo")?, TestCerts::new()?);
    let ((_file, users), (plain, tls)) = (users_file()?, free_ports()?);
    let mut flags = certificates.flags("", &certificates.good, true);
    flags.extend([users, format!("--listen-zookeeper-urls=zk://{plain},zks://{tls}")]);
    let (server, _) = start_member(&Vec::from_iter(flags.iter().map(String::as_str))).await?;
    enable_authentication(&server).await?;
    let bob = certificates.of_user("bob")?;
    python.arg(foreign("kazoo/security.py")).args([plain.to_string(), tls.to_string()]);
    python.args([&certificates.ca.file, &bob.certificate, &bob.key]);
    Started::new(python)?.until("passed").map(drop)
}

#[tokio::test]
async fn a_client_that_cannot_log_in_loses_its_ephemerals_although_it_reconnects() -> Result<()> {
    let (_file, users) = users_file()?;
    let (_server, address) = start_member(&[&users, "--zookeeper-require-auth=digest"]).await?;
    let log_in = request::auth("digest", "ann:secret");
    let mut revoked = Session::open(address).await?;
    revoked.succeed(&log_in).await?;
    revoked.succeed(&request::create("/lock", b"", EPHEMERAL)).await?;
    // The first reconnect shortens the timeout.
    revoked.timeout_ms = 4_000;
    eventually("expiry", async || {
        let mut resumed = revoked.resume(address).await?;
        ensure!(resumed.id == 0, "{:?}", resumed.call(&request::auth("digest", "ann:old")).await);
        Ok(())
    })
    .await?;

    // A client whose logins were only interrupted still gets its session back.
    let mut interrupted = Session::open(address).await?.resume(address).await?;
    let mut resumed = interrupted.resume(address).await?;
    resumed.send(&[log_in, request::create("/lock", b"", EPHEMERAL)]).await?;
    for _ in 0..2 {
        assert_eq!(resumed.receive().await?.map(|reply| reply.code), Some(0));
    }
    interrupted.expect_closed().await
}

#[tokio::test]
async fn skipped_acls_are_stored_but_not_checked() -> Result<()> {
    let (_server, address) = start_member(&["--zookeeper-skip-acl"]).await?;
    let mut session = Session::open(address).await?;
    let private = [request::acl(1, "sasl", "ann")];
    session.succeed(&Request::new(Opcode::SetAcl, |out| out.string("/").acls(&private).i32(-1))).await?;

    session.succeed(&request::create("/a", b"", PERSISTENT)).await?;
    let acl = session.succeed(&Request::new(Opcode::GetAcl, |out| out.string("/"))).await?;
    assert_eq!(Reader::new(&acl).acls()?, private);
    Ok(())
}

#[tokio::test]
async fn the_port_has_its_own_certificates_required_schemes_and_super_users() -> Result<()> {
    let certificates = TestCerts::new()?;
    let (_file, users) = users_file()?;
    let (plain, tls) = free_ports()?;
    let mut flags = certificates.flags("zookeeper-", &certificates.good, false);
    flags.extend([users, format!("--listen-zookeeper-urls=zk://{plain},zks://{tls}")]);
    flags.push(format!("--zookeeper-trusted-ca-file={}", certificates.ca.file.display()));
    flags.extend(
        ["require-auth=sasl,x509", "sasl-super-users=ann", "x509-super-user=CN=bob"]
            .map(|flag| format!("--zookeeper-{flag}")),
    );
    let _member = start_member(&Vec::from_iter(flags.iter().map(String::as_str))).await?;

    let mut other_scheme = Session::open(plain).await?;
    other_scheme.succeed(&request::auth("digest", "ann:secret")).await?;
    assert_eq!(other_scheme.call(&request::read(Opcode::Exists, "/", false)).await?.code, Code::AuthRequired as i32);

    let bob = certificates.of_user("bob")?;
    let mut python = program("kazoo")?;
    python.arg(foreign("kazoo/security.py")).args([plain.to_string(), tls.to_string()]);
    python.args([&certificates.ca.file, &bob.certificate, &bob.key]).arg("super");
    Started::new(python)?.until("passed").map(drop)
}
