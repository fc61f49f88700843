//! Formats user and role responses.

use std::fmt::Write as _;

use conclave_state::state;
use conclave_wire::{
    authpb::{Permission, permission::Type},
    etcdserverpb as pb,
};
use prost::Message;

use super::{
    json::{Json, Object},
    quote,
};

/// The response to an `auth`, `user` or `role` command. `User` and `Role` also hold the name that was requested.
#[derive(Clone, Debug)]
pub(crate) enum Users {
    /// A change's response header and confirmation message.
    Changed(Option<pb::ResponseHeader>, String),
    User(String, pb::AuthUserGetResponse),
    UserList(pb::AuthUserListResponse),
    Role(String, pb::AuthRoleGetResponse),
    RoleList(pb::AuthRoleListResponse),
    Status(pb::AuthStatusResponse),
}

impl Users {
    pub(super) fn header(&self) -> &Option<pb::ResponseHeader> {
        match self {
            Self::Changed(header, _) => header,
            Self::User(_, response) => &response.header,
            Self::UserList(response) => &response.header,
            Self::Role(_, response) => &response.header,
            Self::RoleList(response) => &response.header,
            Self::Status(response) => &response.header,
        }
    }

    /// Returns newline-terminated lines.
    pub(super) fn simple(&self) -> String {
        let lines = |names: &[String]| names.iter().map(|name| format!("{name}\n")).collect();
        match self {
            Self::Changed(_, sentence) => format!("{sentence}\n"),
            Self::User(name, response) => {
                let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
                format!("User: {name}\nRoles:{roles}\n")
            }
            Self::UserList(response) => lines(&response.users),
            Self::Role(name, response) => role(name, &response.perm),
            Self::RoleList(response) => lines(&response.roles),
            Self::Status(response) => {
                format!("Authentication Status: {}\nAuthRevision: {}\n", response.enabled, response.auth_revision)
            }
        }
    }

    /// Returns the fields after the header, or `None` if etcdctl does not support this format for the response.
    pub(super) fn fields(&self) -> Option<String> {
        match self {
            Self::Changed(..) => Some(String::new()),
            Self::Role(_, response) => Some(response.perm.iter().fold(String::new(), |mut text, permission| {
                let key = quote(&permission.key);
                let end = quote(&permission.range_end);
                let kind = permission.perm_type().as_str_name();
                // etcdctl prints two spaces on the `PermType` line.
                let _ = write!(text, "\"PermType\" :  {kind}\n\"Key\" : {key}\n\"RangeEnd\" : {end}\n");
                text
            })),
            Self::RoleList(response) => {
                let roles: String = response.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
                Some(format!("\"Roles\" :{roles}\n"))
            }
            Self::User(..) | Self::UserList(_) | Self::Status(_) => None,
        }
    }

    /// Adds the fields after the header.
    pub(super) fn json(&self, object: Object) -> Object {
        let texts = |names: &[String]| names.iter().cloned().map(Json::Text).collect::<Vec<_>>();
        match self {
            Self::Changed(..) => object,
            Self::User(_, response) => object.list("roles", texts(&response.roles)),
            Self::UserList(response) => object.list("users", texts(&response.users)),
            Self::RoleList(response) => object.list("roles", texts(&response.roles)),
            Self::Role(_, response) => object.list(
                "perm",
                response.perm.iter().map(|permission| {
                    let object = Object::default().number("permType", permission.perm_type);
                    let object = object.bytes("key", &permission.key).bytes("range_end", &permission.range_end);
                    Json::Object(object)
                }),
            ),
            Self::Status(response) => {
                object.flag("enabled", response.enabled).number("authRevision", response.auth_revision)
            }
        }
    }

    pub(super) fn protobuf(&self) -> Vec<u8> {
        match self {
            // All change responses have the same encoding.
            Self::Changed(header, _) => pb::AuthEnableResponse { header: *header }.encode_to_vec(),
            Self::User(_, response) => response.encode_to_vec(),
            Self::UserList(response) => response.encode_to_vec(),
            Self::Role(_, response) => response.encode_to_vec(),
            Self::RoleList(response) => response.encode_to_vec(),
            Self::Status(response) => response.encode_to_vec(),
        }
    }
}

fn role(name: &str, permissions: &[Permission]) -> String {
    let mut text = format!("Role {name}\n");
    for (title, kinds) in [("KV Read:", [Type::Read, Type::Readwrite]), ("KV Write:", [Type::Write, Type::Readwrite])] {
        let _ = writeln!(text, "{title}");
        for permission in permissions.iter().filter(|permission| kinds.contains(&permission.perm_type())) {
            let _ = writeln!(text, "\t{}", range(&permission.key, &permission.range_end));
        }
    }
    text
}

/// Formats a permission's keys. In etcd's API, an empty `end` means one key, and a zero byte means no upper bound.
fn range(key: &[u8], end: &[u8]) -> String {
    let displayed = String::from_utf8_lossy(key);
    let range = match end {
        [] => return displayed.into_owned(),
        [0] => format!("[{displayed}, <open ended>"),
        end => format!("[{displayed}, {})", String::from_utf8_lossy(end)),
    };
    if !key.is_empty() && state::prefix_end(key) == end { format!("{range} (prefix {displayed})") } else { range }
}
