//! Access that depends on authentication stays closed while authentication is off, and ends with its user.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
};

use anyhow::{Result, ensure};
use conclave_tests::{
    client::Client,
    drop_in::retry_until_ok,
    http1::{Connection, get},
    pki::{self, Issued},
    process::{Kind, Server, free_ports},
    secured::{TestCerts, secure},
    zookeeper::{Session, request},
};
use conclave_wire::etcdserverpb as pb;
use conclave_zookeeper::codec::{Opcode, Writer};
use rustls::{ClientConnection, StreamOwned};
use tonic::Code;

const AUTH_IS_OFF: &str = "not served until authentication is enabled";

/// A member with optional client certificates, and the users `root` and `app`. Authentication is off.
struct Member {
    server: Server,
    certs: TestCerts,
    root: Client,
    /// Serves clients with and without TLS.
    zookeeper: SocketAddr,
    consul: SocketAddr,
}

impl Member {
    async fn start(extra_flags: &[&str]) -> Result<Self> {
        let certs = TestCerts::new()?;
        let (zookeeper, consul) = free_ports()?;
        let mut flags = certs.flags("", &certs.good, true);
        flags.extend(["--client-cert-optional", "--enable-http-sd", "--bcrypt-cost=4"].map(str::to_owned));
        flags.push(format!("--listen-zookeeper-urls=zk://{zookeeper},zks://{zookeeper}"));
        flags.push(format!("--listen-consul-urls=http://{consul}"));
        flags.extend(extra_flags.iter().map(|flag| (*flag).to_owned()));
        let server = secure(Kind::Conclave, flags)?;

        let mut root = Client::from_channel(pki::connect(server.client, Some(&certs.of_user("root")?)).await?);
        for name in ["root", "app"] {
            let user = pb::AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
            root.auth.user_add(user).await?;
        }
        root.auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await?;
        Ok(Self { server, certs, root, zookeeper, consul })
    }

    async fn read(&self, cert: Option<&Issued>) -> Result<Code> {
        let mut client = Client::from_channel(pki::connect(self.server.client, cert).await?);
        let response = client.kv.range(pb::RangeRequest { key: "key".into(), ..Default::default() }).await;
        Ok(response.map_or_else(|status| status.code(), |_| Code::Ok))
    }

    /// Calls the JSON API without a certificate.
    fn post(&self, path: &str, body: &str) -> Result<String> {
        Connection::new(pki::open(self.server.client, None)?).call("POST", path, &[], body)?.text()
    }
}

/// A ZooKeeper session over TLS that has been served at least once.
struct TlsSession(StreamOwned<ClientConnection, TcpStream>);

impl TlsSession {
    fn open(member: &Member, cert: Option<&Issued>) -> Result<Self> {
        let mut session = Self(pki::open(member.zookeeper, cert)?);
        let mut handshake = Vec::new();
        Writer(&mut handshake).frame(|out| out.i32(0).i64(0).i32(i32::MAX).i64(0).buffer(Some(&[0; 16])).bool(false));
        session.exchange(&handshake)?;
        session.read_root()?;
        Ok(session)
    }

    /// Sends only a handshake, and returns the session's ID and password. The ID 0 opens a new session.
    fn attach(member: &Member, cert: &Issued, (id, password): (i64, [u8; 16])) -> Result<(i64, [u8; 16])> {
        let mut handshake = Vec::new();
        Writer(&mut handshake)
            .frame(|out| out.i32(0).i64(0).i32(i32::MAX).i64(id).buffer(Some(&password[..])).bool(false));
        let reply = Self(pki::open(member.zookeeper, Some(cert))?).exchange(&handshake)?;
        Ok((i64::from_be_bytes(reply[8..16].try_into()?), reply[20..36].try_into()?))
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

#[tokio::test]
async fn certificates_are_optional_only_while_authentication_is_on() -> Result<()> {
    let mut member = Member::start(&[]).await?;
    let app = member.certs.of_user("app")?;
    // The second round follows `auth disable`.
    for _ in 0..2 {
        assert_eq!(member.read(Some(&app)).await?, Code::Ok);
        retry_until_ok(|| TlsSession::open(&member, Some(&app)))?;

        assert_eq!(member.read(None).await?, Code::Unavailable);
        assert!(member.post("/v3/kv/range", r#"{"key":"a2V5"}"#)?.contains(AUTH_IS_OFF));
        assert!(pki::get(member.server.client, "/sd/prometheus", None)?.0.contains(AUTH_IS_OFF));
        assert!(TlsSession::open(&member, None).is_err());

        member.root.auth.auth_enable(pb::AuthEnableRequest {}).await?;
        assert!(member.post("/v3/auth/authenticate", r#"{"name":"app","password":"secret"}"#)?.contains(r#""token""#));
        member.root.auth.auth_disable(pb::AuthDisableRequest {}).await?;
    }
    Ok(())
}

#[tokio::test]
async fn only_listed_users_are_served_before_authentication() -> Result<()> {
    let flags = ["--pre-auth-users=root", "--zookeeper-allow-anonymous", "--registry-anonymous-user=app"];
    let mut member = Member::start(&flags).await?;
    let app = member.certs.of_user("app")?;
    assert_eq!(member.read(Some(&app)).await?, Code::Unavailable);
    assert!(get(member.consul, "/v1/catalog/services")?.1.contains(AUTH_IS_OFF));
    assert!(TlsSession::open(&member, Some(&app)).is_err());
    assert!(Session::open(member.zookeeper).await.is_err());

    member.root.auth.auth_enable(pb::AuthEnableRequest {}).await?;
    assert_eq!(member.read(Some(&app)).await?, Code::PermissionDenied);
    assert!(!get(member.consul, "/v1/catalog/services")?.1.contains(AUTH_IS_OFF));
    retry_until_ok(|| TlsSession::open(&member, Some(&app)))?;
    let mut open = Session::open(member.zookeeper).await?;

    member.root.auth.auth_disable(pb::AuthDisableRequest {}).await?;
    assert!(open.call(&request::read(Opcode::GetData, "/", false)).await.is_err());
    Ok(())
}

#[tokio::test]
async fn zookeeper_access_ends_with_the_role_or_the_user() -> Result<()> {
    let mut member = Member::start(&["--zookeeper-certificate-role=zk"]).await?;
    let app = member.certs.of_user("app")?;
    member.root.auth.role_add(pb::AuthRoleAddRequest { name: "zk".into() }).await?;
    member.root.auth.auth_enable(pb::AuthEnableRequest {}).await?;
    let root = member.certs.of_user("root")?;
    let mut administrator = retry_until_ok(|| TlsSession::open(&member, Some(&root)))?;

    for deletes_user in [false, true] {
        member
            .root
            .auth
            .user_grant_role(pb::AuthUserGrantRoleRequest { user: "app".into(), role: "zk".into() })
            .await?;
        let mut open = TlsSession::open(&member, Some(&app))?;
        let detached = TlsSession::attach(&member, &app, (0, [0; 16]))?;
        assert_eq!(TlsSession::attach(&member, &app, detached)?, detached);

        let auth = &mut member.root.auth;
        if deletes_user {
            auth.user_delete(pb::AuthUserDeleteRequest { name: "app".into() }).await?;
        } else {
            auth.user_revoke_role(pb::AuthUserRevokeRoleRequest { name: "app".into(), role: "zk".into() }).await?;
        }
        assert!(open.read_root().is_err(), "an open connection kept its access");
        assert!(TlsSession::attach(&member, &app, detached).is_err(), "a reconnection renewed the session");
        assert!(TlsSession::open(&member, Some(&app)).is_err());
    }
    administrator.read_root()
}

#[tokio::test]
async fn a_deleted_users_session_expires_even_if_a_password_login_is_possible() -> Result<()> {
    let digest = "--zookeeper-super-digest=super:AAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    let mut member =
        Member::start(&["--zookeeper-certificate-role=zk", "--zookeeper-max-session-timeout=4s", digest]).await?;
    let app = member.certs.of_user("app")?;
    member.root.auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "app".into(), role: "root".into() }).await?;
    member.root.auth.auth_enable(pb::AuthEnableRequest {}).await?;
    let session = retry_until_ok(|| TlsSession::attach(&member, &app, (0, [0; 16])))?;

    member.root.auth.user_delete(pb::AuthUserDeleteRequest { name: "app".into() }).await?;
    retry_until_ok(|| {
        ensure!(TlsSession::attach(&member, &app, session)?.0 == 0, "reconnecting keeps the session alive");
        Ok(())
    })
}
