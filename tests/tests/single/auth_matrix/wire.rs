//! Calls any method by path with raw message bytes, and returns the first response or the error.

use anyhow::{Result, bail};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use conclave_api::Method;
use conclave_tests::{client::in_time, raw_codec::RawCodec};
use conclave_wire::etcdserverpb as pb;
use prost::Message as _;
use ring::hmac;
use tonic::{Request, client::Grpc, transport::Channel};

/// A token as etcd signs them.
pub(crate) fn token(secret: &[u8], user: &str, revision: u64, ends: u64) -> String {
    let claims = format!("{{\"exp\":{ends},\"revision\":{revision},\"username\":\"{user}\"}}");
    let signed = [r#"{"alg":"HS256","typ":"JWT"}"#, &claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

#[derive(Debug)]
pub(crate) struct CallResult {
    pub(crate) message: Option<Bytes>,
    pub(crate) rejection: Option<String>,
}

/// Extracts the error from a watch's cancel reason, as etcd's clients do.
pub(crate) fn watch_rejection(reason: &str) -> Option<String> {
    reason.rsplit_once("desc = ").map(|(_, text)| text.to_owned())
}

pub(crate) struct Wire(Channel);

impl Wire {
    pub(crate) async fn connect(url: &str) -> Result<Self> {
        Ok(Self(Channel::from_shared(url.to_owned())?.tcp_nodelay(true).connect().await?))
    }

    /// Sends one message and reads one, for unary and streaming methods alike.
    pub(crate) async fn call(&self, method: Method, message: Bytes, token: Option<&str>) -> Result<CallResult> {
        let mut grpc = Grpc::new(self.0.clone());
        grpc.ready().await?;
        let mut request = Request::new(tokio_stream::once(message));
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse()?);
        }
        let path = format!("/{}/{}", method.service(), method.name()).parse()?;
        let responded = async {
            let mut replies = grpc.streaming(request, path, RawCodec).await?.into_inner();
            replies.message().await
        };
        match in_time("answer", responded).await? {
            Ok(Some(message)) if matches!(method, Method::Watch | Method::WatchMany) => {
                let reply = pb::WatchResponse::decode(message.clone())?;
                let reason = watch_rejection(&reply.cancel_reason);
                if reply.canceled != reason.is_some() {
                    bail!("the watch was canceled without a reason: {reply:?}");
                }
                Ok(CallResult { message: None, rejection: reason })
            }
            Ok(message) => Ok(CallResult { message, rejection: None }),
            Err(status) => Ok(CallResult { message: None, rejection: Some(status.message().to_owned()) }),
        }
    }
}
