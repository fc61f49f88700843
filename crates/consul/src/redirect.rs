//! Redirects a path with `//`, `.` or `..` to its plain form, as Consul does. Programs that join paths carelessly rely on it.

use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode, Uri, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::route;

const KEYS: &str = "/v1/kv/";
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

pub(crate) fn to_plain_path(method: &Method, uri: &Uri) -> Option<Response<Bytes>> {
    let plain = plain_form(&percent_decode_str(uri.path()).decode_utf8().ok()?)?;
    let plain = utf8_percent_encode(&plain, ESCAPED_IN_PATH).to_string();
    // The ID of a service or check may be a URL, as in `/v1/agent/service/http://a`. So a path that already matches a
    // route is served as it is. The exception is the path of a key, which is always redirected.
    if !uri.path().starts_with(KEYS) && route::find(method, uri.path()).is_ok() {
        return None;
    }

    let location = match uri.query() {
        Some(query) => format!("{plain}?{query}"),
        None => plain,
    };
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(header::LOCATION, HeaderValue::try_from(location).ok()?);
    Some(response)
}

/// Returns `None` if the path is plain already.
fn plain_form(path: &str) -> Option<String> {
    let is_key_root = |path: &str| KEYS.strip_suffix('/') == Some(path);
    if !path.contains("//") && !path.contains("/.") && !is_key_root(path) {
        return None;
    }

    let mut plain = String::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => plain.truncate(plain.rfind('/').unwrap_or(0)),
            name => plain.extend(["/", name]),
        }
    }
    if path.ends_with('/') || plain.is_empty() || is_key_root(&plain) {
        plain.push('/');
    }
    (plain != path).then_some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_leads_to_the_plain_path_on_this_server() {
        for (target, expected) in [
            ("/v1/kv?keys", Some("/v1/kv/?keys")),
            ("//v1/kv/a%20b/?recurse", Some("/v1/kv/a%20b/?recurse")),
            ("/v1/kv/./x/../%2Fa", Some("/v1/kv/a")),
            ("/v1//catalog/services", Some("/v1/catalog/services")),
            ("/v1/kv/a/.lock", None),
            ("/v1/agent/service/http://a", None),
            ("//other.example/", Some("/other.example/")),
        ] {
            let response = to_plain_path(&Method::GET, &Uri::from_static(target));
            let location = response.map(|response| response.headers()[header::LOCATION].clone());
            assert_eq!(location, expected.map(HeaderValue::from_static), "{target}");
        }
    }
}
