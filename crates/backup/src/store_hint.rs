//! Finds the cause of a store's error, and says what to do about it.
//!
//! `object_store` exports no types for most causes, so they are recognized by their words. Only the store's own words
//! count, because a bucket or prefix may be named anything.

use std::{error::Error, io};

use super::{
    LIST_HINT,
    cloud::Cloud,
    location::Kind,
    store_error::{Operation, causes, element},
};

/// Words of an error, and their hint. The first row of which an error has a word applies.
type Hints = &'static [(&'static [&'static str], &'static str)];

/// Faults on the way to the store, or to a service that issues credentials.
const CONNECTION_HINTS: Hints = &[
    (
        &["InvalidContentType"],
        "The server does not speak TLS on this port. If it is not meant to, begin its URL with http://.",
    ),
    (
        &["HTTP request to an HTTPS server", "plain HTTP request was sent to HTTPS port"],
        "The server expects TLS on this port. Begin its URL with https://.",
    ),
    (
        &["received fatal alert", "peer is incompatible"],
        "The server refused the TLS connection. It must offer TLS 1.2 or later, and not require a client certificate.",
    ),
    (&["tunnel error", "status code: 407"], "The proxy did not connect to the server. Check HTTPS_PROXY and NO_PROXY."),
    (&["builder error"], "Check the store's URL. If AWS_ALLOW_HTTP or its equivalent is false, it must use https."),
];

/// Refusals that the store explains. The status of many would suggest wrong credentials.
const REFUSAL_HINTS: Hints = &[
    (
        &[
            "SecondLevelDomainForbidden",
            "PathStyleDomainForbidden",
            "VirtualHostDomainRequired",
            "virtual hosted style",
        ],
        "The store needs the bucket in the host name. Set AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true.",
    ),
    (
        &[
            "PermanentRedirect",
            "configured region",
            "IllegalLocationConstraint",
            "InvalidRegion",
            "region is wrong",
            "is wrong; expecting",
        ],
        "The bucket is in another region. Correct AWS_REGION, and --store-endpoint if it is set.",
    ),
    (
        &["RequestTimeTooSkewed", "date header too old"],
        "The clocks of this machine and the store differ too much. Correct the one that is wrong.",
    ),
    (
        &["ExpiredToken", "TokenRefreshRequired", "not valid in the specified time frame"],
        "The credentials have expired. Renew them.",
    ),
    (
        &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"],
        "The object is in an archive tier. Move it to an online tier with the tools of the store.",
    ),
    (
        &["KMS", "kms:", "KeyVault"],
        "Check that the store's encryption key is enabled, and that these credentials may use it.",
    ),
    (
        &["Object Lock parameters", "MissingContentMD5"],
        "The bucket needs checksums for Object Lock. Unset AWS_REQUEST_CHECKSUM_CALCULATION.",
    ),
    (
        &["BlobImmutable", "RetentionPolicyNotMet", "WORM", "object lock"],
        "The store has locked the object. Set --keep-days above its retention period.",
    ),
    (
        &["QuotaExceeded", "StorageFull", "status code: 507"],
        "The bucket or the store is full. Raise its limit, or prune old backups.",
    ),
    (
        &["EntityTooLarge", "status code: 413"],
        "The store, or a proxy in front of it, limits the size of requests. Raise that limit: parts have 8 MiB or more.",
    ),
    (
        &["BadDigest", "ChecksumMismatch"],
        "The data changed on its way to the store. Check the network and any proxy, and run the command again.",
    ),
    (
        &["NoSuchUpload"],
        "The store has discarded the unfinished upload. Check its lifecycle rules, and run the command again.",
    ),
    (&["NoSuchBucket", "ContainerNotFound", "bucket does not exist", "Bucket not found"], NO_BUCKET),
    (
        &["AuthorizationFailure"],
        "Check that the storage account's firewall admits this machine, and that a SAS key covers the container.",
    ),
    (
        &["to API port", "invalid list response", "status code: 405"],
        "The server does not answer as an object store. Check that --store-endpoint names its API, not a web console.",
    ),
];

/// Errors that name no cause.
const OUTAGE_HINTS: Hints = &[
    (
        &["status code: 501"],
        "The store does not implement this request, or one of the options that variables add to it.",
    ),
    (
        &["status code: 408"],
        "The store stopped waiting for the request. Check the network for stalls and lost packets.",
    ),
    (&["status code: 429", "SlowDown", "ServerBusy"], "The store limits the rate of requests. Try again later."),
    (&["status code: 5"], "The store, or a proxy in front of it, is failing. Check its health and its log."),
    (&["dns error"], "The host name does not resolve. Check --store-endpoint, the region or account, and DNS."),
    (
        &["error sending request", "timed out", "response body"],
        "The store does not respond. Check --store-endpoint, the network, and HTTPS_PROXY where one is needed.",
    ),
];

const NO_BUCKET: &str = "There is no such bucket. Create it, or check its name, the region and --store-endpoint.";
const CHANGED: &str = "The object changed while it was read. Run the command again.";

/// Parts of the URLs at which a machine asks for its own credentials.
const MACHINE_CREDENTIALS: [&str; 4] =
    ["/latest/api/token", "/latest/meta-data/", "/computeMetadata/", "/metadata/identity/"];

/// `text` is the whole chain of `error`.
pub(super) fn hint(kind: Kind, operation: Operation, error: &object_store::Error, text: &str) -> Option<String> {
    match kind {
        Kind::Directory => directory_hint(operation, error),
        Kind::Bucket(cloud) if operation == Operation::Opening => Some(opening_hint(cloud, text)),
        Kind::Bucket(cloud) => bucket_hint(cloud, operation, error, text),
    }
}

fn directory_hint(operation: Operation, error: &object_store::Error) -> Option<String> {
    let os_error = causes(error).find_map(<dyn Error>::downcast_ref::<io::Error>);
    let hint = match (error, os_error.map(io::Error::kind)) {
        (object_store::Error::Precondition { .. }, _) => CHANGED,
        (_, Some(io::ErrorKind::NotFound)) if operation == Operation::Reading => return Some(no_object()),
        (_, Some(io::ErrorKind::NotFound)) => "The directory no longer exists. Check that it is mounted.",
        (_, Some(io::ErrorKind::PermissionDenied)) => "Check the owner and permissions of the directory and its files.",
        (_, Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)) => {
            "The file system is full. Enlarge it, or prune old backups."
        }
        (_, Some(io::ErrorKind::ReadOnlyFilesystem)) => {
            "The file system is read-only. Check how it is mounted and, under systemd, the unit's ReadWritePaths."
        }
        (_, Some(_)) => "Check the directory, and the disk or share that holds it.",
        (_, None) => return None,
    };
    Some(hint.to_owned())
}

/// No request has been sent yet, so a setting or a credential file is at fault.
fn opening_hint(cloud: Cloud, text: &str) -> String {
    let prefix = cloud.variable_prefix();
    if contains(text, &["external_account", "impersonated_service_account"]) {
        "Google's keyless credential files are not supported. Set GOOGLE_APPLICATION_CREDENTIALS to a service account's \
         key file, or use the service account of the machine or Pod."
            .to_owned()
    } else if contains(text, &["Config error", "HTTP client error", "Invalid encryption", "Invalid Zone", " url"]) {
        format!("Check the variables that begin with {prefix}.")
    } else {
        credentials_hint(cloud)
    }
}

fn bucket_hint(cloud: Cloud, operation: Operation, error: &object_store::Error, text: &str) -> Option<String> {
    use object_store::Error as E;

    let reason = reason(text);
    let find =
        |hints: Hints| hints.iter().find(|(words, _)| contains(&reason, words)).map(|(_, hint)| (*hint).to_owned());
    let specific = certificate_hint(&reason)
        .or_else(|| credential_service_hint(cloud, text, find(CONNECTION_HINTS)))
        .or_else(|| find(CONNECTION_HINTS))
        .or_else(|| find(REFUSAL_HINTS));
    if specific.is_some() {
        return specific;
    }

    let lacks_permission = contains(&reason, &["AccessDenied", "AuthorizationPermissionMismatch"]);
    let is_unauthenticated = matches!(error, E::PermissionDenied { .. } | E::Unauthenticated { .. })
        || contains(&reason, &["status code: 401", "status code: 403"])
        || contains(&reason, &["InvalidAccessKeyId", "SignatureDoesNotMatch", "InvalidToken", "AuthenticationFailed"]);
    let rejects_checksum = cloud == Cloud::S3 && operation == Operation::Writing && names_checksum(text);
    let is_missing = matches!(error, E::NotFound { .. }) || reason.contains("status code: 404");
    Some(match error {
        E::Precondition { .. } => CHANGED.to_owned(),
        _ if lacks_permission => format!("The store's policy denies this request. {}", credentials_hint(cloud)),
        _ if is_unauthenticated => credentials_hint(cloud),
        _ if rejects_checksum => {
            "AWS_REQUEST_CHECKSUM_CALCULATION=when_required omits the checksums of S3 uploads. Some \
                                  stores need that, but Object Lock does not work with it."
                .to_owned()
        }
        _ if is_missing && matches!(operation, Operation::Listing | Operation::Writing) => NO_BUCKET.to_owned(),
        _ if is_missing => no_object(),
        _ => return find(OUTAGE_HINTS),
    })
}

/// Returns whether the store's own words in an error mention checksums.
pub(super) fn names_checksum(text: &str) -> bool {
    reason(text).to_lowercase().contains("checksum")
}

/// Reduces an error to its status and the store's explanation, without URLs, paths and the names of objects.
fn reason(text: &str) -> String {
    const STATUS: &str = "status code: ";

    let explanation = match element(text, "Code") {
        Some(code) => {
            let status = text.split_once(STATUS).and_then(|(_, rest)| rest.get(..3)).unwrap_or_default();
            let details = ["Message", "AuthenticationErrorDetail"].map(|name| element(text, name).unwrap_or_default());
            format!("{STATUS}{status} {code} {}", details.join(" "))
        }
        None => text.replace("</", " "),
    };
    let is_name = |word: &&str| word.contains('/') || word.contains("arn:");
    explanation.split_whitespace().filter(|word| !is_name(word)).collect::<Vec<_>>().join(" ")
}

fn certificate_hint(reason: &str) -> Option<String> {
    let (_, defect) = reason.split_once("invalid peer certificate")?;
    let hint = if defect.contains("NotValidForName") {
        "The server's certificate is for another host. Use one of its names in the store's URL."
    } else if contains(defect, &["Expired", "has expired", "NotValidYet", "not valid before"]) {
        "The server's certificate has expired or is not valid yet. Renew it, or correct this machine's clock."
    } else if !contains(defect, &["UnknownIssuer", "CaUsedAsEndEntity", "Signature"]) {
        "The server's certificate cannot be used for a TLS server. Issue another one."
    } else if rustls_native_certs::load_native_certs().certs.is_empty() {
        "The server's certificate is not trusted, and this system has no CAs. Install the package ca-certificates, or \
         pass the store's CA with --store-cacert."
    } else {
        "The server's certificate is not trusted. Pass its CA with --store-cacert, or the certificate itself if it is \
         self-signed."
    };
    Some(hint.to_owned())
}

/// Returns a hint if the request for credentials failed, so that the store was never asked.
fn credential_service_hint(cloud: Cloud, text: &str, connection_hint: Option<String>) -> Option<String> {
    if contains(text, &MACHINE_CREDENTIALS) {
        return Some(format!("No credentials are set, and the machine has none. {}", credentials_hint(cloud)));
    }

    // `object_store` hides the URL of Amazon's token service, and of no other request to S3.
    let is_amazons = cloud == Cloud::S3 && contains(text, &["POST REDACTED", "//169.254.170."]);
    let has_failed = is_amazons || contains(text, &["token request", "token response", "token file", "'az account"]);
    has_failed.then(|| {
        let advice = connection_hint.unwrap_or_else(|| credentials_hint(cloud));
        format!("No token was issued for these credentials, so the store was not asked. {advice}")
    })
}

/// Where each cloud's tools look for credentials.
fn credentials_hint(cloud: Cloud) -> String {
    let sources = match cloud {
        Cloud::S3 => {
            "AWS_ACCESS_KEY_ID with AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN), AWS_WEB_IDENTITY_TOKEN_FILE, or the \
             role of the machine or pod; AWS_REGION sets the bucket's region"
        }
        Cloud::Gcs => {
            "GOOGLE_APPLICATION_CREDENTIALS (a key file), `gcloud auth application-default login`, or the machine's \
             service account"
        }
        Cloud::Azure => {
            "AZURE_STORAGE_ACCOUNT_NAME with AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_KEY, AZURE_TENANT_ID with \
             AZURE_CLIENT_ID and AZURE_CLIENT_SECRET, or a managed identity"
        }
    };
    format!("Credentials come from {sources}. They must allow putting, getting, listing and deleting objects.")
}

fn no_object() -> String {
    format!("The object does not exist. {LIST_HINT}")
}

fn contains(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.contains(word))
}
