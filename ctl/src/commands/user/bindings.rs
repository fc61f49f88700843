//! `user bind`, `user unbind` and `user bindings`: which subjects of a token issuer log in as which users.
//!
//! A [`Binding`] is a role that its user has. Each step is safe to repeat, and only the grant of the role has an effect.

use conclave_state::{auth::ROOT, error::Error};
use conclave_wire::{
    Binding,
    etcdserverpb::{self as pb, auth_client::AuthClient},
};
use serde_json::{Value, json};

use super::{create_and_grant_role, ignoring, roles_of};
use crate::{
    client::{Client, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, draw, emit},
};

pub(super) async fn bind(invocation: &Invocation, binding: Binding) -> Result<(), Failure> {
    let Binding { issuer, subject, user } = &binding;
    let mut client = invocation.client();
    if existing_roles_of(&mut client, user).await?.iter().any(|role| role == ROOT) {
        let text = format!("user {user:?} has the role root, so it cannot log in with an issuer's token");
        return Err(Failure::new(code::ERROR, text));
    }
    let is_rival = |other: &Binding| other.issuer == *issuer && other.subject == *subject && other.user != *user;
    if let Some(other) = in_effect(&mut client, is_rival).await?.first() {
        let text = format!("this subject is already bound to user {:?}", other.user);
        return Err(Failure::new(code::ERROR, text).hint("Remove that binding with `conclavectl user unbind`."));
    }

    create_and_grant_role(&mut client, user, &binding.role()).await?;
    print(invocation, &describe(&binding), &format!("Subject {subject} is bound to user {user}\n"))
}

pub(super) async fn unbind(invocation: &Invocation, binding: Binding) -> Result<(), Failure> {
    let Binding { subject, user, .. } = &binding;
    let request = pb::AuthRoleDeleteRequest { role: binding.role() };
    // A misspelled subject must not look like a revocation.
    if ignoring(Error::RoleNotFound, rpc!(invocation.client(), Repeat::No, AuthClient.role_delete, request))?.is_none()
    {
        let text = format!("user {user:?} has no binding with this issuer and subject");
        return Err(Failure::new(code::ERROR, text).hint("`conclavectl user bindings` lists them."));
    }
    print(invocation, &describe(&binding), &format!("Subject {subject} is no longer bound to user {user}\n"))
}

pub(super) async fn list(invocation: &Invocation, user: Option<String>) -> Result<(), Failure> {
    let mut client = invocation.client();
    let mut bindings = match user {
        Some(user) => {
            let roles = existing_roles_of(&mut client, &user).await?;
            roles.iter().filter_map(|role| Binding::from_role(role)).filter(|binding| binding.user == user).collect()
        }
        None => in_effect(&mut client, |_| true).await?,
    };
    bindings.sort_by(|a, b| a.user.cmp(&b.user));

    let row = |Binding { issuer, subject, user }: &Binding| {
        [user, issuer, subject].map(|text| text.escape_debug().to_string()).to_vec()
    };
    let rows: Vec<_> = bindings.iter().map(row).collect();
    print(invocation, &bindings.iter().map(describe).collect(), &draw(&["USER", "ISSUER", "SUBJECT"], &rows))
}

async fn existing_roles_of(client: &mut Client, user: &str) -> Result<Vec<String>, Failure> {
    roles_of(client, user).await?.ok_or_else(|| {
        Failure::new(code::ERROR, format!("there is no user {user:?}"))
            .hint("`conclavectl user add NAME --no-password` creates one.")
    })
}

/// Leaves out the bindings whose user was deleted or has lost the role.
async fn in_effect(client: &mut Client, is_wanted: impl Fn(&Binding) -> bool) -> Result<Vec<Binding>, Failure> {
    let mut bindings = Vec::new();
    for role in rpc!(*client, Repeat::Yes, AuthClient.role_list, pb::AuthRoleListRequest {})?.roles {
        if let Some(binding) = Binding::from_role(&role).filter(&is_wanted)
            && roles_of(client, &binding.user).await?.is_some_and(|roles| roles.contains(&role))
        {
            bindings.push(binding);
        }
    }
    Ok(bindings)
}

fn describe(binding: &Binding) -> Value {
    json!({ "user": binding.user, "issuer": binding.issuer, "subject": binding.subject })
}

fn print(invocation: &Invocation, json: &Value, plain: &str) -> Result<(), Failure> {
    match invocation.printer.format {
        Format::Json => emit(format!("{json}\n").as_bytes()),
        _ => emit(plain.as_bytes()),
    }
}
