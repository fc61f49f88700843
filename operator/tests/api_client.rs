//! The plugin and `conclave-operator plan` with kubectl's kubeconfigs and proxy settings.
//!
//! The API server is a TLS server that records who calls it. Proxies pass each connection to it without a lookup.

use std::{fs, path::PathBuf, process::Command, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use conclave_net::tls::{self, TlsFlags, der};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, PublicKeyData, SigningKey};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
    sync::mpsc::{Sender, channel},
};

const PLAN: [&str; 2] = [env!("CARGO_BIN_EXE_conclave-operator"), "plan"];
const STATUS: [&str; 3] = [env!("CARGO_BIN_EXE_kubectl-conclave"), "status", "orders"];
/// What the API server records for the default user and namespace.
const DEFAULT_CALLER: &str = "Bearer t in default";

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// What a port expects before the API server's handshake.
#[derive(Clone, Copy)]
enum Port {
    Direct,
    HttpProxy,
    HttpsProxy,
    SocksProxy,
}

struct Site {
    dir: tempfile::TempDir,
    port: Port,
    listener: TcpListener,
    tls: Arc<tls::Server>,
}

impl Site {
    /// The server's certificate is its own CA, as `openssl req -x509` makes it. The user's has X.509 version 1.
    async fn new(port: Port) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::new(["api.test".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let user_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        for (name, content) in [
            ("ca.crt", params.self_signed(&key).unwrap().pem()),
            ("ca.key", key.serialize_pem()),
            ("user.crt", version_1_certificate("ann", &user_key)),
            ("user.key", user_key.serialize_pem()),
        ] {
            fs::write(dir.path().join(name), content).unwrap();
        }

        let flags = TlsFlags {
            cert_file: dir.path().join("ca.crt"),
            key_file: dir.path().join("ca.key"),
            trusted_ca_file: dir.path().join("user.crt"),
            client_cert_optional: true,
            ..TlsFlags::default()
        };
        let tls = Arc::new(tls::Server::new("client", &flags, false, Duration::from_secs(60)).unwrap());
        Self { dir, port, listener: TcpListener::bind("127.0.0.1:0").await.unwrap(), tls }
    }

    fn address(&self) -> String {
        self.listener.local_addr().unwrap().to_string()
    }

    fn write(&self, name: &str, content: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::write(&path, content).unwrap();
        path
    }

    fn base64(&self, name: &str) -> String {
        STANDARD.encode(fs::read(self.dir.path().join(name)).unwrap())
    }

    /// Writes the file `config`. `fields` adds to the cluster and the context, and replaces the user.
    fn configure(&self, fields: &Value) {
        let with = |mut section: Value, name: &str| {
            section.as_object_mut().unwrap().extend(fields[name].as_object().cloned().unwrap_or_default());
            section
        };
        let cluster = json!({ "server": format!("https://{}", self.address()), "certificate-authority": "ca.crt" });
        let config = json!({
            "current-context": "c",
            "contexts": [{ "name": "c", "context": with(json!({ "cluster": "c", "user": "u" }), "context") }],
            "clusters": [{ "name": "c", "cluster": with(cluster, "cluster") }],
            "users": [{ "name": "u", "user": fields.get("user").unwrap_or(&json!({ "token": "t" })) }],
        });
        self.write("config", &config.to_string());
    }

    /// Returns what the port saw up to the first request, or else the command's error.
    async fn run(&self, line: &[&str], variables: &[(&str, &str)]) -> String {
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).current_dir(self.dir.path()).env_clear().env("KUBECONFIG", "config");
        command.envs(variables.iter().copied());
        let mut running = tokio::task::spawn_blocking(move || command.output().unwrap());

        let (record, mut records) = channel(1);
        let output = loop {
            tokio::select! {
                output = &mut running => break output.unwrap(),
                accepted = self.listener.accept() => {
                    let stream = Box::new(accepted.unwrap().0);
                    tokio::spawn(serve(stream, self.port, Arc::clone(&self.tls), record.clone()));
                }
            }
        };
        records.try_recv().unwrap_or_else(|_| String::from_utf8(output.stderr).unwrap())
    }
}

/// A self-signed certificate without the version field and extensions, as `openssl x509 -req` made them until 3.2.
fn version_1_certificate(name: &str, key: &KeyPair) -> String {
    const SEQUENCE: u8 = 0x30;
    const BIT_STRING: u8 = 0x03;
    const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
    const ECDSA_WITH_SHA256: &[u8] = &[0x30, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];

    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    let modern = params.self_signed(key).unwrap();
    let end_of = |part: &[u8]| modern.der().windows(part.len()).position(|at| at == part).unwrap() + part.len();

    let body = der::encode(SEQUENCE, &modern.der()[end_of(VERSION_3)..end_of(key.der_bytes())]);
    let signature = der::encode(BIT_STRING, &[vec![0], key.sign(&body).unwrap()].concat());
    let certificate = der::encode(SEQUENCE, &[&body[..], ECDSA_WITH_SHA256, &signature].concat());
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(certificate))
}

/// Records the first request, and refuses it. Returns `None` if the client gives up before that.
async fn serve(mut stream: Box<dyn Stream>, port: Port, tls: Arc<tls::Server>, record: Sender<String>) -> Option<()> {
    if matches!(port, Port::HttpsProxy) {
        stream = Box::new(tls.accept(stream, None).await.ok()?.0);
    }
    let route = match port {
        Port::Direct => String::new(),
        Port::HttpProxy | Port::HttpsProxy => accept_tunnel(&mut stream).await?,
        Port::SocksProxy => accept_socks(&mut stream).await?,
    };

    let (mut stream, caller) = tls.accept(stream, None).await.ok()?;
    let head = read_head(&mut stream).await?;
    let user = caller.map_or_else(|| header(&head, "authorization").to_owned(), |caller| caller.common_name.clone());
    let namespace = head.split_once("/namespaces/")?.1.split('/').next()?;
    record.try_send(format!("{route}{user} in {namespace}")).ok()?;
    stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n").await.ok()?;
    stream.shutdown().await.ok()
}

async fn read_head(stream: &mut impl Stream) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?.into());
    }
    Some(head)
}

fn header<'a>(head: &'a str, wanted: &str) -> &'a str {
    let mut fields = head.lines().filter_map(|line| line.split_once(": "));
    fields.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map_or("", |(_, value)| value)
}

/// Returns `LOGIN to HOST:PORT, `.
async fn accept_tunnel(stream: &mut impl Stream) -> Option<String> {
    let head = read_head(stream).await?;
    let target = head.strip_prefix("CONNECT ")?.split(' ').next()?;
    let login = STANDARD.decode(header(&head, "proxy-authorization").trim_start_matches("Basic ")).ok()?;
    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.ok()?;
    stream.flush().await.ok()?;
    Some(format!("{} to {target}, ", String::from_utf8(login).ok()?))
}

/// Like [`accept_tunnel`], for a client that has a password and leaves the lookup to the proxy (RFC 1928 and 1929).
async fn accept_socks(stream: &mut impl Stream) -> Option<String> {
    let _methods = read_field(stream, 1).await?;
    stream.write_all(&[5, 2]).await.ok()?;
    let user = read_field(stream, 1).await?;
    let password = read_field(stream, 0).await?;
    stream.write_all(&[1, 0]).await.ok()?;
    let host = read_field(stream, 4).await?;
    let port = stream.read_u16().await.ok()?;
    stream.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await.ok()?;
    Some(format!("{user}:{password} to {host}:{port}, "))
}

/// Skips `skipped` bytes, and reads a length and that much text.
async fn read_field(stream: &mut impl Stream, skipped: usize) -> Option<String> {
    stream.read_exact(&mut vec![0; skipped]).await.ok()?;
    let mut text = vec![0; stream.read_u8().await.ok()?.into()];
    stream.read_exact(&mut text).await.ok()?;
    String::from_utf8(text).ok()
}

#[tokio::test]
async fn each_kind_of_proxy_gets_its_login_and_the_servers_name() {
    let expected = format!("me:p@ss to api.test:443, {DEFAULT_CALLER}");
    for (port, scheme) in [(Port::HttpProxy, ""), (Port::HttpsProxy, "https://"), (Port::SocksProxy, "socks5://")] {
        let site = Site::new(port).await;
        let url = format!("{scheme}me:p%40ss@{}", site.address());
        site.configure(&json!({ "cluster": { "server": "https://api.test" } }));
        assert_eq!(site.run(&PLAN, &[("HTTPS_PROXY", &url), ("NO_PROXY", "other.test,")]).await, expected);
        site.configure(&json!({ "cluster": { "server": "https://api.test", "proxy-url": url } }));
        assert_eq!(site.run(&STATUS, &[("NO_PROXY", "*")]).await, expected);
    }
}

#[tokio::test]
async fn an_exempt_server_is_reached_whatever_the_proxy_variable_says() {
    let site = Site::new(Port::Direct).await;
    site.configure(&json!({}));
    for line in [&PLAN[..], &STATUS] {
        assert_eq!(site.run(line, &[("HTTPS_PROXY", "no URL at all")]).await, DEFAULT_CALLER);
    }
}

#[tokio::test]
async fn missing_files_and_empty_contexts_in_a_list_are_skipped() {
    let site = Site::new(Port::Direct).await;
    site.configure(&json!({}));
    site.write("first", "apiVersion: v1\nkind: Config\nclusters: null\ncurrent-context: \"\"\n");
    assert_eq!(site.run(&PLAN, &[("KUBECONFIG", "absent::first:config")]).await, DEFAULT_CALLER);

    let with_flag = [&STATUS[..], &["--kubeconfig=config", "--context=c"]].concat();
    assert_eq!(site.run(&with_flag, &[("KUBECONFIG", "absent")]).await, DEFAULT_CALLER);
    let error = site.run(&STATUS, &[("KUBECONFIG", "absent")]).await;
    assert!(error.contains(r#"there is no kubeconfig at ["absent"]"#), "{error}");
}

#[tokio::test]
async fn fields_mean_what_they_mean_to_kubectl() {
    let site = Site::new(Port::Direct).await;
    site.write("token", "from-file\n");
    let mut wrapped = site.base64("ca.crt");
    wrapped.insert(64, '\n');
    let embedded =
        json!({ "client-certificate-data": site.base64("user.crt"), "client-key-data": site.base64("user.key") });
    let exec = json!({ "command": "/bin/echo", "args": [r#"{"status":{"token":"from-command"}}"#] });

    for (fields, expected) in [
        (json!({ "context": { "namespace": "shop" } }), "Bearer t in shop"),
        (json!({ "context": { "namespace": "" }, "cluster": { "tls-server-name": "" } }), DEFAULT_CALLER),
        (json!({ "cluster": { "server": site.address() } }), DEFAULT_CALLER),
        (json!({ "cluster": { "certificate-authority": "", "certificate-authority-data": wrapped } }), DEFAULT_CALLER),
        (json!({ "cluster": { "certificate-authority": "", "insecure-skip-tls-verify": true } }), DEFAULT_CALLER),
        (json!({ "user": { "token": "old", "tokenFile": "token" } }), "Bearer from-file in default"),
        (json!({ "user": { "token": "", "exec": exec } }), "Bearer from-command in default"),
        (json!({ "user": { "client-certificate": "user.crt", "client-key": "user.key" } }), "ann in default"),
        (json!({ "user": embedded }), "ann in default"),
    ] {
        site.configure(&fields);
        assert_eq!(site.run(&PLAN, &[]).await, expected, "{fields}");
    }
}

#[tokio::test]
async fn an_error_names_its_cause() {
    let site = Site::new(Port::Direct).await;
    let proxy = format!("http://me:secret@{}", site.address());
    for (fields, cause) in [
        (json!({ "cluster": { "certificate-authority": "user.crt" } }), "invalid peer certificate"),
        (json!({ "cluster": { "tls-server-name": "other.test" } }), "invalid peer certificate"),
        (json!({ "cluster": { "certificate-authority-data": "AAAA" } }), "certificate-authority-data: "),
        (json!({ "cluster": { "proxy-url": proxy } }), "the proxy http://127.0.0.1:"),
        (json!({ "context": { "cluster": "other" } }), r#"no cluster "other""#),
        (json!({ "user": { "client-certificate": "user.crt", "client-key": "ca.key" } }), "the key does not match"),
    ] {
        site.configure(&fields);
        let error = site.run(&STATUS, &[]).await;
        assert!(error.contains(cause) && !error.contains("secret"), "{fields}: {error}");
    }
}
