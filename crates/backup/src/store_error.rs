//! Turns object store errors into messages with hints.

use std::error::Error as _;

use object_store::client::HttpError;

use super::{BackupError, cloud::Cloud, location::Kind};

/// The operation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Opening,
    Listing,
    Reading,
    Writing,
    Deleting,
}

/// Maximum message length. A store may respond with a whole HTML page.
const MAX_MESSAGE_BYTES: usize = 600;

pub(super) fn failed(kind: Kind, location: &str, operation: Operation, error: &object_store::Error) -> BackupError {
    let description = match operation {
        Operation::Opening => "use",
        Operation::Listing => "list",
        Operation::Reading => "read",
        Operation::Writing => "write to",
        Operation::Deleting => "delete",
    };
    let message = text(error);
    let mut failure = BackupError::new(format!("cannot {description} {location}: {message}"));
    failure.is_refusal = !is_outage(error);

    let hint = match operation {
        Operation::Opening
            if ["external_account", "impersonated_service_account"].iter().any(|name| message.contains(name)) =>
        {
            Some(
                "Google's keyless credential files are not supported. Set GOOGLE_APPLICATION_CREDENTIALS to a service \
             account's key file, or use the service account of the machine or Pod."
                    .to_owned(),
            )
        }
        Operation::Reading | Operation::Deleting if kind == Kind::Directory => {
            Some("Check the owner and permissions of the file and its directory.".to_owned())
        }
        Operation::Opening => Some(credentials_hint(kind)),
        _ => hint(kind, error, &message),
    };
    match hint {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

/// Returns whether the store was unreachable, overloaded or failing, which says nothing about the requested object.
fn is_outage(error: &object_store::Error) -> bool {
    // `object_store` does not export the error type that holds the status.
    const STATUSES: [&str; 4] = ["status code: 5", "status code: 401", "status code: 408", "status code: 429"];

    std::iter::successors(error.source(), |cause| (*cause).source())
        .any(|cause| cause.is::<HttpError>() || STATUSES.iter().any(|status| cause.to_string().contains(status)))
}

/// Returns whether an upload may have failed because of its checksum. Not every store names the header that it rejects.
pub(super) fn may_reject_checksum(error: &object_store::Error) -> bool {
    const SIGNS: [&str; 3] = ["checksum", "status code: 400", "501 not implemented"];

    std::iter::successors(error.source(), |cause| (*cause).source())
        .any(|cause| SIGNS.iter().any(|sign| cause.to_string().to_lowercase().contains(sign)))
}

/// Formats the error chain on one line, without repetition or request signatures.
fn text(error: &object_store::Error) -> String {
    let mut output = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let part = error.to_string();
        if !output.contains(&part) {
            output = format!("{output}: {part}");
        }
        cause = error.source();
    }

    // All three clouds put the real error in an XML body.
    if let (Some(code), Some(message)) = (element(&output, "Code"), element(&output, "Message")) {
        output = format!("{code}: {message}");
    }

    let mut line = output.split_whitespace().map(without_signature).collect::<Vec<_>>().join(" ");
    if line.len() > MAX_MESSAGE_BYTES {
        line.truncate(line.floor_char_boundary(MAX_MESSAGE_BYTES));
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

/// Words in a store's error, and their hint. The status of these errors would suggest wrong credentials.
const HINTS: [(&[&str], &str); 5] = [
    (
        &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"],
        "The object is in an archive tier. Move it to an online tier with the tools of the store.",
    ),
    (&["KMS", "KeyVault"], "Check that the store's encryption key is enabled, and that these credentials may use it."),
    (
        &["checksum", "Checksum", "501 Not Implemented"],
        "AWS_REQUEST_CHECKSUM_CALCULATION=when_required omits the checksums of S3 uploads. Some stores need that, \
         but Object Lock does not work with it.",
    ),
    (
        &["BlobImmutable", "RetentionPolicyNotMet", "WORM", "object lock"],
        "The store has locked the object. Set --keep-days above its retention period.",
    ),
    (&["builder error"], "Check the store's URL. If AWS_ALLOW_HTTP or its equivalent is false, it must use https."),
];

fn hint(kind: Kind, error: &object_store::Error, message: &str) -> Option<String> {
    use object_store::Error as E;
    let contains = |words: &[&str]| words.iter().any(|word| message.contains(word));
    let no_bucket = ["NoSuchBucket", "ContainerNotFound", "bucket does not exist", "Bucket not found"];
    let auth_errors = [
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
        // Without other credentials, the client asks the cloud's instance metadata service for some.
        "metadata",
        // Without its first letter, a word matches whether or not it is capitalized. So does "onnection" below.
        "redential",
    ];
    let connect_errors = ["error sending request", "onnection refused", "dns error", "timed out", "tcp connect error"];

    if kind == Kind::Directory {
        return Some("Check that the directory exists, is writable and has free space.".to_owned());
    }
    if let Some((_, hint)) = HINTS.into_iter().find(|(words, _)| contains(words)) {
        return Some(hint.to_owned());
    }
    if contains(&no_bucket) {
        return Some(
            "There is no such bucket. Create it, or check its name, the region and --store-endpoint.".to_owned(),
        );
    }
    match error {
        E::Precondition { .. } => Some("The object changed while it was read. Run the command again.".to_owned()),
        E::PermissionDenied { .. } | E::Unauthenticated { .. } => Some(credentials_hint(kind)),
        _ if contains(&auth_errors) => Some(credentials_hint(kind)),
        _ if contains(&connect_errors) => Some(
            "The store does not respond. Check --store-endpoint, the network, and HTTPS_PROXY where one is needed."
                .to_owned(),
        ),
        E::NotFound { .. } => Some(format!("The object does not exist. {}", super::LIST_HINT)),
        _ => None,
    }
}

/// Where each cloud's tools look for credentials.
fn credentials_hint(kind: Kind) -> String {
    let sources = match kind {
        Kind::Directory => return "Check the permissions of the directory.".to_owned(),
        Kind::Bucket(Cloud::S3) => {
            "AWS_ACCESS_KEY_ID with AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN), AWS_WEB_IDENTITY_TOKEN_FILE, or the \
             role of the machine or pod; AWS_REGION sets the bucket's region"
        }
        Kind::Bucket(Cloud::Gcs) => {
            "GOOGLE_APPLICATION_CREDENTIALS (a key file), `gcloud auth application-default login`, or the machine's \
             service account"
        }
        Kind::Bucket(Cloud::Azure) => {
            "AZURE_STORAGE_ACCOUNT_NAME with AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_KEY, AZURE_TENANT_ID with \
             AZURE_CLIENT_ID and AZURE_CLIENT_SECRET, or a managed identity"
        }
    };
    format!("Credentials come from {sources}. They must allow putting, getting, listing and deleting objects.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(message: &'static str) -> String {
        let error = object_store::Error::Generic { store: "S3", source: message.into() };
        failed(Kind::Bucket(Cloud::S3), "s3://b/p", Operation::Writing, &error).to_string()
    }

    #[test]
    fn errors_include_a_hint() {
        let none =
            rejected("404: <Error><Code>NoSuchBucket</Code> <Message>The bucket\n is not there.</Message></Error>");
        assert!(none.starts_with("cannot write to s3://b/p: NoSuchBucket: The bucket is not there.\n"), "{none}");
        assert!(none.contains("Hint:  There is no such bucket"), "{none}");
        assert!(rejected("<Code>SignatureDoesNotMatch</Code>").contains("AWS_ACCESS_KEY_ID"));
        assert!(rejected("error sending request for url (http://127.0.0.1:1/b)").contains("--store-endpoint"));
    }

    #[test]
    fn request_signatures_are_redacted() {
        let message = rejected("PUT https://a.blob/c?sv=2&sig=c2VjcmV0&se=3 failed, and ?X-Amz-Signature=abc\nagain");
        assert!(!message.contains("c2VjcmV0") && !message.contains("abc"), "{message}");
        assert!(message.contains("&se=3") && message.contains("again"), "{message}");
    }
}
