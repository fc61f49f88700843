//! Validates header fields and builds a request (RFC 9113, 8.1 to 8.3).

use http::{
    HeaderMap, Method, Request, Uri, Version,
    header::{CONTENT_LENGTH, CONTENT_TYPE},
    uri,
};

use crate::hpack::{Field, FieldKind};

/// Decoding stops at this multiple of the size limit, because a few bytes can repeat a long table entry many times.
const ABORT_FACTOR: usize = 16;

/// Why a request is rejected.
pub(crate) enum Rejection {
    Malformed,
    TooLarge,
}

/// The fields of one block so far.
pub(crate) struct Fields {
    method: Option<Method>,
    target: uri::Parts,
    headers: HeaderMap,
    size: usize,
    max_size: usize,
    rejection: Option<Rejection>,
    /// The block has a field that RFC 9113 forbids and grpc-go accepts, so it is valid only as a gRPC call.
    grpc_only: bool,
}

impl Fields {
    pub(crate) fn new(max_size: u32) -> Self {
        Self {
            method: None,
            target: uri::Parts::default(),
            headers: HeaderMap::new(),
            size: 0,
            max_size: max_size as usize,
            rejection: None,
            grpc_only: false,
        }
    }

    /// Adds a field. Returns `None` to abort decoding.
    pub(crate) fn add(&mut self, field: &Field) -> Option<()> {
        self.size += field.size;
        if self.size > self.max_size {
            self.rejection = Some(Rejection::TooLarge);
            return (self.size / ABORT_FACTOR <= self.max_size).then_some(());
        }
        let is_valid = match &field.meaning {
            Some(FieldKind::Header(name, value)) => self.headers.try_append(name, value.clone()).is_ok(),
            Some(FieldKind::GrpcOnly) => {
                self.grpc_only = true;
                true
            }
            // Pseudo-headers must come first, each once.
            Some(_) if !self.headers.is_empty() => false,
            Some(FieldKind::Method(method)) => self.method.replace(method.clone()).is_none(),
            Some(FieldKind::Scheme(scheme)) => self.target.scheme.replace(scheme.clone()).is_none(),
            Some(FieldKind::Authority(authority)) => self.target.authority.replace(authority.clone()).is_none(),
            Some(FieldKind::Path(path)) => self.target.path_and_query.replace(path.clone()).is_none(),
            // The decoder found the field itself malformed (RFC 9113, 8.2).
            None => false,
        };
        if !is_valid {
            self.rejection = Some(Rejection::Malformed);
        }
        Some(())
    }

    pub(crate) fn are_trailers(&self) -> bool {
        let uri::Parts { scheme, authority, path_and_query, .. } = &self.target;
        let has_pseudo_header =
            self.method.is_some() || scheme.is_some() || authority.is_some() || path_and_query.is_some();
        !self.grpc_only && self.rejection.is_none() && !has_pseudo_header
    }

    /// Returns the request and its declared content length.
    pub(crate) fn request(self) -> Result<(Request<()>, Option<u64>), Rejection> {
        match self.rejection {
            Some(rejection) => Err(rejection),
            None => self.well_formed().ok_or(Rejection::Malformed),
        }
    }

    fn well_formed(mut self) -> Option<(Request<()>, Option<u64>)> {
        // If `content-length` is repeated, all its values must agree.
        let mut length = None;
        for declared in self.headers.get_all(CONTENT_LENGTH) {
            let declared = declared.to_str().ok().filter(|digits| !digits.starts_with('+'))?.parse().ok()?;
            if *length.get_or_insert(declared) != declared {
                return None;
            }
        }

        // Every request needs a path. Only a gRPC call may omit the scheme, or have a field that set `grpc_only`.
        self.target.path_and_query.as_ref()?;
        if self.grpc_only || self.target.scheme.is_none() {
            let content_type = self.headers.get(CONTENT_TYPE)?;
            if !content_type.as_bytes().starts_with(b"application/grpc") {
                return None;
            }
        }
        if self.target.authority.is_none() || self.target.scheme.is_none() {
            // A `Uri` has both or neither.
            self.target.scheme = None;
            self.target.authority = None;
        }

        let mut request = Request::new(());
        *request.method_mut() = self.method.filter(|method| method != Method::CONNECT)?;
        *request.uri_mut() = Uri::from_parts(self.target).ok()?;
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.headers;
        Some((request, length))
    }
}
