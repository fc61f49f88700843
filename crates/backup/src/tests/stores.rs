//! The real cloud clients against a scripted HTTP server on loopback.

use std::{
    ffi::OsString,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    os::unix::ffi::OsStringExt,
    sync::mpsc::{self, Receiver},
};

use object_store::ClientConfigKey;

use super::{at, source, streamed};
use crate::{
    cloud::{Bucket, Cloud},
    manifest::sample,
    upload::Upload,
    variables::Variables,
    *,
};

/// As a status: keep the connection open and never respond.
const HANG: u16 = 0;
/// As a status: close the connection without a response.
const CLOSE: u16 = 1;

/// Responds to one request per connection, in order. Returns the flags that reach it, and the request heads.
pub(super) fn serve(script: Vec<(u16, Vec<u8>)>) -> (Access, Receiver<String>) {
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
            let _ = seen.send(head.join("\n"));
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

/// Opens a bucket with static credentials and `more` variables. The environment names `endpoint` as the store.
///
/// Each value ends with a line break, as in a Secret that was made from a file.
pub(super) fn open(
    cloud: Cloud,
    access: &Access,
    endpoint: &str,
    more: &[(&str, &str)],
) -> Result<Location, BackupError> {
    let (prefix, account) = match cloud {
        Cloud::S3 => {
            ("AWS", vec![("ENDPOINT_URL_S3", endpoint), ("ACCESS_KEY_ID", "id"), ("SECRET_ACCESS_KEY", "secret")])
        }
        Cloud::Gcs => ("GOOGLE", vec![("BASE_URL", endpoint), ("BEARER_TOKEN", "token")]),
        Cloud::Azure => {
            ("AZURE", vec![("ENDPOINT", endpoint), ("STORAGE_ACCOUNT_NAME", "a"), ("STORAGE_ACCOUNT_KEY", "a2V5")])
        }
    };
    // An explicit proxy that excludes loopback disables the proxy of the environment.
    let http = [
        ("TIMEOUT", "5s"),
        ("PROXY_URL", endpoint),
        ("PROXY_EXCLUDES", "127.0.0.1"),
        ("DISABLE_SYSTEM_CERTIFICATES", "true"),
    ];
    let variables = account.iter().chain(&http).chain(more);
    let environment = variables.map(|(name, value)| (format!("{prefix}_{name}").into(), format!("{value}\r\n").into()));
    Bucket { cloud, name: "b".to_owned(), access: access.clone() }.client(environment).map(Location::of)
}

fn clouds(access: &Access, endpoint: &str) -> [Location; 3] {
    [Cloud::S3, Cloud::Gcs, Cloud::Azure].map(|cloud| open(cloud, access, endpoint, &[]).unwrap())
}

pub(super) fn s3(access: &Access) -> Location {
    open(Cloud::S3, access, &access.endpoint, &[]).unwrap()
}

#[tokio::test]
async fn a_variable_may_name_an_http_endpoint() {
    let (store, _) = statuses(&[404; 3]);
    for location in clouds(&Access::default(), &store.endpoint) {
        assert!(location.head("x").await.unwrap().is_none());
    }
}

#[test]
fn an_invalid_variable_is_named_without_its_value() {
    let (access, _) = statuses(&[]);
    for (cloud, name, value) in [
        (Cloud::S3, "ACCESS_KEY_ID", "hidden\nline"),
        (Cloud::S3, "SESSION_TOKEN", "hidden\u{a0}space"),
        (Cloud::S3, "REGION", "\"hidden\""),
        (Cloud::Gcs, "BEARER_TOKEN", "hidden\nline"),
        (Cloud::Azure, "STORAGE_ACCOUNT_NAME", "hidden space"),
    ] {
        let error = open(cloud, &access, &access.endpoint, &[(name, value)]).unwrap_err().to_string();
        assert!(error.contains(name) && !error.contains("hidden"), "{error}");
    }
}

#[test]
fn googles_keyless_credential_files_are_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let bucket = Bucket { cloud: Cloud::Gcs, name: "b".to_owned(), access: statuses(&[]).0 };
    for kind in ["external_account", "impersonated_service_account"] {
        std::fs::write(&file, format!(r#"{{"type":"{kind}"}}"#)).unwrap();
        let error = bucket.client([("GOOGLE_APPLICATION_CREDENTIALS".into(), file.path().into())]).unwrap_err();
        assert!(error.to_string().contains("are not supported"), "{error}");
    }
}

#[tokio::test]
async fn objects_and_parts_carry_the_checksum_that_object_lock_needs() {
    for (setting, expected) in [("", 2), ("WHEN_REQUIRED", 0)] {
        let responses = ["", "<R><UploadId>1</UploadId></R>", "", "<R><ETag>1</ETag></R>"];
        let (access, requests) = serve(responses.map(|body| (200, body.into())).into());
        let location =
            open(Cloud::S3, &access, &access.endpoint, &[("REQUEST_CHECKSUM_CALCULATION", setting)]).unwrap();

        location.create("x", "data".into()).await.unwrap();
        let mut upload = Upload::new(location, Name::new(at(0), 1, 1), 4);
        upload.write("data".into()).await.unwrap();
        upload.finish().await.unwrap();

        let puts = requests.try_iter().filter(|head| head.starts_with("PUT"));
        assert_eq!(puts.filter(|head| head.contains("x-amz-checksum-sha256: ")).count(), expected);
    }
}

#[tokio::test]
async fn a_refused_manifest_is_a_defect_but_a_failing_store_is_an_error() {
    let name = sample().0;
    let listing = format!(
        "<R><Contents><Key>pre/fix/{name}.json</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents></R>"
    );
    let read_with = async |status: u16, code: &str| {
        let error = format!("<Error><Code>{code}</Code><Message>no</Message></Error>");
        let (access, _) = serve(vec![(200, listing.clone().into()), (200, "x".into()), (status, error.into())]);
        catalog(&s3(&access)).await
    };

    for (status, code) in [(403, "InvalidObjectState"), (409, "BlobArchived"), (400, "KMS.DisabledException")] {
        let damage = read_with(status, code).await.unwrap().describe_damage().unwrap();
        assert!(damage.contains(&format!("{name}.json: {code}")), "{damage}");
    }
    for status in [401, 501] {
        assert!(read_with(status, "Any").await.is_err(), "{status}");
    }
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
        let rejected = Access { endpoint: endpoint.to_owned(), ..Access::default() }
            .options(&Variables::new("AWS_", []))
            .unwrap_err();
        assert!(rejected.text().contains("--store-endpoint"), "{endpoint}");
    }
}

#[test]
fn non_utf8_variables_are_ignored() {
    let latin1 = || OsString::from_vec(b"caf\xe9".to_vec());
    let environment = [(latin1(), "x".into()), ("OTHER".into(), latin1()), ("AWS_TIMEOUT".into(), "7s".into())];
    let options = Access::default().options(&Variables::new("AWS_", environment)).unwrap();
    assert_eq!(options.get_config_value(&ClientConfigKey::Timeout).as_deref(), Some("7s"));
}

#[tokio::test]
async fn retries_outlast_throttling() {
    let (access, _) = statuses(&[503, 503, 429, 500, CLOSE, 503, 503, 404]);
    assert!(s3(&access).head("x").await.unwrap().is_none());
}

#[tokio::test]
async fn a_write_that_hangs_is_repeated() {
    let (access, requests) = statuses(&[HANG, 200]);
    s3(&access).create("x", "data".into()).await.unwrap();
    assert_eq!(requests.try_iter().filter(|line| line.starts_with("PUT")).count(), 2);
}

#[tokio::test]
async fn a_refused_retry_succeeds_only_if_the_first_attempt_stored_the_data() {
    for stored in ["data", "else"] {
        let (access, _) = serve([CLOSE, 409, 200, 206].map(|status| (status, stored.into())).into());
        assert_eq!(s3(&access).create("x", "data".into()).await.is_ok(), stored == "data");
    }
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

fn reloadable_s3(script: &[u16]) -> (Location, Receiver<String>) {
    let body = "<R><UploadId>1</UploadId><ETag>1</ETag></R>";
    reloadable_s3_with(script.iter().map(|status| (*status, body.into())).collect())
}

/// Opens an S3 location that can rebuild its client, on a server that responds with `script`.
pub(super) fn reloadable_s3_with(script: Vec<(u16, Vec<u8>)>) -> (Location, Receiver<String>) {
    let (access, requests) = serve(script);
    let location = Location::open_in("s3://b/p", &access, || {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_PROXY_URL", "http://127.0.0.1"),
            ("AWS_PROXY_EXCLUDES", "127.0.0.1"),
            ("AWS_DISABLE_SYSTEM_CERTIFICATES", "true"),
        ];
        variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
    });
    (location.unwrap(), requests)
}

fn checksum_use(requests: &Receiver<String>) -> Vec<bool> {
    requests.try_iter().filter(|head| head.starts_with("PUT")).map(|head| head.contains("x-amz-checksum")).collect()
}

#[tokio::test]
async fn checksums_are_dropped_only_if_that_helps() {
    for refusal in [400, 501] {
        let (location, requests) = reloadable_s3(&[refusal, 400, 404, refusal, 200, 200]);
        for succeeds in [false, true, true] {
            assert_eq!(location.create("x", "data".into()).await.is_ok(), succeeds);
        }
        assert_eq!(checksum_use(&requests), [true, false, true, false, false]);
    }
}

#[tokio::test]
async fn amazons_request_timeout_is_retried_with_the_checksum() {
    let timeout = (400, b"<Error><Code>RequestTimeout</Code></Error>".to_vec());
    let (location, requests) = reloadable_s3_with([vec![timeout; 3], vec![(200, Vec::new())]].concat());
    location.create("x", "data".into()).await.unwrap();
    assert_eq!(checksum_use(&requests), [true; 4]);
}

#[tokio::test]
async fn s3_objects_are_deleted_without_bulk_requests() {
    let (access, requests) = statuses(&[204]);
    assert!(s3(&access).delete("x").await.unwrap());
    assert!(requests.recv().unwrap().starts_with("DELETE /b/pre/fix/x "));
}

#[tokio::test]
async fn a_multipart_upload_starts_again_without_checksums() {
    // The store refuses either the start, or the first part. In that case the first upload is aborted.
    for (refused, expected) in [(vec![501], vec![false, false]), (vec![200, 400, 200], vec![true, false, false])] {
        let (location, requests) = reloadable_s3(&[refused, vec![200; 4]].concat());
        let mut upload = Upload::new(location, Name::new(at(0), 1, 1), 4);
        upload.write("datadata".into()).await.unwrap();
        upload.finish().await.unwrap();
        assert_eq!(checksum_use(&requests), expected);
    }
}
