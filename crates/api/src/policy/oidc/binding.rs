//! Finds the user to which a subject is bound. [`conclave_wire::Binding`] describes how that is stored.

use std::sync::Arc;

use conclave_state::auth::{self, User};
use conclave_storage::engine::{Family, Key, Read};

use super::{issuer::Standing, refusal::Refusal, token::Verified};

/// The user of a verified token.
#[derive(Debug)]
pub(crate) struct BoundUser {
    binding: Arc<StoredBinding>,
    issuer: Standing,
}

impl BoundUser {
    pub(super) fn find(read: &impl Read, token: &Verified) -> Result<Self, Refusal> {
        Ok(Self { binding: StoredBinding::find(read, &token.role_prefix)?, issuer: token.issuer.clone() })
    }

    pub(crate) fn name(&self) -> &str {
        &self.binding.user
    }

    pub(crate) fn is_issuer_withdrawn(&self) -> bool {
        self.issuer.is_withdrawn()
    }

    /// Whether the issuer is still trusted and the binding still admits its subject, given the user's current record.
    pub(crate) fn holds(&self, user: Option<&User>) -> bool {
        !self.is_issuer_withdrawn()
            && user.is_some_and(|user| !user.is_root() && user.roles.contains(&self.binding.role))
    }
}

#[derive(Debug)]
struct StoredBinding {
    user: String,
    /// The role that stands for the binding.
    role: String,
}

type Lookup = Result<Arc<StoredBinding>, Refusal>;

impl StoredBinding {
    /// Reads the store only after a change to any user or role.
    fn find(read: &impl Read, role_prefix: &str) -> Lookup {
        let Some(cache) = read.auth_values() else { return Self::load(read, role_prefix) };
        if let Some(cached) = cache.get::<Lookup>(role_prefix) {
            return Lookup::clone(&cached);
        }

        let found = Self::load(read, role_prefix);
        let text_bytes = found.as_ref().map_or(0, |binding| binding.user.len() + binding.role.len());
        cache.insert(role_prefix, Arc::new(found.clone()), size_of::<Self>() + text_bytes);
        found
    }

    fn load(read: &impl Read, role_prefix: &str) -> Lookup {
        let first = Key::Role(role_prefix.as_bytes()).encode();
        let mut roles = read.scan(Family::Auth, &first, None);
        let mut found = None;
        while roles.valid() && roles.key().starts_with(&first) {
            if let Ok(Key::Role(role)) = Key::decode(Family::Auth, roles.key())
                && let Ok(role) = str::from_utf8(role)
                && let Some(name) = role.strip_prefix(role_prefix)
                && let Some(user) = auth::user(read, name)
                && user.roles.iter().any(|granted| granted == role)
            {
                if user.is_root() {
                    return Err(Refusal::Root);
                }
                if found.is_some() {
                    return Err(Refusal::SeveralUsers);
                }
                found = Some(Arc::new(Self { user: name.to_owned(), role: role.to_owned() }));
            }
            roles.next();
        }
        found.ok_or(Refusal::NotBound)
    }
}
