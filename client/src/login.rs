//! A client's auth token, which all members accept.

use std::{convert::Infallible, time::Duration};

use conclave_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Request, Status, metadata::AsciiMetadataValue, transport::Channel};

use crate::{
    Client, Error,
    call::{AttemptOutcome, classify, unary},
    locked,
    options::Credentials,
};

/// A session's token is replaced at this age, or up to one check later. By default, a token lasts five minutes.
const REFRESH_AGE: Duration = Duration::from_secs(210);
const MAX_REFRESH_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The result of the last login.
pub(crate) struct Login {
    /// `None` if authentication is disabled.
    token: Option<AsciiMetadataValue>,
    refresh_at: Instant,
}

impl Client {
    pub(crate) fn token(&self) -> Option<AsciiMetadataValue> {
        locked(&self.shared.login).as_ref()?.token.clone()
    }

    pub(crate) fn needs_login(&self) -> bool {
        self.options().credentials.is_some() && locked(&self.shared.login).is_none()
    }

    /// Makes the next call log in again.
    pub(crate) fn forget_token(&self) {
        *locked(&self.shared.login) = None;
    }

    /// Prepares a new login after a stream was rejected with `status`. Fails if the user supplied the rejected token,
    /// because every reconnect would present it again.
    pub(crate) fn renew_token(&self, status: &Status) -> Result<(), Error> {
        if matches!(self.options().credentials, Some(Credentials::Token(_))) {
            return Err(Error::rejected(status));
        }
        self.forget_token();
        Ok(())
    }

    /// Obtains a token. Succeeds if the server has authentication disabled.
    pub(crate) async fn log_in(&self, channel: &Channel) -> Result<(), Error> {
        let token = match self.options().credentials.clone() {
            None => None,
            Some(Credentials::Token(token)) => Some(token),
            Some(Credentials::Password { user, password }) => authenticate(channel, user, password()).await?,
        };
        let token = token.map(AsciiMetadataValue::try_from).transpose();
        let token = token.map_err(|_| Error::Login("the token is not ASCII".into()))?;

        *locked(&self.shared.login) = Some(Login { token, refresh_at: Instant::now() + REFRESH_AGE });
        Ok(())
    }

    /// Logs in again before the token expires on the members that are not in use. Password checks are slow, so those of
    /// all a failed member's clients would not finish while their locks are protected.
    pub(crate) async fn keep_token_fresh(&self) -> Infallible {
        loop {
            sleep(MAX_REFRESH_CHECK_INTERVAL.mul_f64(rand::random_range(0.5..=1.0))).await;
            if !self.claim_refresh() {
                continue;
            }

            let until = Instant::now() + self.options().deadline;
            let login = async { self.log_in(&self.link(until).await?.channel).await };
            if let Err(error) = timeout_at(until, login).await.unwrap_or(Err(Error::Deadline)) {
                tracing::debug!(%error, "cannot refresh the auth token");
            }
        }
    }

    /// Returns whether a refresh is due, and if so postpones it for the client's other sessions.
    fn claim_refresh(&self) -> bool {
        let now = Instant::now();
        match &mut *locked(&self.shared.login) {
            Some(Login { token: Some(_), refresh_at }) if *refresh_at <= now => {
                *refresh_at = now + MAX_REFRESH_CHECK_INTERVAL / 2;
                true
            }
            _ => false,
        }
    }
}

async fn authenticate(channel: &Channel, name: String, password: String) -> Result<Option<String>, Error> {
    let request = Request::new(pb::AuthenticateRequest { name, password });
    match unary::<_, pb::AuthenticateResponse>(channel.clone(), "/etcdserverpb.Auth/Authenticate", request).await {
        Ok(response) => Ok(Some(response.token)),
        Err(status) if status.message() == "etcdserver: authentication is not enabled" => Ok(None),
        Err(status) if classify(&status) == AttemptOutcome::Rejected => Err(Error::Login(status.message().to_owned())),
        // The caller fills in the endpoint, and tries the next one.
        Err(status) => Err(Error::Unreachable { endpoint: String::new(), why: status.message().to_owned() }),
    }
}
