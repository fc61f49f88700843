//! The identities of a connection, which ACLs refer to.
//!
//! ZooKeeper's `digest` scheme accepts any password, so having an identity proves nothing. A client is *verified* only by
//! a secret that an administrator issued: a certificate, a password in the users file, or the super user's password.
//!
//! # Invariants
//!
//! - Secrets are compared in constant time. Identities, which reach the Raft log, contain no password.
//! - A connection's identities are bounded in number and size, and are never removed.

pub(crate) mod admission;
pub(crate) mod sasl;
mod subject;
mod users;

use std::{net::SocketAddr, sync::Arc};

use conclave_state::znode::{self, Acl, Code, Identity};
use subtle::ConstantTimeEq;

use crate::{Frontend, Options};

pub use subject::certificate_subject;
pub use users::{Users, UsersError};

/// Every write carries its connection's identities into the Raft log.
const MAX_IDENTITIES: usize = 64;
const MAX_IDENTITY_BYTES: usize = 1024;

/// The client, as the transport knows it.
#[derive(Clone, Debug)]
pub struct Peer {
    pub address: SocketAddr,
    pub is_tls: bool,
    /// The [`certificate_subject`] of its verified certificate.
    pub subject: Option<String>,
    /// The common name in that certificate, which names a user of the cluster.
    pub common_name: Option<String>,
}

impl Peer {
    /// A client without TLS.
    #[must_use]
    pub fn plain(address: SocketAddr) -> Self {
        Self { address, is_tls: false, subject: None, common_name: None }
    }
}

pub(crate) struct Credentials {
    identities: Arc<Vec<Identity>>,
    /// The first identity exists only to bypass ACLs.
    skips_acls: bool,
    /// The latest verified identity.
    verified: Option<Identity>,
    /// The `user:password` of each identity that the users file has verified.
    listed_logins: Vec<Vec<u8>>,
    sasl: sasl::Exchange,
}

fn identity(scheme: &str, id: String) -> Identity {
    Identity { scheme: scheme.to_owned(), id }
}

/// The identity that every ACL permits.
fn super_identity() -> Identity {
    identity("super", String::new())
}

/// Returns an identity's name, without the password hash of a digest.
pub(crate) fn user_name(identity: &Identity) -> &str {
    match identity.id.split_once(':') {
        Some((user, _)) if identity.scheme == "digest" => user,
        _ => &identity.id,
    }
}

impl Credentials {
    pub(crate) fn new(options: &Options, peer: &Peer, nonce: &[u8]) -> Self {
        let certificate = peer.subject.clone().map(|subject| identity("x509", subject));
        let is_super = peer.subject.is_some() && peer.subject == options.x509_super_user;
        let identities = [
            options.skip_acl.then(super_identity),
            Some(identity("ip", peer.address.ip().to_string())),
            is_super.then(super_identity),
            certificate.clone(),
        ];
        Self {
            identities: Arc::new(identities.into_iter().flatten().collect()),
            skips_acls: options.skip_acl,
            verified: if options.accepts_scheme("x509") { certificate } else { None },
            listed_logins: Vec::new(),
            sasl: sasl::Exchange::new(nonce),
        }
    }

    /// Returns the identities that `whoAmI` lists.
    pub(crate) fn presented(&self) -> &[Identity] {
        if self.skips_acls { &self.identities[1..] } else { &self.identities[..] }
    }

    pub(crate) fn shared_identities(&self) -> Arc<Vec<Identity>> {
        Arc::clone(&self.identities)
    }

    pub(crate) fn identities(&self) -> &[Identity] {
        &self.identities
    }

    pub(crate) fn is_verified(&self) -> bool {
        self.verified.is_some()
    }

    /// Returns whether the users file has since lost a user of this connection, or has another password for it.
    pub(crate) fn has_withdrawn_login(&self, frontend: &Frontend) -> bool {
        self.listed_logins.iter().any(|login| !frontend.services.users.recent().value.accept(login))
    }

    pub(crate) fn permit(&self, acl: &[Acl], perms: i32) -> bool {
        znode::permits(acl, perms, &self.identities)
    }

    /// Returns the scheme and name of the verified identity, or else of the one that the client claims.
    pub(crate) fn user(&self) -> Option<(&str, &str)> {
        let verified = self.verified.as_ref().map(|identity| (identity.scheme.as_str(), user_name(identity)));
        verified.or_else(|| self.find("digest").map(|identity| ("unverified digest", user_name(identity))))
    }

    /// Handles an `auth` request.
    pub(crate) fn authenticate(&mut self, frontend: &Frontend, scheme: &str, secret: &[u8]) -> Result<(), Code> {
        match scheme {
            "digest" => {
                let digest = znode::digest_identity(secret);
                let super_digest = frontend.options.super_digest.as_ref();
                let is_super = super_digest.is_some_and(|id| id.as_bytes().ct_eq(digest.id.as_bytes()).into());
                if is_super {
                    self.add_super_identity()?;
                }
                let is_listed = !is_super && frontend.services.users.current().value.accept(secret);
                if is_listed && !self.identities.contains(&digest) {
                    self.listed_logins.push(secret.to_vec());
                }
                // The client gets the identity in any case. It is verified only if the password is valid, and the
                // member's required schemes, if there are any, include `digest`.
                self.add(digest, (is_super || is_listed) && frontend.options.accepts_scheme("digest"))
            }
            // The transport has already established these.
            "ip" | "x509" if self.find(scheme).is_some() => Ok(()),
            _ => Err(Code::AuthFailed),
        }
    }

    /// Handles a `sasl` request, and returns the token for the client.
    pub(crate) fn continue_sasl(&mut self, frontend: &Frontend, token: &[u8]) -> Result<String, Code> {
        let users = &frontend.services.users.current().value;
        let (response, user) = self.sasl.step(users, token).ok_or(Code::AuthFailed)?;
        if let Some(user) = user {
            self.listed_logins.extend(users.password(&user).map(|password| format!("{user}:{password}").into_bytes()));
            if frontend.options.sasl_super_users.contains(&user) {
                self.add_super_identity()?;
            }
            self.add(identity("sasl", user), frontend.options.accepts_scheme("sasl"))?;
        }
        Ok(response)
    }

    fn find(&self, scheme: &str) -> Option<&Identity> {
        self.identities.iter().find(|identity| identity.scheme == scheme)
    }

    /// Lets the client bypass all ACLs. That alone does not verify it.
    fn add_super_identity(&mut self) -> Result<(), Code> {
        let is_verified = false;
        self.add(super_identity(), is_verified)
    }

    fn add(&mut self, identity: Identity, is_verified: bool) -> Result<(), Code> {
        if self.identities.contains(&identity) {
            return Ok(());
        }
        if self.identities.len() == MAX_IDENTITIES || identity.id.len() > MAX_IDENTITY_BYTES {
            return Err(Code::AuthFailed);
        }
        if is_verified {
            self.verified = Some(identity.clone());
        }
        Arc::make_mut(&mut self.identities).push(identity);
        Ok(())
    }
}

fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}
