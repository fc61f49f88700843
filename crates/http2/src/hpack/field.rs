//! A parsed header field. Tables store this form, so indexed fields need no parsing.

use std::sync::LazyLock;

use bytes::Bytes;
use http::{
    HeaderName, HeaderValue, Method,
    header::{CONNECTION, TE},
    uri::{Authority, PathAndQuery, Scheme},
};

/// Added to the length of a field's name and value to get its size (RFC 7541, 4.1).
const ENTRY_OVERHEAD_BYTES: usize = 32;

pub(crate) struct Field {
    pub(super) name: Bytes,
    /// Size as defined in RFC 7541, 4.1.
    pub(crate) size: usize,
    /// `None` if the field makes a request malformed (RFC 9113, 8.2). It still occupies a table entry.
    pub(crate) meaning: Option<FieldKind>,
}

pub(crate) enum FieldKind {
    Method(Method),
    Scheme(Scheme),
    Authority(Authority),
    Path(PathAndQuery),
    Header(HeaderName, HeaderValue),
    /// A field that RFC 9113 forbids and grpc-go accepts. It is dropped from a gRPC call and makes any other request malformed.
    GrpcOnly,
}

impl Field {
    pub(super) fn new(name: Bytes, value: Bytes) -> Self {
        Self { size: name.len() + value.len() + ENTRY_OVERHEAD_BYTES, meaning: meaning(&name, value), name }
    }
}

fn meaning(name: &[u8], value: Bytes) -> Option<FieldKind> {
    Some(match name {
        b":method" => FieldKind::Method(Method::from_bytes(&value).ok()?),
        b":scheme" => Scheme::try_from(&value[..]).map_or(FieldKind::GrpcOnly, FieldKind::Scheme),
        // gRPC clients send their dial target here: a URL, a list of addresses or an escaped socket path.
        b":authority" => Authority::from_maybe_shared(value).map_or(FieldKind::GrpcOnly, FieldKind::Authority),
        b":path" if !value.is_empty() => FieldKind::Path(PathAndQuery::from_maybe_shared(encoded(value)).ok()?),
        _ => {
            let name = HeaderName::from_lowercase(name).ok()?;
            if is_connection_specific(&name) || (name == TE && value != "trailers") {
                // HTTP/2 forbids all of these, but grpc-go rejects only `connection`.
                return (name != CONNECTION).then_some(FieldKind::GrpcOnly);
            }
            FieldKind::Header(name, HeaderValue::from_maybe_shared(value).ok()?)
        }
    })
}

/// Percent-encodes the bytes of a path that Go's server accepts and [`PathAndQuery`] may reject or drop. curl sends a
/// URL as it was typed, such as Consul's `?filter=Service=="web"`.
fn encoded(path: Bytes) -> Bytes {
    let needs_encoding = |byte: &u8| matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`' | 0x80..);
    if !path.iter().any(needs_encoding) {
        return path;
    }
    let mut encoded = Vec::with_capacity(path.len());
    for byte in path {
        if needs_encoding(&byte) {
            encoded.extend_from_slice(format!("%{byte:02X}").as_bytes());
        } else {
            encoded.push(byte);
        }
    }
    encoded.into()
}

/// Returns whether this is a connection-specific HTTP/1 header (RFC 9113, 8.2.2).
pub(super) fn is_connection_specific(name: &HeaderName) -> bool {
    matches!(name.as_str(), "connection" | "keep-alive" | "proxy-connection" | "transfer-encoding" | "upgrade")
}

pub(super) const STATIC_ENTRIES: usize = 61;

/// The static table of RFC 7541, appendix A, from index 1 on. Each entry is written as `name` or `name=value`.
pub(super) static STATIC: LazyLock<[Field; STATIC_ENTRIES]> = LazyLock::new(|| {
    let mut entries = ":authority|:method=GET|:method=POST|:path=/|:path=/index.html|:scheme=http|:scheme=https|:status=200|\
        :status=204|:status=206|:status=304|:status=400|:status=404|:status=500|accept-charset|accept-encoding=gzip, deflate|\
        accept-language|accept-ranges|accept|access-control-allow-origin|age|allow|authorization|cache-control|content-disposition|\
        content-encoding|content-language|content-length|content-location|content-range|content-type|cookie|date|etag|expect|expires|\
        from|host|if-match|if-modified-since|if-none-match|if-range|if-unmodified-since|last-modified|link|location|max-forwards|\
        proxy-authenticate|proxy-authorization|range|referer|refresh|retry-after|server|set-cookie|strict-transport-security|\
        transfer-encoding|user-agent|vary|via|www-authenticate"
        .split('|');
    std::array::from_fn(|_| {
        let entry = entries.next().expect("the static table has this many entries");
        let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
        Field::new(name.into(), value.into())
    })
});
