//! `role`: manages roles and their permissions.

use std::ffi::OsString;

use bytes::Bytes;
use conclave_state::state;
use conclave_wire::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{self as pb, auth_client::AuthClient},
};

use super::user::single_argument;
use crate::{
    arguments::bytes,
    cli::{Globals, Role, RoleSpan},
    client::{Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    print::{Printable, Users},
};

pub(super) async fn run(globals: &Globals, command: Role) -> Result<(), Failure> {
    let (invocation, output) = match command {
        Role::Add { args } => {
            let name = single_argument(args, "role add command requires role name as its argument")?;
            let invocation = Invocation::new(globals)?;
            let message = format!("Role {name} created");
            let response = rpc!(invocation.client(), Repeat::No, AuthClient.role_add, pb::AuthRoleAddRequest { name })?;
            (invocation, Users::Changed(response.header, message))
        }
        Role::Delete { args } => {
            let role = single_argument(args, "role delete command requires role name as its argument")?;
            let invocation = Invocation::new(globals)?;
            let message = format!("Role {role} deleted");
            let request = pb::AuthRoleDeleteRequest { role };
            let response = rpc!(invocation.client(), Repeat::No, AuthClient.role_delete, request)?;
            (invocation, Users::Changed(response.header, message))
        }
        Role::Get { args } => {
            let role = single_argument(args, "role get command requires role name as its argument")?;
            let invocation = Invocation::new(globals)?;
            let request = pb::AuthRoleGetRequest { role: role.clone() };
            let response = rpc!(invocation.client(), Repeat::Yes, AuthClient.role_get, request)?;
            (invocation, Users::Role(role, response))
        }
        Role::List { args } => {
            if !args.is_empty() {
                return Err(Failure::bad_args("role list command requires no arguments"));
            }
            let invocation = Invocation::new(globals)?;
            let response = rpc!(invocation.client(), Repeat::Yes, AuthClient.role_list, pb::AuthRoleListRequest {})?;
            (invocation, Users::RoleList(response))
        }
        Role::GrantPermission { args, span } => grant(globals, args, span).await?,
        Role::RevokePermission { args, span } => revoke(globals, args, span).await?,
    };
    invocation.print(&Printable::Users(output))
}

async fn grant(globals: &Globals, args: Vec<OsString>, span: RoleSpan) -> Result<(Invocation, Users), Failure> {
    if args.len() < 3 {
        return Err(Failure::bad_args(
            "role grant command requires role name, permission type, and key [endkey] as its argument",
        ));
    }

    let mut words = args.into_iter().map(bytes);
    let name = text(&words.next().unwrap_or_default());
    let kind = text(&words.next().unwrap_or_default());
    let perm_type = match kind.to_uppercase().as_str() {
        "READ" => Type::Read,
        "WRITE" => Type::Write,
        "READWRITE" => Type::Readwrite,
        _ => return Err(Failure::bad_args(format!("invalid permission type: {kind}"))),
    };
    let words: Vec<Bytes> = words.collect();
    if span.prefix && !span.from_key && words[0].is_empty() {
        return Err(Failure::bad_args("the prefix is empty, so this would grant access to every key")
            .hint("Check for an unset variable. If you mean every key, use --from-key '' instead of --prefix."));
    }
    let (key, range_end) = range(words, span)?;

    let invocation = Invocation::new(globals)?;
    let message = format!("Role {name} updated");
    let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
    let request = pb::AuthRoleGrantPermissionRequest { name, perm };
    let response = rpc!(invocation.client(), Repeat::No, AuthClient.role_grant_permission, request)?;
    Ok((invocation, Users::Changed(response.header, message)))
}

async fn revoke(globals: &Globals, args: Vec<OsString>, span: RoleSpan) -> Result<(Invocation, Users), Failure> {
    if args.len() < 2 {
        return Err(Failure::bad_args(
            "role revoke-permission command requires role name and key [endkey] as its argument",
        ));
    }

    let mut words = args.into_iter().map(bytes);
    let role = text(&words.next().unwrap_or_default());
    let words: Vec<Bytes> = words.collect();
    // etcdctl prints the key as given, even when it means all keys.
    let key_text = text(&words[0]);
    let (key, range_end) = range(words, span)?;
    let message = match &range_end[..] {
        [] => format!("Permission of key {key_text} is revoked from role {role}"),
        [0] => format!("Permission of range [{key_text}, <open ended> is revoked from role {role}"),
        end => format!("Permission of range [{key_text}, {}) is revoked from role {role}", text(end)),
    };

    let invocation = Invocation::new(globals)?;
    let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    let response = rpc!(invocation.client(), Repeat::No, AuthClient.role_revoke_permission, request)?;
    Ok((invocation, Users::Changed(response.header, message)))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Builds a range from the key, end and flags, validating in etcdctl's order.
fn range(words: Vec<Bytes>, span: RoleSpan) -> Result<(Bytes, Bytes), Failure> {
    let mut words = words.into_iter();
    let key = words.next().unwrap_or_default();
    let end = words.next();
    let conflict = "--from-key and --prefix flags are mutually exclusive";
    let open_end = Bytes::from_static(b"\0");
    let RoleSpan { prefix, from_key } = span;

    if key.is_empty() {
        if prefix && from_key {
            return Err(Failure::bad_args(conflict));
        }
        // The empty key stands for the smallest one, a zero byte. As a range's end, that byte means no upper bound.
        let smallest_key = Bytes::from_static(b"\0");
        return Ok((smallest_key, if prefix || from_key { open_end } else { Bytes::new() }));
    }

    let range_end = match end {
        None if prefix && from_key => return Err(Failure::bad_args(conflict)),
        None if prefix => state::prefix_end(&key),
        None if from_key => open_end,
        None => Bytes::new(),
        Some(_) if prefix => return Err(Failure::bad_args("unexpected endkey argument with --prefix flag")),
        Some(_) if from_key => return Err(Failure::bad_args("unexpected endkey argument with --from-key flag")),
        Some(end) => end,
    };
    Ok((key, range_end))
}
