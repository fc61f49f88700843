//! Turns object store errors into messages. `store_hint` adds the advice.

use std::error::Error;

use object_store::client::HttpError;

use super::{BackupError, location::Kind, store_hint};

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
    let text = full_text(error);
    let mut failure = BackupError::new(format!("cannot {description} {location}: {}", message(&text)));
    failure.is_refusal = !is_outage(error);
    failure.hints.extend(store_hint::hint(kind, operation, error, &text));
    failure
}

/// Returns the errors that led to `error`, from the outermost.
pub(super) fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(error.source(), |cause| (*cause).source())
}

/// Returns whether the store was unreachable, overloaded or failing, which says nothing about the requested object.
fn is_outage(error: &object_store::Error) -> bool {
    // `object_store` does not export the error type that holds the status.
    const STATUSES: [&str; 4] = ["status code: 5", "status code: 401", "status code: 408", "status code: 429"];

    causes(error)
        .any(|cause| cause.is::<HttpError>() || STATUSES.iter().any(|status| cause.to_string().contains(status)))
}

/// Returns whether an upload may have failed because of its checksum. Not every store names the header that it rejects.
pub(super) fn may_reject_checksum(error: &object_store::Error) -> bool {
    let text = full_text(error);
    store_hint::names_checksum(&text) || text.contains("status code: 400") || text.contains("status code: 501")
}

/// Chooses the error to report for an upload that failed both with and without checksums.
pub(super) fn after_fallback(with: object_store::Error, without: object_store::Error) -> object_store::Error {
    // A store that rejects checksums shows its other objections only without them. Any other store has stated its
    // objection at once, and may then only complain that Object Lock needs a checksum.
    let text = full_text(&with);
    if store_hint::names_checksum(&text) || text.contains("status code: 501") { without } else { with }
}

/// Formats the error chain without repetition.
fn full_text(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    for cause in causes(error).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Shortens an error to one line, without request signatures.
fn message(text: &str) -> String {
    // All three clouds put the real error in an XML body.
    let output = match (element(text, "Code"), element(text, "Message")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        _ => text.to_owned(),
    };

    let mut line = output.split_whitespace().map(without_signature).collect::<Vec<_>>().join(" ");
    if line.len() > MAX_MESSAGE_BYTES {
        line.truncate(line.floor_char_boundary(MAX_MESSAGE_BYTES));
        line.push('…');
    }
    line
}

pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cloud::Cloud;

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
