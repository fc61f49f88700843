//! Only a TLS alert, and no other end of a connection, shows that a member rejects the operator's certificate.

use std::{fs, time::Duration};

use conclave_net::tls::{self, TlsFlags};
use conclave_operator::members::{Credentials, query_members};
use rcgen::generate_simple_self_signed;
use tokio::{
    io::{AsyncWriteExt, copy, sink},
    net::{TcpListener, TcpStream},
};

#[derive(Clone, Copy, Debug)]
enum Peer {
    /// Accepts the certificate, and closes the connection without a word, as a member does that is killed.
    Closes,
    /// Another program has the Pod's old address.
    SpeaksNoTls,
    /// Trusts another certificate than the operator's.
    Rejects,
}

async fn answer(peer: Peer, server: &tls::Server, mut stream: TcpStream) {
    match peer {
        Peer::Closes | Peer::Rejects => _ = server.accept(stream, None).await,
        Peer::SpeaksNoTls => {
            _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
            _ = copy(&mut stream, &mut sink()).await;
        }
    }
}

#[tokio::test]
async fn only_a_rejected_certificate_is_a_refusal() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, content: &str| {
        fs::write(dir.path().join(name), content).unwrap();
        dir.path().join(name)
    };
    let [own, other] = [(); 2].map(|()| generate_simple_self_signed(["member".to_owned()]).unwrap());
    let credentials = Credentials {
        trusted: own.cert.pem(),
        certificate: own.cert.pem(),
        key: own.signing_key.serialize_pem(),
        host: "member".to_owned(),
    };

    for (peer, trusted) in [(Peer::Closes, &own), (Peer::SpeaksNoTls, &own), (Peer::Rejects, &other)] {
        let flags = TlsFlags {
            cert_file: write("tls.crt", &credentials.certificate),
            key_file: write("tls.key", &credentials.key),
            trusted_ca_file: write("ca.crt", &trusted.cert.pem()),
            ..TlsFlags::default()
        };
        let server = tls::Server::new("client", &flags, false, Duration::from_secs(60)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let serving = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                answer(peer, &server, stream).await;
            }
        });

        // The outcome must not depend on the order in which the alert and the end of the connection arrive.
        for _ in 0..20 {
            let refusal = query_members([url.clone()], Some(&credentials)).await.refusal;
            assert_eq!(refusal.is_some(), matches!(peer, Peer::Rejects), "{peer:?}: {refusal:?}");
        }
        serving.abort();
    }
}
