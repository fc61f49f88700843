//! Everything that decides a user's requests, computed once for each state of the users and roles.

use std::sync::Arc;

use conclave_storage::engine::Read;

use super::{Access, PermittedRanges, Status, User, status, table::is_deleted_user, user};

/// A user's record and merged permissions.
#[derive(Debug)]
pub struct Account {
    pub status: Status,
    /// `None` if the user does not exist.
    pub user: Option<User>,
    pub is_root: bool,
    /// The user once existed. See [`DELETED_USERS_LEVEL`](super::DELETED_USERS_LEVEL).
    pub is_deleted: bool,
    readable: Arc<PermittedRanges>,
    writable: PermittedRanges,
}

impl Account {
    fn load(read: &impl Read, name: &str) -> Self {
        let user = user(read, name);
        let is_root = user.as_ref().is_some_and(User::is_root);
        let is_deleted = user.is_none() && is_deleted_user(read, name);
        let [readable, writable] = [Access::Read, Access::Write].map(|access| match &user {
            Some(_) if is_root => PermittedRanges::all(),
            Some(user) => PermittedRanges::of(read, user, access),
            None => PermittedRanges::default(),
        });
        Self { status: status(read), user, is_root, is_deleted, readable: Arc::new(readable), writable }
    }

    #[must_use]
    pub fn permitted(&self, access: Access) -> &PermittedRanges {
        match access {
            Access::Read => &self.readable,
            Access::Write => &self.writable,
        }
    }

    /// The readable ranges, for a caller that keeps them.
    #[must_use]
    pub fn readable(&self) -> Arc<PermittedRanges> {
        Arc::clone(&self.readable)
    }

    /// Its approximate size in memory.
    fn bytes(&self) -> usize {
        let roles = self.user.iter().flat_map(|user| &user.roles);
        let role_bytes: usize = roles.map(|role| size_of::<String>() + role.len()).sum();
        size_of::<Self>() + role_bytes + self.readable.bytes() + self.writable.bytes()
    }
}

/// Returns the account of the user `name`. It is read from the store only after a change to any user or role.
#[must_use]
pub fn account(read: &impl Read, name: &str) -> Arc<Account> {
    let Some(cache) = read.auth_values() else { return Arc::new(Account::load(read, name)) };
    cache.get(name).unwrap_or_else(|| {
        let account = Arc::new(Account::load(read, name));
        cache.insert(name, Arc::clone(&account), account.bytes());
        account
    })
}
