//! TLS sessions are never resumed, because a resumed handshake would accept a certificate that has expired since.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::Arc,
};

use anyhow::{Result, ensure};
use conclave_net::tls::{TlsFlags, TrustPolicy, client_config};
use conclave_tests::{
    client::TIMEOUT,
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
        let socket = TcpStream::connect(server.client)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut stream = StreamOwned::new(ClientConnection::new(Arc::new(config), name.clone())?, socket);
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
        stream.read_exact(&mut [0; 12])?;
        ensure!(sessions.tls12_session(&name).is_none() && sessions.take_tls13_ticket(&name).is_none(), "{version}");
    }
    Ok(())
}
