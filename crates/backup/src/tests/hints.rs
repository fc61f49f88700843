//! Each error's hint names its cause.

use std::io;

use super::stores::{open, reloadable_s3_with, s3, serve};
use crate::{
    Access,
    cloud::Cloud,
    location::Kind,
    store_error::{Operation, failed},
};

fn refusal(status: u16, code: &str, message: &str) -> (u16, Vec<u8>) {
    (status, format!("<Error><Code>{code}</Code><Message>{message}</Message><Key>KMS</Key></Error>").into())
}

fn hint_for(kind: Kind, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> String {
    let error = object_store::Error::Generic { store: "S3", source: error.into() };
    failed(kind, "location", Operation::Writing, &error).hints.concat()
}

#[tokio::test]
async fn a_refusal_gets_the_hint_for_its_cause() {
    for (status, code, message, hint) in [
        (403, "SecondLevelDomainForbidden", "", "AWS_VIRTUAL_HOSTED_STYLE_REQUEST"),
        (301, "PermanentRedirect", "", "another region"),
        (400, "AuthorizationHeaderMalformed", "the region 'a' is wrong; expecting 'b'", "another region"),
        (403, "RequestTimeTooSkewed", "", "clocks"),
        (400, "ExpiredToken", "", "have expired"),
        (403, "AccessDenied", "not authorized to perform: kms:Decrypt", "encryption key"),
        (403, "AccessDenied", "not authorized on arn:aws:s3:::WORM", "policy denies"),
        (403, "SignatureDoesNotMatch", "", "Credentials come from"),
        (403, "QuotaExceeded", "", "is full"),
        (413, "Any", "", "size of requests"),
        (404, "Any", "", "no such bucket"),
        (400, "InvalidArgument", "S3 API Requests must be made to API port.", "web console"),
        (501, "NotImplemented", "", "does not implement"),
    ] {
        let (access, _) = serve(vec![refusal(status, code, message)]);
        let error = s3(&access).list(|_| Some(())).await.unwrap_err();
        assert!(error.hints.concat().contains(hint), "{code}: {error}");
    }
}

#[tokio::test]
async fn an_upload_that_fails_without_checksums_too_does_not_blame_them() {
    let needs_checksum = refusal(400, "InvalidRequest", "A checksum is required with Object Lock parameters");
    for (with, without, hint) in [
        (refusal(400, "InvalidArgument", "unknown checksum"), refusal(403, "QuotaExceeded", ""), "is full"),
        (refusal(501, "NotImplemented", ""), refusal(501, "NotImplemented", ""), "does not implement"),
        (refusal(400, "KMS.DisabledException", ""), needs_checksum, "encryption key"),
    ] {
        let (location, _) = reloadable_s3_with(vec![with, without, (404, Vec::new())]);
        let error = location.create("x", "data".into()).await.unwrap_err();
        assert!(error.hints.concat().contains(hint), "{error}");
    }
}

#[test]
fn an_error_that_outlasts_the_retries_gets_the_hint_for_its_cause() {
    for (request, cause, hint) in [
        ("PUT https://store.test/KMS/credentials/metadata", "error sending request: refused", "does not respond"),
        ("PUT https://store.test/b", "error sending request: dns error", "does not resolve"),
        ("PUT https://store.test/b", "error sending request: tunnel error: unsuccessful", "The proxy"),
        ("PUT https://store.test/b", "status code: 503 Service Unavailable: <Code>SlowDown</Code>", "rate of requests"),
        ("PUT https://store.test/b", "status code: 502 Bad Gateway: <h1>Bad Gateway</h1>", "is failing"),
        ("PUT https://store.test/b", "status code: 408 Request Timeout", "stopped waiting"),
        ("PUT http://machine.test/latest/api/token", "error sending request: timed out", "No credentials are set"),
        ("POST REDACTED", "error sending request: timed out", "No token was issued"),
    ] {
        let found = hint_for(Kind::Bucket(Cloud::S3), format!("Error performing {request} in 60s - {cause}"));
        assert!(found.contains(hint), "{cause}: {found}");
    }
}

#[test]
fn a_directorys_error_gets_the_hint_for_its_cause() {
    for (kind, hint) in [
        (io::ErrorKind::PermissionDenied, "permissions"),
        (io::ErrorKind::StorageFull, "is full"),
        (io::ErrorKind::ReadOnlyFilesystem, "read-only"),
        (io::ErrorKind::StaleNetworkFileHandle, "disk or share"),
    ] {
        assert!(hint_for(Kind::Directory, io::Error::from(kind)).contains(hint), "{kind}");
    }
}

#[test]
fn an_invalid_setting_is_not_blamed_on_credentials() {
    for name in ["CONNECT_TIMEOUT", "HTTP1_ONLY", "VIRTUAL_HOSTED_STYLE_REQUEST", "UNSIGNED_PAYLOAD"] {
        let error = open(Cloud::S3, &Access::default(), "https://store.test", &[(name, "perhaps")]).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("AWS_") && !text.contains("Credentials"), "{text}");
    }
}
