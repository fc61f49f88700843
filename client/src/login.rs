//! A client's auth token, which all members accept.

use std::{convert::Infallible, future::ready, sync::Arc, time::Duration};

use conclave_proto::{etcdserverpb as pb, text};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};
use tonic::{Code, Request, Status, metadata::AsciiMetadataValue};

use crate::{
    Client, Error,
    call::{AttemptOutcome, classify, unary},
    failover::LOGIN_COPY_DELAY,
    locked,
    options::{Credentials, Password},
    router::Link,
    status::LOGIN_OUTDATED,
};

/// A session's token is replaced at this age, or up to one check later. By default, a token lasts five minutes.
const REFRESH_AGE: Duration = Duration::from_secs(210);
const MAX_REFRESH_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A login waits in the member's queue for this long, or for the client's deadline if that is longer. Starting again
/// would only move it to the end of the queue.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// A token that is never renewed, as in a CI job, is refused for as long as the client runs.
const TOKEN_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// During one pause after a refused login, the password's source is read at most this often, and this far apart.
const SOURCE_READS: u32 = 10;
const MIN_SOURCE_INTERVAL: Duration = Duration::from_millis(100);

/// The result of the last successful login.
pub(crate) struct Login {
    /// `None` if authentication is disabled.
    token: Option<AsciiMetadataValue>,
    /// The last token that differed from `token`.
    previous_token: Option<AsciiMetadataValue>,
    /// The password that the cluster accepted.
    password: Option<String>,
    refresh_at: Instant,
    /// The next call must log in again. The token stays for calls that are about to be sent, because a member would
    /// reject them for good without one.
    is_stale: bool,
    /// Why the cluster has refused a later login.
    refusal: Option<Error>,
    /// The text that the password's source returned for the last login, if the cluster refused that.
    refused_source: Option<String>,
    /// When a refusal was last logged.
    warned_at: Option<Instant>,
}

impl Client {
    pub(crate) fn token(&self) -> Option<AsciiMetadataValue> {
        locked(&self.shared.login).as_ref()?.token.clone()
    }

    /// Returns the token in use, and the one before it.
    pub(crate) fn recent_tokens(&self) -> Vec<AsciiMetadataValue> {
        let login = locked(&self.shared.login);
        login.iter().flat_map(|login| [&login.token, &login.previous_token]).flatten().cloned().collect()
    }

    /// Returns whether the token comes from a file. Another member may then accept what one has refused.
    pub(crate) fn has_token_from_file(&self) -> bool {
        matches!(self.options().credentials, Some(Credentials::TokenFile(_))) && self.token().is_some()
    }

    pub(crate) fn needs_login(&self) -> bool {
        self.options().credentials.is_some() && locked(&self.shared.login).as_ref().is_none_or(|login| login.is_stale)
    }

    /// Makes the next call log in again.
    pub(crate) fn forget_token(&self) {
        if let Some(login) = &mut *locked(&self.shared.login) {
            login.is_stale = true;
        }
    }

    /// Returns the error of the last login, if it has left the client without a valid token.
    pub(crate) fn login_refusal(&self) -> Option<Error> {
        locked(&self.shared.login).as_ref().filter(|login| login.is_stale)?.refusal.clone()
    }

    /// Returns whether `error` is a failure to authenticate that a later login can cure.
    pub(crate) fn may_log_in_after(&self, error: &Error) -> bool {
        let can_change = match &self.options().credentials {
            Some(Credentials::Password { password, .. }) => matches!(password, Password::Changing(_)),
            Some(Credentials::TokenFile(_)) => true,
            Some(Credentials::Token(_)) | None => return false,
        };
        match error {
            Error::Login(_) => can_change,
            Error::Refused { code, .. } => *code == Code::Unauthenticated,
            _ => false,
        }
    }

    /// Prepares a new login after a stream was rejected with `status`. Fails if the user supplied the rejected token,
    /// because every reconnect would present it again.
    pub(crate) fn renew_token(&self, status: &Status) -> Result<(), Error> {
        // A stream that began before authentication was enabled has not presented its token yet.
        if matches!(self.options().credentials, Some(Credentials::Token(_))) && status.message() != LOGIN_OUTDATED {
            return Err(Error::rejected(status));
        }
        self.forget_token();
        Ok(())
    }

    /// Obtains a token. Succeeds if the server has authentication disabled.
    pub(crate) async fn log_in(&self, link: &Link) -> Result<(), Error> {
        let limit = LOGIN_TIMEOUT.max(self.options().deadline);
        let mut accepted_password = None;
        let token = match self.options().credentials.clone() {
            None => None,
            Some(Credentials::Token(token)) => Some(header_value(token)?),
            Some(Credentials::TokenFile(path)) => {
                let chosen = timeout(limit, self.choose_token(link, &path)).await.map_err(|_| Error::Deadline)?;
                Some(chosen.inspect_err(|error| self.record_refusal(None, error))?)
            }
            Some(Credentials::Password { user, password }) => {
                let response =
                    timeout(limit, self.try_passwords(link, &user, password)).await.map_err(|_| Error::Deadline)?;
                let (password, token) = response.inspect_err(|error| self.record_refusal(Some(&user), error))?;
                accepted_password = Some(password);
                token.map(header_value).transpose()?
            }
        };

        let previous_token = self.recent_tokens().into_iter().find(|recent| Some(recent) != token.as_ref());
        let refresh_at = Instant::now() + REFRESH_AGE;
        *locked(&self.shared.login) = Some(Login {
            token,
            previous_token,
            password: accepted_password,
            refresh_at,
            is_stale: false,
            refusal: None,
            refused_source: None,
            warned_at: None,
        });
        Ok(())
    }

    /// Returns a password that works, and its token. The source may be ahead of the cluster, so this also tries the last
    /// accepted password.
    async fn try_passwords(
        &self,
        link: &Link,
        user: &str,
        source: Password,
    ) -> Result<(String, Option<String>), Error> {
        let accepted = locked(&self.shared.login).as_ref().and_then(|login| login.password.clone());
        let mut source_text = None;
        let newest = match source {
            Password::Fixed(password) => vec![password],
            Password::Changing(read) => {
                // The application's function may block, which must not delay the heartbeats on this thread.
                let text = spawn_blocking(move || read())
                    .await
                    .map_err(|error| Error::Login(format!("cannot get the password: {error}")))?;
                let passwords = passwords_in(source_text.insert(text.clone()), accepted.as_deref());
                // A cluster without authentication accepts even an empty password.
                if passwords.is_empty() { vec![text] } else { passwords }
            }
        };
        let earlier = accepted.filter(|accepted| !newest.contains(accepted));

        let mut refusal = String::new();
        for password in newest.iter().chain(&earlier) {
            match authenticate(link, user, password).await {
                Err(Error::Login(text)) => refusal = text,
                outcome => {
                    let token = outcome?;
                    if !newest.contains(password) {
                        tracing::warn!(user, "the new password does not work yet; using the one before it");
                    }
                    return Ok((password.clone(), token));
                }
            }
        }
        if let Some(login) = &mut *locked(&self.shared.login) {
            login.refused_source = source_text;
        }
        Err(Error::Login(refusal))
    }

    /// Waits for the next attempt to log in. After a refused password, that is as soon as its source has another one,
    /// because a session has only seconds to resume.
    pub(crate) async fn pause_before_login(&self, until: Instant) {
        let refused = locked(&self.shared.login).as_mut().and_then(|login| login.refused_source.take());
        let (Some(refused), Some(Credentials::Password { password: Password::Changing(read), .. })) =
            (refused, &self.options().credentials)
        else {
            return sleep_until(until).await;
        };

        let interval = (until.saturating_duration_since(Instant::now()) / SOURCE_READS).max(MIN_SOURCE_INTERVAL);
        while Instant::now() + interval < until {
            sleep(interval).await;
            let read = Arc::clone(read);
            if spawn_blocking(move || read()).await.is_ok_and(|text| text != refused) {
                return;
            }
        }
        sleep_until(until).await;
    }

    /// Records and logs a refused login, except the first, whose error [`Options::connect`](crate::Options::connect) returns.
    fn record_refusal(&self, user: Option<&str>, error: &Error) {
        let is_token = user.is_none();
        match (error, &mut *locked(&self.shared.login)) {
            (Error::Login(_), Some(login)) => {
                login.refusal = Some(error.clone());
                if is_token && login.warned_at.is_some_and(|at| at.elapsed() < TOKEN_WARNING_INTERVAL) {
                    return;
                }
                login.warned_at = Some(Instant::now());
            }
            _ => return,
        }
        tracing::warn!(user, %error, "login failed");
    }

    /// Logs in again before the token expires on the members that are not in use. Password checks are slow, so those of
    /// all a failed member's clients would not finish while their locks are protected.
    pub(crate) async fn keep_token_fresh(&self) -> Infallible {
        loop {
            sleep(MAX_REFRESH_CHECK_INTERVAL.mul_f64(rand::random_range(0.5..=1.0))).await;
            if !self.has_token_from_file() && self.claim_refresh() {
                self.refresh_token().await;
            }
        }
    }

    /// Logs in again, while calls continue with the present token.
    pub(crate) async fn refresh_token(&self) {
        let until = Instant::now() + self.options().deadline;
        let login = async { Box::pin(self.log_in(&self.link(until).await?)).await };
        if let Err(error) = login.await {
            tracing::debug!(%error, "cannot refresh the auth token");
        }
    }

    /// Returns whether a refresh is due, and if so postpones it for the client's other sessions.
    fn claim_refresh(&self) -> bool {
        let now = Instant::now();
        match &mut *locked(&self.shared.login) {
            Some(Login { token: Some(_), refresh_at, is_stale: false, .. }) if *refresh_at <= now => {
                *refresh_at = now + MAX_REFRESH_CHECK_INTERVAL / 2;
                true
            }
            _ => false,
        }
    }
}

/// Returns the passwords that a file's `exact` text may stand for, in the order to try them. `conclavectl` shares this.
///
/// An editor adds a line end or byte order mark to the file, but a password that was set from the same file includes
/// them. So the text without them comes before the exact one, unless the cluster has `accepted` that. A file with
/// nothing else has no password.
#[doc(hidden)]
#[must_use]
pub fn passwords_in(exact: &str, accepted: Option<&str>) -> Vec<String> {
    let decoded = text::decode(exact.as_bytes()).expect("a string is valid UTF-8");
    let trimmed = without_final_line_end(&decoded);
    if trimmed.is_empty() {
        return Vec::new();
    }
    if trimmed == exact {
        return vec![exact.to_owned()];
    }

    let order = if accepted == Some(exact) { [exact, trimmed] } else { [trimmed, exact] };
    order.map(str::to_owned).into()
}

/// Removes the final line end, and any blank lines after it. Spaces before it belong to the password.
fn without_final_line_end(text: &str) -> &str {
    let visible_len = text.trim_end_matches([' ', '\t', '\r', '\n']).len();
    match text[visible_len..].find(['\r', '\n']) {
        Some(spaces) => &text[..visible_len + spaces],
        None => text,
    }
}

pub(crate) fn header_value(token: String) -> Result<AsciiMetadataValue, Error> {
    token.try_into().map_err(|_| Error::Login("the token is not ASCII".into()))
}

async fn authenticate(link: &Link, user: &str, password: &str) -> Result<Option<String>, Error> {
    let request = || Request::new(pb::AuthenticateRequest { name: user.to_owned(), password: password.to_owned() });
    let path = "/etcdserverpb.Auth/Authenticate";
    let send = || unary::<_, pb::AuthenticateResponse>(link.channel.clone(), path, request());
    match Box::pin(link.first_response(LOGIN_COPY_DELAY, ready(()), send)).await {
        Ok(response) => Ok(Some(response.token)),
        Err(status) if status.message() == "etcdserver: authentication is not enabled" => Ok(None),
        Err(status) if classify(&status) == AttemptOutcome::Rejected => Err(Error::Login(status.message().to_owned())),
        // The caller fills in the endpoint, and tries the next one.
        Err(status) => Err(Error::Unreachable { endpoint: String::new(), why: crate::dial::failure_cause(&status) }),
    }
}
