//! The real cloud clients against a scripted HTTP server on loopback.

use std::{
    ffi::OsString,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    os::unix::ffi::OsStringExt,
    sync::mpsc::{self, Receiver},
};

use object_store::{
    ClientConfigKey,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::MicrosoftAzureBuilder,
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
};

use super::{at, source, streamed};
use crate::{upload::Upload, *};

/// As a status: keep the connection open and never respond.
const HANG: u16 = 0;
/// As a status: close the connection without a response.
const CLOSE: u16 = 1;

/// Responds to one request per connection, in order. Returns the flags that reach it, and the request lines.
fn serve(script: Vec<(u16, Vec<u8>)>) -> (Access, Receiver<String>) {
    let (listener, (seen, requests)) = (TcpListener::bind("127.0.0.1:0").unwrap(), mpsc::channel());
    let access = Access { endpoint: format!("http://{}", listener.local_addr().unwrap()), ..Access::default() };
    std::thread::spawn(move || {
        let mut hanging = Vec::new();
        for (status, body) in script {
            let mut socket = BufReader::new(listener.accept().unwrap().0);
            let head: Vec<_> =
                socket.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            socket.read_exact(&mut vec![0; length.unwrap_or(0)]).unwrap();
            let _ = seen.send(head[0].clone());
            let (length, last) = (body.len(), body.len().saturating_sub(1));
            let response = format!(
                "HTTP/1.1 {status} X\r\nconnection: close\r\netag: \"1\"\r\nlast-modified: Tue, 15 Nov 1994 08:12:31 GMT\r\n\
                 content-length: {length}\r\ncontent-range: bytes 0-{last}/{length}\r\n\r\n"
            );
            let body = if head[0].starts_with("HEAD") { &[][..] } else { &body };
            match status {
                HANG => hanging.push(socket),
                CLOSE => {}
                _ => socket.get_mut().write_all(&[response.as_bytes(), body].concat()).unwrap(),
            }
        }
    });
    (access, requests)
}

fn statuses(script: &[u16]) -> (Access, Receiver<String>) {
    serve(script.iter().map(|status| (*status, Vec::new())).collect())
}

/// S3, GCS and Azure with static credentials. Each builder starts with `preset` as if the environment had named it.
fn clouds(access: &Access, preset: &str) -> [Location; 3] {
    let _ = rustls::crypto::ring::default_provider().install_default();
    // An explicit proxy that excludes loopback disables the proxy of the environment.
    let settings = [
        ("TIMEOUT", "5s"),
        ("PROXY_URL", &access.endpoint),
        ("PROXY_EXCLUDES", "127.0.0.1"),
        ("DISABLE_SYSTEM_CERTIFICATES", "true"),
    ];
    let options = || access.options("", settings.map(|(name, value)| (name.into(), value.into()))).unwrap();
    let s3 = AmazonS3Builder::new().with_bucket_name("b").with_access_key_id("id").with_secret_access_key("secret");
    let gcs = GoogleCloudStorageBuilder::new().with_bucket_name("b").with_config(GoogleConfigKey::BearerToken, "token");
    let azure = MicrosoftAzureBuilder::new().with_container_name("b").with_account("a").with_access_key("a2V5");
    [
        access.s3(s3.with_config(AmazonS3ConfigKey::S3Endpoint, preset), options()),
        access.gcs(gcs.with_base_url(preset), options()),
        access.azure(azure.with_endpoint(preset.to_owned()), options()),
    ]
    .map(|store| Location::of(store.unwrap()))
}

fn s3(access: &Access) -> Location {
    clouds(access, &access.endpoint)[0].clone()
}

#[tokio::test]
async fn the_endpoint_flag_overrides_the_environment() {
    let ((flag, to_flag), (environment, to_environment)) = (statuses(&[404; 3]), statuses(&[404; 3]));
    for location in clouds(&flag, &environment.endpoint) {
        assert!(location.head("x").await.unwrap().is_none());
    }
    assert_eq!((to_flag.try_iter().count(), to_environment.try_iter().count()), (3, 0));
}

#[test]
fn an_invalid_endpoint_is_rejected() {
    for endpoint in ["localhost:9000", "ftp://localhost", "http://", "http://localhost/a b", "/"] {
        let rejected = Access { endpoint: endpoint.to_owned(), ..Access::default() }.options("", []).unwrap_err();
        assert!(rejected.text().contains("--store-endpoint"), "{endpoint}");
    }
}

#[test]
fn non_utf8_variables_are_ignored() {
    let latin1 = || OsString::from_vec(b"caf\xe9".to_vec());
    let environment = [(latin1(), "x".into()), ("OTHER".into(), latin1()), ("AWS_TIMEOUT".into(), "7s".into())];
    let options = Access::default().options("AWS_", environment).unwrap();
    assert_eq!(options.get_config_value(&ClientConfigKey::Timeout).as_deref(), Some("7s"));
}

#[tokio::test]
async fn retries_outlast_throttling() {
    let (access, _) = statuses(&[503, 503, 429, 500, CLOSE, 503, 503, 404]);
    assert!(s3(&access).head("x").await.unwrap().is_none());
}

#[tokio::test]
async fn a_conditional_write_that_hangs_is_repeated() {
    let (access, requests) = statuses(&[HANG, 200]);
    s3(&access).create("x", "data".into()).await.unwrap();
    assert_eq!(requests.try_iter().filter(|line| line.starts_with("PUT")).count(), 2);
}

#[tokio::test]
async fn a_store_without_conditional_writes_gets_a_plain_one_at_once() {
    let (access, requests) = statuses(&[501, 404, 200]);
    s3(&access).create("x", "data".into()).await.unwrap();
    assert_eq!(requests.try_iter().map(|line| line[..4].to_owned()).collect::<Vec<_>>(), ["PUT ", "HEAD", "PUT "]);
}

#[tokio::test]
async fn a_lost_completion_response_does_not_fail_the_upload() {
    for (lookup, exists) in [(200, true), (404, false)] {
        let mut script = vec![(200, b"<Result><UploadId>1</UploadId></Result>".to_vec())];
        script.extend([200, CLOSE, 404, lookup, 204].map(|status| (status, Vec::new())));
        let mut upload = Upload::new(s3(&serve(script).0), Name::new(at(0), 1, 1), 4);
        upload.write("data".into()).await.unwrap();
        assert_eq!(upload.finish().await.is_ok(), exists);
    }
}

#[tokio::test]
async fn failed_verification_writes_no_manifest() {
    let (stream, mut damaged) = (streamed(3, 10), streamed(3, 10));
    damaged[100] ^= 1;
    let (access, requests) = serve([200, 200, 200, 206, 403].map(|status| (status, damaged.clone())).into());
    let mut upload = BackupUpload::new(&s3(&access), source(), at(0), 1);
    upload.push(stream.into()).await.unwrap();
    assert!(upload.finish(true).await.unwrap_err().text().starts_with("verification failed"));
    assert_eq!(requests.try_iter().find(|line| line.contains(".json")), None);
}

#[tokio::test]
async fn listings_ignore_foreign_keys() {
    let ours = format!("{}.archive", Name::new(at(0), 1, 1));
    let keys = ["..", "conclave-\u{1}", "conclave-&#x1;", ours.as_str(), "tab\there", "&lt;/Contents&gt;", ""];
    let objects = keys.map(|key| {
        format!("<Contents><Key>pre/fix/{key}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>")
    });
    let blobs = keys.map(|key| {
        format!(
            "<Blob><Name>pre/fix/{key}</Name><Properties><Last-Modified>Tue, 15 Nov 1994 08:12:31 GMT</Last-Modified>\
             <Content-Length>1</Content-Length><Content-Type>x</Content-Type></Properties></Blob>"
        )
    });
    let s3 = format!("<R>{}<CommonPrefixes><Prefix>pre/fix//</Prefix></CommonPrefixes></R>", objects.concat());
    let azure = format!("<R><Blobs>{}<BlobPrefix><Name>pre/fix//</Name></BlobPrefix></Blobs></R>", blobs.concat());
    let (access, _) = serve([&s3, &s3, &azure].map(|page| (200, page.clone().into_bytes())).into());

    let dir = tempfile::tempdir().unwrap();
    for name in [ours.as_bytes(), b"caf\xe9", b"line\nbreak", b"increments"] {
        std::fs::write(dir.path().join(OsString::from_vec(name.to_vec())), "x").unwrap();
    }
    std::os::unix::fs::symlink("loop", dir.path().join("loop")).unwrap();
    let local = Location::open(dir.path().to_str().unwrap(), &Access::default()).unwrap();
    assert_eq!(Inventory::read(&local).await.unwrap().catalog.unfinished.len(), 1);
    for location in clouds(&access, &access.endpoint) {
        assert_eq!(catalog(&location).await.unwrap().unfinished.len(), 1);
    }
}
