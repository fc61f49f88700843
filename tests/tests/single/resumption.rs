//! TLS sessions are never resumed, because a resumed handshake would accept a certificate that has expired since.

use std::sync::Arc;

use anyhow::{Result, ensure};
use conclave_net::tls::{TlsFlags, TrustPolicy, client_config};
use conclave_tests::{
    client::{TIMEOUT, connect_tcp},
    http1::Connection,
    process::Kind,
    secured::{TestCerts, secure},
};
use rustls::{
    ClientConnection, StreamOwned,
    client::{ClientSessionMemoryCache, ClientSessionStore, Resumption},
    pki_types::ServerName,
};

#[test]
fn a_client_gets_no_session_to_resume() -> Result<()> {
    let certificates = TestCerts::new()?;
    for version in ["TLS1.2", "TLS1.3"] {
        let mut flags = certificates.flags("", &certificates.good, false);
        flags.push(format!("--tls-max-version={version}"));
        let server = secure(Kind::Conclave, flags)?;
        let (sessions, name) = (Arc::new(ClientSessionMemoryCache::new(256)), ServerName::from(server.client.ip()));
        let mut config = client_config(&TlsFlags::default(), &TrustPolicy::Any, None).map_err(anyhow::Error::msg)?;
        config.resumption = Resumption::store(sessions.clone());
        let socket = connect_tcp(server.client, TIMEOUT)?;
        let stream = StreamOwned::new(ClientConnection::new(Arc::new(config), name.clone())?, socket);
        Connection::new(stream).call("GET", "/version", &[], "")?;
        ensure!(sessions.tls12_session(&name).is_none() && sessions.take_tls13_ticket(&name).is_none(), "{version}");
    }
    Ok(())
}
