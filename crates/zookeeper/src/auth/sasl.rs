//! The server side of SASL DIGEST-MD5 (RFC 2831), for authentication only.
//!
//! The server answers the client's first token with a challenge that has a nonce. The client responds with a digest of that nonce
//! and its password, and the server confirms with a second digest, which proves that it knows the password too.

use std::collections::BTreeMap;

use md5::{Digest, Md5};
use subtle::ConstantTimeEq;

use super::{Users, hex};

/// ZooKeeper's clients use these fixed names instead of the server's.
const REALM: &str = "zk-sasl-md5";
const DIGEST_URI: &str = "zookeeper/zk-sasl-md5";
/// The limit of RFC 2831, section 2.1.2.
const MAX_RESPONSE_BYTES: usize = 4096;

type Directives = BTreeMap<String, String>;

/// A connection's single authentication attempt.
pub(crate) enum Exchange {
    New { nonce: String },
    Challenged { nonce: String },
    Finished,
}

impl Exchange {
    pub(crate) fn new(nonce: &[u8]) -> Self {
        Self::New { nonce: hex(nonce) }
    }

    /// Returns the next token and, at the end, the authenticated user. Returns `None` if authentication fails.
    pub(crate) fn step(&mut self, users: &Users, token: &[u8]) -> Option<(String, Option<String>)> {
        match std::mem::replace(self, Self::Finished) {
            Self::New { nonce } => {
                let challenge =
                    format!(r#"realm="{REALM}",nonce="{nonce}",qop="auth",charset=utf-8,algorithm=md5-sess"#);
                *self = Self::Challenged { nonce };
                Some((challenge, None))
            }
            Self::Challenged { nonce } if token.len() <= MAX_RESPONSE_BYTES => {
                let mut directives = parse(str::from_utf8(token).ok()?)?;
                let confirmation = verify(&directives, users, &nonce, DIGEST_URI)?;
                Some((format!("rspauth={confirmation}"), directives.remove("username")))
            }
            Self::Challenged { .. } | Self::Finished => None,
        }
    }
}

/// Checks the client's response, and returns the digest that authenticates the server.
///
/// Both digests follow RFC 2831, section 2.1.2.1. In its terms, `key` is HEX(H(A1)) and `target` is HEX(H(A2)). The
/// nonce count is always `00000001`, because a nonce is used once.
fn verify(directives: &Directives, users: &Users, nonce: &str, uri: &str) -> Option<String> {
    let get = |name: &str| directives.get(name).map(String::as_str);
    let user = get("username")?;
    let client_nonce = get("cnonce")?;
    let response = get("response")?;
    let acting_as = match get("authzid") {
        None => String::new(),
        Some(name) if name == user => format!(":{name}"),
        Some(_) => return None,
    };

    // The digest covers the expected nonce, count, protection and URI, so the client's copies need no comparison.
    let digest = |secret: &[u8], method: &str| {
        let key =
            Md5::new().chain_update(Md5::digest(secret)).chain_update(format!(":{nonce}:{client_nonce}{acting_as}"));
        let key = hex(&key.finalize());
        let target = hex(&Md5::digest(format!("{method}:{uri}")));
        hex(&Md5::digest(format!("{key}:{nonce}:00000001:{client_nonce}:auth:{target}")))
    };

    let parts = [user, get("realm").unwrap_or_default(), users.password(user)?];
    // The RFC hashes Latin-1 where possible, and so does Java. Python's client always hashes UTF-8.
    let secrets = [parts.map(latin_1_if_possible).join(&b':'), parts.join(":").into_bytes()];
    let matches = |secret: &&Vec<u8>| digest(secret, "AUTHENTICATE").as_bytes().ct_eq(response.as_bytes()).into();
    // The server's digest differs from the client's only in its empty method.
    secrets.iter().find(matches).map(|secret| digest(secret, ""))
}

fn latin_1_if_possible(text: &str) -> Vec<u8> {
    text.chars().map(u8::try_from).collect::<Result<_, _>>().unwrap_or_else(|_| text.into())
}

/// Parses `name=value,name="quoted value"`. A name must not repeat.
fn parse(mut text: &str) -> Option<Directives> {
    let mut directives = Directives::new();
    loop {
        text = text.trim_start_matches([',', ' ', '\t', '\r', '\n']);
        if text.is_empty() {
            return Some(directives);
        }
        let (name, rest) = text.split_once('=')?;
        let (value, rest) = parse_value(rest.trim_start())?;
        if directives.insert(name.trim().to_ascii_lowercase(), value).is_some() {
            return None;
        }
        text = rest;
    }
}

/// Returns a value and the text after it.
fn parse_value(text: &str) -> Option<(String, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, rest) = text.split_once(',').unwrap_or((text, ""));
        return Some((value.trim().to_owned(), rest));
    };
    let mut chars = quoted.chars();
    let mut value = String::new();
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => value.push(chars.next()?),
            other => value.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_rfc_2831_needs_its_password_and_nonce() {
        let response = r#"username="chris",realm="elwood.innosoft.com", cnonce="OA6MHXh6VqTrRk",
            response=d388dad90d4bbd760a152321f2143af7"#;
        let check =
            |users, nonce| verify(&parse(response)?, &Users::parse(users).ok()?, nonce, "imap/elwood.innosoft.com");
        assert_eq!(check("chris:secret", "OA6MG9tEQGm2hh").as_deref(), Some("ea40f60335c427b5527b84dbabcdfffd"));
        assert_eq!(check("chris:other", "OA6MG9tEQGm2hh"), None);
        assert_eq!(check("chris:secret", "another"), None);
    }
}
