//! Serves the console's embedded files.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use crate::http::{not_found, reply};

struct File {
    name: &'static str,
    content_type: &'static str,
    body: &'static [u8],
}

/// The contents of `console/src`, listed by `build.rs`.
static FILES: &[File] = include!(concat!(env!("OUT_DIR"), "/console_files.rs"));

/// Browsers revalidate each file, so that an upgrade takes effect at the next page load.
pub(super) fn serve(name: &str, request: &HeaderMap) -> Response<Bytes> {
    let name = if name.is_empty() { "index.html" } else { name };
    let Some(file) = FILES.iter().find(|file| file.name == name) else { return not_found() };
    let tag = format!("\"{:x}-{:x}\"", file.body.len(), crc32c::crc32c(file.body));
    let tag = HeaderValue::try_from(tag).expect("the tag is printable ASCII");
    let mut response = if request.get(header::IF_NONE_MATCH) == Some(&tag) {
        reply(StatusCode::NOT_MODIFIED, file.content_type, "")
    } else {
        reply(StatusCode::OK, file.content_type, file.body)
    };
    response.headers_mut().insert(header::ETAG, tag);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}
