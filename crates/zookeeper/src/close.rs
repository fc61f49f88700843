//! The reasons for which a connection ends. The protocol cannot report most of them, so they are logged and counted.

use conclave_state::error::Error;

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Close {
    #[error("the client finished")]
    Finished,
    #[error("the session has ended, or its password is wrong")]
    SessionEnded,
    #[error("the session moved to another connection")]
    SessionMoved,
    #[error("the member has no leader, is a learner, or is recovering, catching up or stopping")]
    Unavailable,
    #[error("a request failed: {}", .0.text())]
    Failed(Error),
    #[error("the result of a write was lost")]
    ResultLost,
    #[error("watch events were lost; the client must set its watches again")]
    EventsLost,
    #[error("the handshake timed out")]
    HandshakeTimeout,
    #[error(
        "ZooKeeper sessions need feature level 3; a new cluster reaches it once every initial member has started, \
         and an older one once all are upgraded"
    )]
    FeatureLevel,
    #[error("the client has seen zxid {0:#x}, which is ahead of this cluster; restart the client")]
    ClientAhead(i64),
    #[error("the client sent a malformed handshake, header or authentication request")]
    Malformed,
    #[error("the client sent an unknown opcode")]
    UnknownOpcode,
    #[error("the request length {0} is negative or exceeds --zookeeper-max-request-bytes")]
    RequestLength(i32),
    #[error("the client reached {0}")]
    Limit(&'static str),
    #[error("authentication failed")]
    AuthFailed,
    #[error(
        "authentication is on and the client has no verified credentials; see --zookeeper-allow-anonymous \
         and --zookeeper-require-auth"
    )]
    AuthRequired,
    #[error(
        "the client is not served until authentication is enabled; see --pre-auth-users and --client-cert-optional"
    )]
    AuthIsOff,
    #[error("the user of the client's certificate was deleted, or lacks the role in --zookeeper-certificate-role")]
    CertificateRejected,
    #[error("--zookeeper-sasl-users-file no longer has the user and password with which the client logged in")]
    LoginWithdrawn,
}

/// Groups the reasons for metrics and logging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Category {
    Normal,
    Unavailable,
    Protocol,
    Limit,
    Authentication,
}

impl Category {
    /// The metric labels, in the order of the variants.
    pub(crate) const LABELS: [&str; 5] = ["normal", "unavailable", "protocol", "limit", "authentication"];
}

impl Close {
    pub(crate) fn category(self) -> Category {
        match self {
            Self::Finished | Self::SessionEnded | Self::SessionMoved => Category::Normal,
            Self::Unavailable | Self::Failed(_) | Self::ResultLost | Self::EventsLost | Self::FeatureLevel => {
                Category::Unavailable
            }
            Self::HandshakeTimeout | Self::ClientAhead(_) | Self::Malformed | Self::UnknownOpcode => Category::Protocol,
            Self::RequestLength(_) | Self::Limit(_) => Category::Limit,
            Self::AuthFailed
            | Self::AuthRequired
            | Self::AuthIsOff
            | Self::CertificateRejected
            | Self::LoginWithdrawn => Category::Authentication,
        }
    }
}

impl From<Error> for Close {
    fn from(error: Error) -> Self {
        match error {
            Error::NotCapable => Self::FeatureLevel,
            Error::RequestTooLarge => Self::Limit("--max-request-bytes"),
            Error::Stopped => Self::Unavailable,
            other => Self::Failed(other),
        }
    }
}
