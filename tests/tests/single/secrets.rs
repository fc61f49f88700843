//! Gives a server one secret of each kind at its most verbose settings, and searches all its output. The `auth` tests
//! search the data directory.

use std::{
    fs,
    io::Read,
    net::{SocketAddr, TcpListener},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
    thread,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use conclave_tests::{
    client::Client,
    cluster::eventually,
    http1,
    pki::{self, connect},
    process::{Kind, Options, Server, conclavectl, free_ports, run_to_end},
    secured::TestCerts,
};
use conclave_wire::etcdserverpb as pb;
use tonic::Request;

const PASSWORD: &str = "canary-password-of-root";
const GUESS: &str = "canary-password-that-is-wrong";
const REGISTRY: &str = "canary-password-of-a-registry";
const SIGNER: &str = "canary-key-that-signs-tokens";
const STOLEN: &str = "canary-token-of-somebody-else";
const VALUE: &str = "canary-value-of-a-key";

/// Returns the forms that a log could use: raw, base64 at any alignment, hex, and a list of numbers.
fn forms(secret: &str) -> Vec<String> {
    let in_base64 = |before: usize| {
        let text = STANDARD.encode([&vec![0; before][..], secret.as_bytes()].concat());
        // The edge characters depend on the neighbouring bytes.
        text[4..text.len() - 4].to_owned()
    };
    let numbers: Vec<_> = secret.bytes().map(|byte| byte.to_string()).collect();
    let mut forms: Vec<_> = (0..3).map(in_base64).collect();
    forms.push(secret.to_owned());
    forms.push(secret.bytes().map(|byte| format!("{byte:02x}")).collect());
    forms.push(numbers.join(", "));
    forms
}

fn reveals(text: &str, secret: &str) -> bool {
    forms(secret).iter().any(|form| text.contains(form))
}

/// Starts a trace collector that never responds. Messages are uncompressed, so the raw bytes can be searched.
fn collector() -> Result<(SocketAddr, Arc<Mutex<Vec<u8>>>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (address, all) = (listener.local_addr()?, Arc::new(Mutex::new(Vec::new())));
    let received = Arc::clone(&all);
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut chunk = [0; 4096];
            while let Ok(length @ 1..) = stream.read(&mut chunk) {
                received.lock().expect("the lock is not poisoned").extend(&chunk[..length]);
            }
        }
    });
    Ok((address, all))
}

fn with<T>(token: &str, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse()?);
    Ok(request)
}

/// Sends each secret in valid and invalid requests. Returns a token.
async fn use_secrets(server: &Server, certs: &TestCerts) -> Result<String> {
    let mut client = Client::from_channel(connect(server.client, Some(&certs.good)).await?);
    let login = |name: &str, password: &str| pb::AuthenticateRequest { name: name.into(), password: password.into() };
    let root = pb::AuthUserAddRequest { name: "root".into(), password: PASSWORD.into(), ..Default::default() };
    client.auth.user_add(root).await?;
    client.auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await?;
    client.auth.auth_enable(pb::AuthEnableRequest {}).await?;
    let token = client.auth.authenticate(login("root", PASSWORD)).await?.into_inner().token;
    for name in ["root", "nobody"] {
        client.auth.authenticate(login(name, GUESS)).await.expect_err("the password is wrong");
    }
    let put = || pb::PutRequest { key: "a".into(), value: VALUE.into(), ..Default::default() };
    client.kv.put(with(&token, put())?).await?;
    client.kv.put(with(STOLEN, put())?).await.expect_err("the token was never issued");
    let too_large = pb::PutRequest { value: VALUE.repeat(100_000).into(), ..put() };
    client.kv.put(with(&token, too_large)?).await.expect_err("it is too large");
    let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let found = client.kv.range(with(&token, get)?).await?.into_inner();
    ensure!(found.kvs[0].value == VALUE, "{found:?}");
    for (path, body) in [
        ("/v3/auth/authenticate", format!(r#"{{"name": "root", "password": "{PASSWORD}"}}"#)),
        ("/v3/auth/authenticate", format!(r#"{{"name": 1, "password": "{PASSWORD}""#)),
        ("/v3/kv/put", format!(r#"{{"key": "YQ==", "value": "{VALUE}"}}"#)),
    ] {
        let stream = pki::open(server.client, None)?;
        http1::send_request(stream, "POST", path, &[("authorization", &token)], &body)?.text()?;
    }
    Ok(token)
}

/// Returns conclavectl's output, regardless of its exit code.
fn printed_by_conclavectl(server: &Server, certs: &TestCerts) -> Result<String> {
    let mut all = String::new();
    for line in ["put b c", "status", "doctor", "user list"] {
        let mut command = Command::new(conclavectl()?);
        command.args([format!("--endpoints=https://{}", server.client), format!("--user=root:{PASSWORD}")]);
        command.arg(format!("--cacert={}", certs.ca.file.display()));
        command.arg("--debug").args(line.split(' '));
        let ended = run_to_end(command)?;
        ensure!(ended.stdout.len() + ended.stderr.len() > 0, "{line} printed nothing");
        all += &(ended.stdout + &ended.stderr);
    }
    Ok(all)
}

/// Changes one letter of the value in a stopped member's log.
fn damage(log: &Path) -> Result<()> {
    for entry in fs::read_dir(log)? {
        let path = entry?.path();
        let mut bytes = fs::read(&path)?;
        if let Some(index) = bytes.windows(VALUE.len()).position(|chunk| chunk == VALUE.as_bytes()) {
            bytes[index] ^= 1;
            return Ok(fs::write(path, bytes)?);
        }
    }
    anyhow::bail!("the value is not in the log")
}

#[tokio::test]
async fn no_output_contains_a_secret() -> Result<()> {
    let certs = TestCerts::new()?;
    let (addresses, (traces, spans)) = (free_ports()?, collector()?);
    let (signer, log, audit) = (certs.file("signer"), certs.file("log"), certs.file("audit"));
    fs::write(&signer, SIGNER)?;
    let more = [
        format!("--listen-client-urls=https://{}", addresses.0),
        format!("--advertise-client-urls=https://{}", addresses.0),
        format!("--auth-token=jwt,sign-method=HS256,priv-key={}", signer.display()),
        format!("--audit-log={}", audit.display()),
        format!("--distributed-tracing-address={traces}"),
        format!("--discovery-user=somebody:{REGISTRY}"),
    ];
    let verbose = "--bcrypt-cost=4 --log-level=debug --warning-apply-duration=1ns --audit-log-calls=all --enable-pprof \
                     --enable-distributed-tracing --distributed-tracing-sampling-rate=1000000 --discovery-password";
    let verbose = verbose.split(' ').map(str::to_owned).chain([REGISTRY.to_owned()]);
    let flags = certs.flags("", &certs.good, false).into_iter().chain(more).chain(verbose).collect();
    let data_dir = Some(certs.file("data"));
    let options = Options { flags, data_dir, addresses: Some(addresses), log: Some(log.clone()), ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let token = use_secrets(&server, &certs).await?;

    let mut output = vec![("conclavectl", printed_by_conclavectl(&server, &certs)?, "OK")];
    for (page, known) in [
        ("/metrics", "grpc_server_handled_total"),
        ("/debug/vars", "--discovery-password"),
        ("/debug/pprof/cmdline", "--discovery-password"),
        ("/health", "true"),
    ] {
        output.push((page, pki::get(server.client, page, None)?.0, known));
    }
    let stopped = server.stop()?;
    ensure!(stopped.success(), "{}", server.log());
    let traced = async || {
        let text = String::from_utf8_lossy(&spans.lock().expect("the lock is not poisoned")).into_owned();
        ensure!(text.contains("etcdserverpb.KV"), "{} bytes", text.len());
        Ok::<_, anyhow::Error>(text)
    };
    output.push(("traces", eventually("spans of calls", traced).await?, "etcdserverpb.Auth"));
    // Include the error for a corrupt log.
    damage(&server.data_dir.join("log"))?;
    let rejected = Server::start(Kind::Conclave, &options).err().context("the server started with a damaged log")?;
    output.push(("a refusal to start", format!("{rejected:#}"), "before it was ready"));
    output.push(("log", fs::read_to_string(log)?, "apply request took too long"));
    output.push(("audit log", fs::read_to_string(audit)?, "etcdserverpb.KV/Put"));

    let key = fs::read_to_string(&certs.good.key)?;
    let key = key.lines().nth(1).context("the PEM file has no body")?;
    let signature = token.rsplit('.').next().context("malformed token")?;
    let mut found = Vec::new();
    for (owner_of, text, known) in output {
        ensure!(text.contains(known), "the output of {owner_of} was not captured: {text}");
        let secrets = [PASSWORD, GUESS, REGISTRY, SIGNER, STOLEN, VALUE, key, signature];
        let displayed = secrets.into_iter().filter(|secret| reveals(&text, secret));
        found.extend(displayed.map(|secret| format!("{secret} appears in the output of {owner_of}")));
    }
    ensure!(found.is_empty(), "{found:#?}");
    Ok(())
}

#[test]
fn a_secret_is_found_in_all_its_forms() {
    let value = format!("12{VALUE}3");
    for text in [value.clone(), STANDARD.encode(&value), format!("{:?}", value.as_bytes())] {
        assert!(reveals(&text, VALUE) && !reveals(&text, PASSWORD), "{text}");
    }
}

/// In a world-readable directory, file permissions are the only protection.
#[tokio::test]
async fn data_files_are_private_to_their_owner() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
    let options = Options { data_dir: Some(dir.path().into()), ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let mut client = Client::connect(&server.url()).await?;
    client.kv.put(pb::PutRequest { key: "a".into(), value: VALUE.into(), ..Default::default() }).await?;
    ensure!(server.stop()?.success(), "{}", server.log());
    let mut dirs = vec![dir.path().to_owned()];
    let mut files = 0;
    while let Some(next) = dirs.pop() {
        for entry in fs::read_dir(next)? {
            let (path, found) = entry.map(|entry| (entry.path(), entry.metadata()))?;
            let (found, mode) = (found?.file_type(), fs::metadata(&path)?.permissions().mode());
            ensure!(mode & 0o077 == 0, "{}: {mode:o}", path.display());
            files += usize::from(found.is_file());
            dirs.extend(found.is_dir().then_some(path));
        }
    }
    ensure!(files > 5, "{files} files");
    Ok(())
}
