//! The requests of an HTTP probe. A member reports only the status code, so its probe cannot relay a response.

use std::future::pending;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri, header, response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use tokio::time::timeout_at;
use url::{Position, Url};

use super::{Attempt, Connection, ExchangeError, InvalidCheck, Outcome, Probe, Tls, tolerant::TolerantStream};
use crate::model::Pairs;

const MAX_REDIRECTS: usize = 10;
const MAX_REPORTED_URL_CHARS: usize = 200;
const MAX_HEAD_BYTES: usize = 64 << 10;
/// The body is read and discarded, so that the application sees no reset.
const MAX_BODY_BYTES: usize = 4 << 20;

pub(super) fn parse_url(text: &str) -> Result<Url, InvalidCheck> {
    // `Url` alone would drop line breaks, and guess at a missing host, so the stricter `Uri` must accept the text too.
    // For that test only, an arbitrary escape replaces each character that `Url` would escape and `Uri` may reject.
    let needs_escape = |letter: char| !letter.is_ascii() || " \"<>^`{|}".contains(letter);
    let is_valid_uri = text.replace(needs_escape, "%20").parse::<Uri>().is_ok_and(|uri| uri.scheme().is_some());
    let url = Url::parse(text).ok().filter(|url| is_valid_uri && is_http(url));
    url.ok_or_else(|| InvalidCheck::Url(text.to_owned()))
}

fn is_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
}

/// Returns `HOST:PORT`.
pub(super) fn address(url: &Url) -> String {
    format!("{}:{}", url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default())
}

/// Parses a check's headers. Rejects those that would change how the request is framed.
pub(super) fn header_map(headers: &Pairs) -> Result<HeaderMap, InvalidCheck> {
    let framing = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::UPGRADE];
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        let is_added = match (name.parse::<HeaderName>(), HeaderValue::from_str(value)) {
            (Ok(name), Ok(value)) if !framing.contains(&name) => map.try_append(name, value).is_ok(),
            _ => false,
        };
        if !is_added {
            return Err(InvalidCheck::Header(name.clone()));
        }
    }
    Ok(map)
}

impl Probe {
    /// Builds an HTTP probe. `head` selects HEAD instead of GET. Credentials in the URL become a header, because
    /// clients that read the check are shown its URL, but never its headers.
    pub(crate) fn http(url: &str, head: bool, headers: Pairs, tls: Tls) -> Self {
        let Some(parsed) = parse_url(url).ok().filter(|url| !url.username().is_empty() || url.password().is_some())
        else {
            return Self::Http { url: url.into(), head, headers, tls };
        };

        let mut headers = headers.into_vec();
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("authorization")) {
            let credentials = format!("{}:{}", parsed.username(), parsed.password().unwrap_or_default());
            let encoded = BASE64_STANDARD.encode(percent_decode_str(&credentials).collect::<Vec<u8>>());
            headers.push(("Authorization".into(), format!("Basic {encoded}").into()));
            headers.sort();
        }
        let url = format!("{}://{}", parsed.scheme(), &parsed[Position::BeforeHost..]);
        Self::Http { url: url.into(), head, headers: headers.into(), tls }
    }
}

/// One request in a chain of redirects.
struct Hop<'a> {
    url: Url,
    method: &'a str,
    headers: HeaderMap,
    body: Bytes,
}

impl Hop<'_> {
    fn request(&self, user_agent: &str) -> http::Result<Request<Full<Bytes>>> {
        let mut request = Request::builder()
            .method(self.method)
            .uri(&self.url[Position::BeforePath..Position::AfterQuery])
            .header(header::HOST, &self.url[Position::BeforeHost..Position::AfterPort])
            .header(header::USER_AGENT, user_agent)
            .header(header::ACCEPT, "text/plain, text/*, */*")
            .body(Full::new(self.body.clone()))?;

        let headers = request.headers_mut();
        headers.extend(self.headers.clone());
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        if matches!(self.method, "POST" | "PUT" | "PATCH") {
            headers.insert(header::CONTENT_LENGTH, self.body.len().into());
        }
        Ok(request)
    }

    /// Becomes the next request, and returns true, if the response is a redirect that can be followed.
    fn follow(&mut self, response: &response::Parts) -> bool {
        let Some(location) = response.headers.get(header::LOCATION) else { return false };
        let location = String::from_utf8_lossy(location.as_bytes());
        let Some(next) = self.url.join(&location).ok().filter(is_http) else { return false };
        // Only 307 and 308 require the same method and body. The older codes turn anything but HEAD into a GET.
        match response.status.as_u16() {
            301..=303 if self.method != "HEAD" => {
                self.method = "GET";
                self.body.clear();
            }
            301..=303 | 307 | 308 => {}
            _ => return false,
        }

        // The check's headers may hold credentials, so send them neither to another host nor unencrypted after HTTPS.
        if next.host() != self.url.host() || (self.url.scheme(), next.scheme()) == ("https", "http") {
            self.headers.clear();
        }
        self.url = next;
        true
    }
}

pub(super) async fn probe(
    attempt: &Attempt<'_>,
    url: &str,
    head: bool,
    headers: &Pairs,
    tls: Tls,
) -> Result<(), Outcome> {
    let options = attempt.options;
    // A check that named a local host, such as `localhost`, was pointed at the instance's machine. The probe connects
    // to that machine, but its request keeps the original name.
    let machine_url = parse_url(url)?;
    let mut request_url = machine_url.clone();
    if !options.local_name.is_empty() {
        request_url.set_host(Some(&options.local_name)).map_err(|error| Outcome::Failed(error.to_string()))?;
    }
    let mut hop = Hop {
        url: request_url.clone(),
        method: options.method(head),
        headers: header_map(headers)?,
        body: Bytes::copy_from_slice(options.body.as_bytes()),
    };

    for _ in 0..=MAX_REDIRECTS {
        let host = hop.url.host_str().unwrap_or_default();
        let is_instance = hop.url.host() == request_url.host();
        let dialled = if is_instance { machine_url.host_str().unwrap_or_default() } else { host };
        let address = format!("{dialled}:{}", hop.url.port_or_known_default().unwrap_or_default());
        let request = hop.request(attempt.user_agent).map_err(|error| Outcome::Failed(error.to_string()))?;
        let opened = attempt.open(&address, host, (hop.url.scheme() == "https").then_some(tls), Some("http/1.1")).await;
        // A connection error may name the host. After a redirect, that name comes from the target's response, which a
        // probe must not relay. So a fixed text replaces the error.
        let redirect_failed = || {
            Outcome::Unanswered(
                "the target of a redirect is unreachable, or not among --health-checks-targets".to_owned(),
            )
        };
        let stream = opened
            .map_err(|outcome| if is_instance || !attempt.may_leave_host { outcome } else { redirect_failed() })?;

        let response = exchange(attempt, stream, request).await?;
        let is_redirected = if options.disable_redirects { false } else { hop.follow(&response) };
        if is_redirected
            && !attempt.may_leave_host
            && ![request_url.host(), machine_url.host()].contains(&hop.url.host())
        {
            return Err(redirect_not_followed(&hop.url));
        }
        if !is_redirected {
            attempt.http_status.get_or_init(|| response.status);
            return match response.status {
                status if status.is_success() => Ok(()),
                StatusCode::TOO_MANY_REQUESTS => Err(Outcome::throttled()),
                status => Err(Outcome::Failed(format!("HTTP status {}", status.as_u16()))),
            };
        }
    }
    Err(Outcome::Failed(format!("more than {MAX_REDIRECTS} redirects")))
}

/// Others can read the reason, so it omits the URL's credentials and query.
fn redirect_not_followed(target: &Url) -> Outcome {
    let url = format!("{}://{}", target.scheme(), &target[Position::BeforeHost..Position::AfterPath]);
    let query = if target.query().is_some() { " with its query" } else { "" };
    Outcome::Failed(format!(
        "a redirect to another host is not followed; if that is this program, check {url:.MAX_REPORTED_URL_CHARS$}{query} instead"
    ))
}

async fn exchange(
    attempt: &Attempt<'_>,
    stream: Box<dyn Connection>,
    request: Request<Full<Bytes>>,
) -> Result<response::Parts, Outcome> {
    let handshake = http1::Builder::new()
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_buf_size(MAX_HEAD_BYTES)
        .handshake(TokioIo::new(TolerantStream::new(stream)))
        .await;
    let (mut sender, connection) = handshake.map_err(ExchangeError::Http)?;

    let respond = async {
        let response =
            attempt.in_time(async { sender.send_request(request).await.map_err(ExchangeError::Http) }).await?;
        let (head, body) = response.into_parts();
        let mut body = Limited::new(body, MAX_BODY_BYTES);
        // The status counts even if the body is endless or breaks off.
        while let Ok(Some(Ok(_))) = timeout_at(attempt.deadline, body.frame()).await {}
        Ok(head)
    };
    // hyper does its I/O only while the connection is polled. This future never completes.
    let drive = async {
        // A failure reaches the request or the body too.
        let _ = connection.await;
        pending().await
    };
    tokio::select! {
        biased;
        outcome = respond => outcome,
        outcome = drive => outcome,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        Options,
        probe::{Guard, ProbeOptions},
    };

    #[test]
    fn the_reason_for_a_redirect_names_its_target_without_secrets() {
        let target = Url::parse("https://user:secret@web.test:8443/health?token=secret#secret").expect("a URL");
        let outcome = redirect_not_followed(&target);
        let reason = outcome.reason().unwrap_or_default();
        assert!(reason.ends_with("check https://web.test:8443/health with its query instead"), "{reason}");
    }

    #[tokio::test]
    async fn a_response_may_precede_the_request_and_end_after_its_status() {
        let options = Options::default();
        let probe_options = ProbeOptions::default();
        let guard = Guard::listed(&options);
        let attempt = Attempt::new(&probe_options, &guard, Duration::from_secs(60));
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", Some(200)),
            ("HTTP/1.1 200 OK\r\nContent-Length: 40\r\n\r\nshort", Some(200)),
            ("HTTP/1.1 200 OK\n", Some(200)),
            ("HTTP/1.0 503", Some(503)),
            ("HTTP/1.1 20", None),
            ("", None),
        ] {
            let stream = Box::new(tokio::io::join(response.as_bytes(), tokio::io::sink()));
            let head = exchange(&attempt, stream, Request::default()).await;
            assert_eq!(head.ok().map(|head| head.status.as_u16()), expected, "{response:?}");
        }
    }
}
