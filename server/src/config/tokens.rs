//! Decides which tokens a member accepts. Parses `--auth-token` as etcd does: `simple`, or `jwt` with options.

use std::{path::PathBuf, time::Duration};

use conclave_api::JwtConfig;
use conclave_net::value;

use super::{DeferredLog, oidc, protection::IgnoredSetting, values::Values};
use crate::oidc::Source;

/// etcd's `auth.DefaultTTL`.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokensConfig {
    /// `None` selects etcd's simple tokens instead of JWTs.
    pub jwt: Option<JwtConfig>,
    pub issuers: Vec<Source>,
    /// The member list and the status need no token.
    pub allow_anonymous_status: bool,
    /// The user of gRPC and JSON calls without credentials.
    pub anonymous_user: Option<String>,
    /// The flag or variable that would require logins, but is given beside a configuration file.
    pub(super) ignored_login_setting: Option<IgnoredSetting>,
}

pub(super) fn check(values: &Values<'_>, messages: &mut Vec<DeferredLog>) -> Result<TokensConfig, String> {
    Ok(TokensConfig {
        jwt: parse(&values.text("auth-token"), messages)?,
        issuers: oidc::check(values)?,
        allow_anonymous_status: values.boolean("allow-anonymous-status"),
        anonymous_user: Some(values.text("anonymous-user")).filter(|user| !user.is_empty()),
        ignored_login_setting: values.provided.ignored_login_setting.clone(),
    })
}

/// Returns `None` for simple tokens.
pub(super) fn parse(text: &str, messages: &mut Vec<DeferredLog>) -> Result<Option<JwtConfig>, String> {
    let rejected = |reason: &str| Err(format!("--auth-token: auth: invalid auth options: {reason}"));
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options: Vec<(&str, &str)> = Vec::new();
    for part in parts {
        let Some((name, value)) = part.split_once('=').filter(|(_, value)| !value.contains('=')) else {
            return rejected("each option must be name=value");
        };
        if options.iter().any(|(provided, _)| *provided == name) {
            return rejected(&format!("{name} is given twice"));
        }
        options.push((name, value));
    }

    match kind {
        "simple" => return Ok(None),
        "" => {
            messages.push(DeferredLog::warning(
                "no token type is set; using simple tokens",
                "flag",
                "--auth-token".to_owned(),
            ));
            return Ok(None);
        }
        "jwt" => {}
        _ => return rejected("the token type must be simple or jwt"),
    }

    for (name, _) in options.iter().filter(|(name, _)| !JWT_OPTIONS.contains(name)) {
        messages.push(DeferredLog::warning("unknown JWT options", "auth-token", (*name).to_owned()));
    }
    let option = |name: &str| {
        options.iter().find(|(provided, value)| *provided == name && !value.is_empty()).map(|(_, value)| *value)
    };
    let ttl = match option("ttl").map(value::duration) {
        None => DEFAULT_TTL,
        // Tokens state their expiry in whole seconds.
        Some(Some(ttl)) => ttl.max(Duration::from_secs(1)),
        Some(None) => return rejected("ttl is not a duration, such as 10m"),
    };
    Ok(Some(JwtConfig {
        sign_method: option("sign-method").unwrap_or_default().to_owned(),
        public_key: option("pub-key").map(PathBuf::from),
        private_key: option("priv-key").map(PathBuf::from),
        ttl,
    }))
}

const JWT_OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];
