//! An HTTP layer below `object_store` that adapts its retries and listings to backups.
//!
//! It works around five behaviours:
//!
//! - Every request of ours is safe to repeat, but `object_store` repeats only some after a broken connection.
//! - Its retry budget counts from the first attempt, so it never repeats a request that hung for longer than the budget.
//! - It spends the whole budget on some permanent errors: status 501 and a failed TLS negotiation.
//! - It never repeats a request with status 400, which Amazon also uses for a timeout and for throttling.
//! - It fails a whole listing if one foreign key (an object that is not part of a backup) is not a valid `Path`.

use std::{io, pin::Pin};

use object_store::client::{HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use reqwest::StatusCode;

use super::store_error::{causes, element};

#[derive(Debug)]
pub(super) struct Transport(pub(super) HttpClient);

type Outcome = Result<HttpResponse, HttpError>;

impl HttpService for Transport {
    fn call<'s, 'f>(&'s self, request: HttpRequest) -> Pin<Box<dyn Future<Output = Outcome> + Send + 'f>>
    where
        's: 'f,
        Self: 'f,
    {
        Box::pin(async move {
            // Repeat a timed-out request once here, because it may have used up the retry budget.
            let outcome = match self.send(request.clone()).await {
                Err(error) if error.kind() == HttpErrorKind::Timeout => self.send(request).await,
                Ok(response) if response.status() == StatusCode::REQUEST_TIMEOUT => self.send(request).await,
                outcome => outcome,
            };
            outcome.map_err(classify)
        })
    }
}

impl Transport {
    async fn send(&self, request: HttpRequest) -> Outcome {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("delimiter="));
        let (mut head, body) = self.0.execute(request).await?.into_parts();
        let body = match head.status {
            // `object_store` would retry this status, but not an error of the kind `Unknown`.
            StatusCode::NOT_IMPLEMENTED => {
                let explanation = body.bytes().await?;
                let text = format!("status code: {}: {}", head.status, String::from_utf8_lossy(&explanation));
                return Err(HttpError::new(HttpErrorKind::Unknown, io::Error::other(text)));
            }
            StatusCode::BAD_REQUEST => {
                let explanation = body.bytes().await?;
                head.status = match element(&String::from_utf8_lossy(&explanation), "Code") {
                    Some("RequestTimeout") => StatusCode::REQUEST_TIMEOUT,
                    Some("Throttling" | "SlowDown") => StatusCode::TOO_MANY_REQUESTS,
                    _ => head.status,
                };
                explanation.into()
            }
            // Read here, so that a stalled download is repeated like a stalled request.
            StatusCode::PARTIAL_CONTENT => body.bytes().await?.into(),
            StatusCode::OK if is_listing => without_foreign_keys(&String::from_utf8_lossy(&body.bytes().await?)).into(),
            _ => body,
        };
        Ok(HttpResponse::from_parts(head, body))
    }
}

/// Sets the error's kind to control retries: `object_store` always retries the kind `Request`, and never `Unknown`.
fn classify(error: HttpError) -> HttpError {
    // The second is what rustls makes of a response in plain HTTP.
    const PERMANENT: [&str; 2] = ["invalid peer certificate", "InvalidContentType"];

    let is_permanent = causes(&error).any(|cause| PERMANENT.iter().any(|words| cause.to_string().contains(words)));
    match error.kind() {
        _ if is_permanent => HttpError::new(HttpErrorKind::Unknown, error),
        HttpErrorKind::Timeout | HttpErrorKind::Interrupted => HttpError::new(HttpErrorKind::Request, error),
        _ => error,
    }
}

/// Removes subdirectories and unusable keys from one page of an S3, GCS or Azure listing.
fn without_foreign_keys(page: &str) -> String {
    let is_unusable = |entry: &str, field: &str| {
        let key = entry.split_once(&format!("</{field}>")).map(|(start, _)| start);
        // The name starts after the last `/`, or after the opening tag. `&` starts an XML escape.
        let name = key.and_then(|key| key.rsplit(['/', '>']).next());
        name.is_some_and(|name| matches!(name, "" | "." | "..") || name.contains(|c: char| c.is_control() || c == '&'))
    };
    // S3 and GCS use `CommonPrefixes` and `Contents`. Azure uses `BlobPrefix` and `Blob`.
    let page = remove_elements(page, "CommonPrefixes", |_| true);
    let page = remove_elements(&page, "BlobPrefix", |_| true);
    let page = remove_elements(&page, "Contents", |entry| is_unusable(entry, "Key"));
    remove_elements(&page, "Blob", |entry| is_unusable(entry, "Name"))
}

/// Removes each `tag` element for whose content `remove` returns true.
///
/// Works on text, because stores emit control characters that XML parsers reject. A `<` in a key is always escaped.
fn remove_elements(mut xml: &str, tag: &str, remove: impl Fn(&str) -> bool) -> String {
    let open = format!("<{tag}>");
    let close = format!("</{tag}>");
    let mut kept = String::new();
    while let Some((before, rest)) = xml.split_once(&open)
        && let Some((content, after)) = rest.split_once(&close)
    {
        kept.push_str(before);
        if !remove(content) {
            kept.extend([&open, content, &close]);
        }
        xml = after;
    }
    kept + xml
}
