//! Stream and connection errors.

/// The error codes that a server sends (RFC 9113, 7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    NoError = 0,
    Protocol = 1,
    Internal = 2,
    FlowControl = 3,
    StreamClosed = 5,
    FrameSize = 6,
    RefusedStream = 7,
    Compression = 9,
    EnhanceYourCalm = 11,
}

/// Why a connection ended abnormally.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The server sent GOAWAY with this code and debug data.
    #[error("closed the connection with GOAWAY: {1} ({0:?})")]
    GoAway(Code, &'static str),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Returns a connection error unless `holds` is true (RFC 9113, 5.4.1).
pub(crate) fn require(holds: bool, code: Code, otherwise: &'static str) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::GoAway(code, otherwise)) }
}
