//! Builds raw requests.

use conclave_state::znode::{Acl, perms};
use conclave_zookeeper::codec::{Opcode, Writer};

/// Flags of a create.
pub const PERSISTENT: i32 = 0;
pub const EPHEMERAL: i32 = 1;

/// A request without its xid.
#[derive(Clone)]
pub struct Request {
    pub opcode: Opcode,
    pub body: Vec<u8>,
}

impl Request {
    pub fn new(opcode: Opcode, fields: impl for<'w, 'b> FnOnce(&'w mut Writer<'b>) -> &'w mut Writer<'b>) -> Self {
        let mut body = Vec::new();
        fields(&mut Writer(&mut body));
        Self { opcode, body }
    }
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.opcode.name(), self.body[..self.body.len().min(400)].escape_ascii())
    }
}

#[must_use]
pub fn acl(perms: i32, scheme: &str, id: &str) -> Acl {
    Acl { perms, scheme: scheme.to_owned(), id: id.to_owned() }
}

/// A request that has no fields.
#[must_use]
pub fn empty(opcode: Opcode) -> Request {
    Request { opcode, body: Vec::new() }
}

/// Creates a node that every client may use.
#[must_use]
pub fn create(path: &str, data: &[u8], flags: i32) -> Request {
    let open = [acl(perms::ALL, "world", "anyone")];
    Request::new(Opcode::Create, |out| out.string(path).buffer(Some(data)).acls(&open).i32(flags))
}

#[must_use]
pub fn set_data(path: &str, data: &[u8], version: i32) -> Request {
    Request::new(Opcode::SetData, |out| out.string(path).buffer(Some(data)).i32(version))
}

/// `exists`, `getData` or `getChildren`.
#[must_use]
pub fn read(opcode: Opcode, path: &str, watch: bool) -> Request {
    Request::new(opcode, |out| out.string(path).bool(watch))
}

#[must_use]
pub fn auth(scheme: &str, credentials: &str) -> Request {
    Request::new(Opcode::Auth, |out| out.i32(0).string(scheme).string(credentials))
}

/// `multi` or `multiRead`.
#[must_use]
pub fn multi(opcode: Opcode, items: &[Request]) -> Request {
    Request::new(opcode, |out| {
        items.iter().fold(out, |out, item| out.multi_item(item.opcode).raw(&item.body)).multi_end()
    })
}
