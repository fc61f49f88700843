//! A machine's connection to the cluster, and its tokens.

use std::{
    cell::{Cell, RefCell},
    path::Path,
};

use bytes::Bytes;
use conclave_net::reload::Live;
use http::Method;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{Api, ApiError, ClusterAccess, Error, api::Request, settings::Settings};

/// Makes a member ignore the user of the connection's certificate.
const ANONYMOUS: &str = "anonymous";

/// Whose rights a request has.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Token {
    /// Those of this command. No request of a program ever has them.
    Own,
    /// Those of a program that sent no token.
    Default,
    Given(String),
}

/// The files of `--token-file` and `--default-token-file`.
pub struct TokenFiles<'a> {
    pub own: Option<&'a Path>,
    pub default: Option<&'a Path>,
}

#[derive(Default)]
struct TokenSource {
    file: Option<Live<String>>,
    /// The token in Consul's configuration, or empty.
    configured: RefCell<String>,
}

impl TokenSource {
    fn new(flag: &'static str, file: Option<&Path>) -> Result<Self, Error> {
        let Some(path) = file.map(Path::to_owned) else { return Ok(Self::default()) };
        let live = Live::new("token", vec![path.clone()], move || {
            read_token(&path).map_err(|reason| format!("cannot read {flag} {}: {reason}", path.display()))
        });
        Ok(Self { file: Some(live.map_err(Error::Argument)?), ..Self::default() })
    }

    fn in_file(&self) -> Option<String> {
        Some(String::clone(&self.file.as_ref()?.recent().value))
    }

    fn configured(&self) -> Option<String> {
        Some(self.configured.borrow().clone()).filter(|token| !token.is_empty())
    }
}

fn read_token(path: &Path) -> Result<String, String> {
    let content = conclave_wire::text::read(path).map_err(|error| error.to_string())?;
    let token = content.trim();
    if token.is_empty() || token.contains(char::is_control) {
        return Err("expected one line with a token".to_owned());
    }
    Ok(token.to_owned())
}

pub struct Link {
    pub(crate) api: Api,
    /// The node that every request names. Without one, the members go by the source address.
    pub(super) node: Option<String>,
    /// False while the node's name may be another machine's, whose checks the reports would change.
    pub(super) may_report: Cell<bool>,
    own: TokenSource,
    default: TokenSource,
    has_certificate: bool,
}

impl Link {
    pub fn new(members: &[String], access: ClusterAccess) -> Result<Self, Error> {
        Ok(Self {
            api: Api::cluster(members, access)?,
            node: None,
            may_report: Cell::new(false),
            own: TokenSource::default(),
            default: TokenSource::default(),
            has_certificate: false,
        })
    }

    pub fn for_agent(
        members: &[String],
        access: ClusterAccess,
        node: String,
        token_files: TokenFiles<'_>,
        has_certificate: bool,
    ) -> Result<Self, Error> {
        let link = Self {
            node: Some(node),
            own: TokenSource::new("--token-file", token_files.own)?,
            default: TokenSource::new("--default-token-file", token_files.default)?,
            has_certificate,
            ..Self::new(members, access)?
        };
        link.api.start_at_random_member();
        Ok(link)
    }

    pub(super) fn use_tokens_of(&self, settings: &Settings) {
        self.own.configured.replace(settings.agent_token.clone());
        self.default.configured.replace(settings.default_token.clone());
    }

    pub(crate) fn secret(&self, token: &Token) -> Option<String> {
        let default = || self.default.in_file().or_else(|| self.default.configured());
        match token {
            Token::Given(secret) => Some(secret.clone()),
            Token::Default => default().or_else(|| self.has_certificate.then(|| ANONYMOUS.to_owned())),
            Token::Own => self.own_token_in_flags().or_else(|| self.own.configured()).or_else(default),
        }
    }

    fn own_token_in_flags(&self) -> Option<String> {
        self.own.in_file().or_else(|| (self.api.token)())
    }

    /// The token with which `settings` would replace the agent's own, if any.
    pub(super) fn next_own_token(&self, settings: &Settings) -> Option<Token> {
        let next = &settings.agent_token;
        let is_replaced =
            self.own_token_in_flags().is_none() && !next.is_empty() && *next != *self.own.configured.borrow();
        is_replaced.then(|| Token::Given(next.clone()))
    }

    pub(crate) fn is_same(&self, one: &Token, other: &Token) -> bool {
        self.secret(one) == self.secret(other)
    }

    pub(crate) fn request(&self, method: Method, path: &str, token: &Token, body: Bytes) -> Request {
        let uses_global_flags = *token == Token::Own && self.own.file.is_none();
        let password_file = self.api.password_file.clone().filter(|_| uses_global_flags);
        Request {
            method,
            path: path.to_owned(),
            token: self.secret(token),
            password_file,
            node: self.node.clone(),
            body,
        }
    }

    pub(super) async fn get<T: DeserializeOwned + Default>(&self, path: &str, token: &Token) -> Result<T, ApiError> {
        self.api.call(&self.request(Method::GET, path, token, Bytes::new())).await
    }

    pub(super) async fn put(&self, path: &str, token: &Token, body: &Value) -> Result<(), ApiError> {
        self.api.call::<Value>(&self.request(Method::PUT, path, token, body.to_string().into())).await.map(drop)
    }
}
