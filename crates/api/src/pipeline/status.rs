//! gRPC statuses and their header encoding.

use std::borrow::Cow;

use conclave_state::error::{Code, Error};
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};

pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
pub(crate) const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const LIMIT: HeaderName = HeaderName::from_static("conclave-limit");

/// A gRPC status other than OK, or OK with an empty text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub code: Code,
    pub text: Cow<'static, str>,
    /// `FLAG=VALUE` of the limit that was reached. It has its own header for errors whose text must match etcd's, and
    /// therefore cannot name the limit. Boxed to keep results small.
    limit: Option<Box<HeaderValue>>,
}

impl Status {
    #[must_use]
    pub const fn new(code: Code, text: &'static str) -> Self {
        Self { code, text: Cow::Borrowed(text), limit: None }
    }

    #[must_use]
    pub fn with(code: Code, text: String) -> Self {
        Self { code, text: Cow::Owned(text), limit: None }
    }

    /// Names the limit that was reached in the response's metadata.
    pub(crate) fn with_limit(self, flag: &str, value: usize) -> Self {
        Self { limit: Some(Box::new(percent_encode(&format!("{flag}={value}")))), ..self }
    }

    /// Adds the `conclave-limit` header if this status names a limit.
    pub fn write_limit(&self, headers: &mut HeaderMap) {
        if let Some(limit) = self.limit.as_deref() {
            headers.insert(LIMIT, limit.clone());
        }
    }

    /// Parses the status from a response's headers or trailers. Returns `None` if it is OK or absent.
    #[must_use]
    pub fn read(headers: &HeaderMap) -> Option<Self> {
        let sent_code = headers.get(GRPC_STATUS)?;
        let code = Code::ALL.iter().copied().find(|code| code_value(*code) == *sent_code)?;
        let text = percent_decode(headers.get(GRPC_MESSAGE).map_or(b"", HeaderValue::as_bytes)).decode_utf8_lossy();
        let limit = headers.get(LIMIT).cloned().map(Box::new);
        (code != Code::Ok).then(|| Self { limit, ..Self::with(code, text.into_owned()) })
    }

    /// Returns the status for a method that is not implemented.
    pub(crate) fn not_built(description: &str) -> Self {
        Self::with(Code::Unimplemented, format!("conclave: {description} is not available in this version"))
    }

    /// Encodes this status as trailers.
    #[must_use]
    pub fn trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::with_capacity(2);
        self.write(&mut trailers);
        trailers
    }

    /// Writes the status into trailers, or into the headers of a reply that has nothing else.
    pub fn write(&self, headers: &mut HeaderMap) {
        headers.insert(GRPC_STATUS, code_value(self.code));
        if !self.text.is_empty() {
            headers.insert(GRPC_MESSAGE, percent_encode(&self.text));
        }
        self.write_limit(headers);
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Self::new(error.code(), error.text())
    }
}

fn code_value(code: Code) -> HeaderValue {
    const VALUES: [&str; 17] =
        ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16"];
    HeaderValue::from_static(VALUES[code as usize])
}

/// gRPC over HTTP/2, "Percent-Byte-Encoded": every byte but printable ASCII, and the percent sign itself.
fn percent_encode(text: &str) -> HeaderValue {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    HeaderValue::from_str(&Cow::from(utf8_percent_encode(text, ESCAPED))).expect("only printable ASCII is left")
}

/// The trailers of a call that succeeded.
#[must_use]
pub fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, code_value(Code::Ok));
    trailers
}
