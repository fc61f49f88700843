//! Turns object store errors into messages with hints.

use std::error::Error as _;

use super::place::Kind;
use crate::failure::{Failure, code};

/// The operation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doing {
    Opening,
    Listing,
    Reading,
    Writing,
    Deleting,
}

/// Maximum message length. A store may respond with a whole HTML page.
const LONGEST: usize = 600;

pub(super) fn failed(kind: Kind, place: &str, doing: Doing, error: &object_store::Error) -> Failure {
    let what = match doing {
        Doing::Opening => "use",
        Doing::Listing => "list",
        Doing::Reading => "read from",
        Doing::Writing => "write to",
        Doing::Deleting => "delete from",
    };
    let said = text(error);
    let failure = Failure::new(code::ERROR, format!("cannot {what} {place}: {said}"));
    let hint = match doing {
        Doing::Opening => Some(credentials_hint(kind)),
        _ => hint(kind, error, &said),
    };
    match hint {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

/// Returns whether the store does not support the request.
pub(super) fn is_unsupported(error: &object_store::Error) -> bool {
    match error {
        object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. } => true,
        other => {
            let said = text(other);
            said.contains("501 Not Implemented") || said.contains("NotImplemented")
        }
    }
}

/// Formats the error chain on one line, without repetition or request signatures.
fn text(error: &object_store::Error) -> String {
    let mut said = error.to_string();
    let mut at = error.source();
    while let Some(error) = at {
        let part = error.to_string();
        if !said.contains(&part) {
            said = format!("{said}: {part}");
        }
        at = error.source();
    }
    // All three clouds put the real error in an XML body.
    if let (Some(code), Some(message)) = (element(&said, "Code"), element(&said, "Message")) {
        said = format!("{code}: {message}");
    }
    let mut line = said.split_whitespace().map(without_signature).collect::<Vec<_>>().join(" ");
    if line.len() > LONGEST {
        let cut = (0..=LONGEST).rev().find(|at| line.is_char_boundary(*at)).unwrap_or_default();
        line.truncate(cut);
        line.push('…');
    }
    line
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

/// Redacts signatures, so that requests cannot be replayed from logs.
fn without_signature(word: &str) -> String {
    const SECRETS: [&str; 4] = ["sig=", "X-Amz-Signature=", "X-Amz-Security-Token=", "X-Goog-Signature="];
    let mut word = word.to_owned();
    for secret in SECRETS {
        let mut from = 0;
        while let Some(found) = word[from..].find(secret) {
            let begin = from + found + secret.len();
            let end = word[begin..].find(['&', ')', '"', '\'']).map_or(word.len(), |end| begin + end);
            word.replace_range(begin..end, "…");
            from = begin;
        }
    }
    word
}

fn hint(kind: Kind, error: &object_store::Error, said: &str) -> Option<String> {
    use object_store::Error as E;
    let says = |words: &[&str]| words.iter().any(|word| said.contains(word));
    let no_bucket = ["NoSuchBucket", "ContainerNotFound", "bucket does not exist", "Bucket not found"];
    let not_you = [
        "InvalidAccessKeyId",
        "SignatureDoesNotMatch",
        "AuthenticationFailed",
        "AuthorizationFailure",
        "InvalidToken",
        "ExpiredToken",
        "AccessDenied",
        "AuthorizationPermissionMismatch",
        "invalid_grant",
        "401 Unauthorized",
        "403 Forbidden",
        "metadata",
        "redential",
    ];
    let not_there = ["error sending request", "onnection refused", "dns error", "timed out", "tcp connect error"];
    if kind == Kind::Folder {
        return match error {
            E::AlreadyExists { .. } => {
                Some("Existing objects are never overwritten. Retry to get a new backup name.".to_owned())
            }
            _ => Some("Check that the directory exists, is writable and has free space.".to_owned()),
        };
    }
    if says(&no_bucket) {
        return Some(
            "There is no such bucket. Create it, or check its name, the region and --store-endpoint.".to_owned(),
        );
    }
    match error {
        E::AlreadyExists { .. } | E::Precondition { .. } => {
            Some("Existing objects are never overwritten. Retry to get a new backup name.".to_owned())
        }
        E::PermissionDenied { .. } | E::Unauthenticated { .. } => Some(credentials_hint(kind)),
        _ if says(&not_you) => Some(credentials_hint(kind)),
        _ if says(&not_there) => Some(
            "The store does not respond. Check --store-endpoint, the network, and HTTPS_PROXY where one is needed."
                .to_owned(),
        ),
        E::NotFound { .. } => Some("The object does not exist. Run `conclavectl backup list`.".to_owned()),
        _ => None,
    }
}

/// Where each cloud's tools look for credentials.
fn credentials_hint(kind: Kind) -> String {
    let sources = match kind {
        Kind::Folder => return "Check the permissions of the directory.".to_owned(),
        Kind::S3 => {
            "AWS_ACCESS_KEY_ID with AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN), AWS_WEB_IDENTITY_TOKEN_FILE, or the \
             role of the machine or pod; AWS_REGION sets the bucket's region"
        }
        Kind::Gcs => {
            "GOOGLE_APPLICATION_CREDENTIALS (a file), `gcloud auth application-default login`, or the machine's service \
             account"
        }
        Kind::Azure => {
            "AZURE_STORAGE_ACCOUNT_NAME with AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_KEY, AZURE_TENANT_ID with \
             AZURE_CLIENT_ID and AZURE_CLIENT_SECRET, or a managed identity"
        }
    };
    format!("Credentials come from {sources}. They must allow putting, getting, listing and deleting objects.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(said: &'static str) -> String {
        let error = object_store::Error::Generic { store: "S3", source: said.into() };
        failed(Kind::S3, "s3://b/p", Doing::Writing, &error).to_string()
    }

    #[test]
    fn errors_include_a_hint() {
        let none =
            refused("404: <Error><Code>NoSuchBucket</Code> <Message>The bucket\n is not there.</Message></Error>");
        assert!(
            none.starts_with("Error: cannot write to s3://b/p: NoSuchBucket: The bucket is not there.\n"),
            "{none}"
        );
        assert!(none.contains("Hint:  There is no such bucket"), "{none}");
        assert!(refused("<Code>SignatureDoesNotMatch</Code>").contains("AWS_ACCESS_KEY_ID"));
        assert!(refused("error sending request for url (http://127.0.0.1:1/b)").contains("--store-endpoint"));
    }

    #[test]
    fn request_signatures_are_redacted() {
        let said = refused("PUT https://a.blob/c?sv=2&sig=c2VjcmV0&se=3 failed, and ?X-Amz-Signature=abc\nagain");
        assert!(!said.contains("c2VjcmV0") && !said.contains("abc"), "{said}");
        assert!(said.contains("&se=3") && said.contains("again"), "{said}");
    }
}
