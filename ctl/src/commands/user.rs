//! `user`: manages users, their passwords and their roles.

mod bindings;

use conclave_state::error::Error;
use conclave_wire::{
    authpb::UserAddOptions,
    conclave::admin::v1::admin_client::AdminClient,
    etcdserverpb::{self as pb, auth_client::AuthClient},
};

use crate::{
    cli::{Globals, User},
    client::{Client, Fault, Repeat, prompt_password, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Printable, Users, emit},
    server_error::ServerError,
};

pub(super) async fn run(globals: &Globals, command: User) -> Result<(), Failure> {
    let (invocation, output) = match command {
        User::Add { args, interactive, new_user_password, no_password } => {
            let request = new_user(args, interactive, new_user_password, no_password)?;
            let invocation = Invocation::new(globals)?;
            let name = request.name.clone();
            let response = rpc!(invocation.client(), Repeat::No, AuthClient.user_add, request)?;
            (invocation, Users::Changed(response.header, format!("User {name} created")))
        }
        User::Delete { args } => {
            let name = single_argument(args, "user delete command requires user name as its argument")?;
            let invocation = Invocation::new(globals)?;
            let request = pb::AuthUserDeleteRequest { name: name.clone() };
            let response = rpc!(invocation.client(), Repeat::No, AuthClient.user_delete, request)?;
            (invocation, Users::Changed(response.header, format!("User {name} deleted")))
        }
        User::Get { args, detail } => {
            let name = single_argument(args, "user get command requires user name as its argument")?;
            return get(globals, name, detail).await;
        }
        User::List { args } => {
            if !args.is_empty() {
                return Err(Failure::bad_args("user list command requires no arguments"));
            }
            let invocation = Invocation::new(globals)?;
            let response = rpc!(invocation.client(), Repeat::Yes, AuthClient.user_list, pb::AuthUserListRequest {})?;
            (invocation, Users::UserList(response))
        }
        User::Passwd { args, interactive } => {
            let name = single_argument(args, "user passwd command requires user name as its argument")?;
            let password = read_password(&name, interactive)?;
            let invocation = Invocation::new(globals)?;
            let mut client = invocation.client();
            ensure_accepts_password(&mut client, &name).await?;
            let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            let response = rpc!(client, Repeat::No, AuthClient.user_change_password, request)?;
            (invocation, Users::Changed(response.header, "Password updated".to_owned()))
        }
        User::GrantRole { args } => {
            let usage = "user grant command requires user name and role name as its argument";
            let [user, role] = args.try_into().map_err(|_| Failure::bad_args(usage))?;
            let message = format!("Role {role} is granted to user {user}");
            let invocation = Invocation::new(globals)?;
            let request = pb::AuthUserGrantRoleRequest { user, role };
            let response = rpc!(invocation.client(), Repeat::No, AuthClient.user_grant_role, request)?;
            (invocation, Users::Changed(response.header, message))
        }
        User::RevokeRole { args } => {
            let usage = "user revoke-role requires user name and role name as its argument";
            let [name, role] = args.try_into().map_err(|_| Failure::bad_args(usage))?;
            let message = format!("Role {role} is revoked from user {name}");
            let invocation = Invocation::new(globals)?;
            let request = pb::AuthUserRevokeRoleRequest { name, role };
            let response = rpc!(invocation.client(), Repeat::No, AuthClient.user_revoke_role, request)?;
            (invocation, Users::Changed(response.header, message))
        }
        User::Bind(subject) => return bindings::bind(&Invocation::new(globals)?, subject.into()).await,
        User::Unbind(subject) => return bindings::unbind(&Invocation::new(globals)?, subject.into()).await,
        User::Bindings { name } => return bindings::list(&Invocation::new(globals)?, name).await,
    };
    invocation.print(&Printable::Users(output))
}

/// Turns the `expected` error into `None`.
pub(super) fn ignoring<T>(expected: Error, result: Result<T, impl Into<Failure>>) -> Result<Option<T>, Failure> {
    let result: Result<T, Failure> = result.map_err(Into::into);
    match result {
        Err(failure) if failure.is(expected) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns `None` if the user does not exist.
pub(super) async fn roles_of(client: &mut Client, user: &str) -> Result<Option<Vec<String>>, Failure> {
    let request = pb::AuthUserGetRequest { name: user.to_owned() };
    let found = ignoring(Error::UserNotFound, rpc!(*client, Repeat::Yes, AuthClient.user_get, request))?;
    Ok(found.map(|user| user.roles))
}

pub(super) async fn create_and_grant_role(client: &mut Client, user: &str, role: &str) -> Result<(), Failure> {
    let request = pb::AuthRoleAddRequest { name: role.to_owned() };
    ignoring(Error::RoleAlreadyExist, rpc!(*client, Repeat::Yes, AuthClient.role_add, request))?;
    let request = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
    rpc!(*client, Repeat::Yes, AuthClient.user_grant_role, request)?;
    Ok(())
}

/// Fails for a user that was added with `--no-password`. As in etcd, the server would report a change of that user's
/// password as a success, and change nothing.
async fn ensure_accepts_password(client: &mut Client, name: &str) -> Result<(), Failure> {
    let request = pb::AuthUserGetRequest { name: name.to_owned() };
    match rpc!(*client, Repeat::Yes, AdminClient.user_options, request) {
        Ok(options) if options.no_password => {
            let text = format!("user {name:?} was added with --no-password, so it cannot have a password");
            Err(Failure::new(code::ERROR, text).hint("Add another user with a password, and grant it the same roles."))
        }
        // etcd lacks this call. The change itself reports any other rejection.
        Ok(_) | Err(Fault::Status(_)) => Ok(()),
        Err(fault) => Err(fault.into()),
    }
}

pub(super) fn single_argument(args: Vec<String>, missing: &str) -> Result<String, Failure> {
    let [argument] = args.try_into().map_err(|_| Failure::bad_args(missing))?;
    Ok(argument)
}

fn new_user(
    args: Vec<String>,
    interactive: bool,
    password_flag: String,
    no_password: bool,
) -> Result<pb::AuthUserAddRequest, Failure> {
    let name = single_argument(args, "user add command requires user name as its argument")?;
    let (name, password) = if no_password {
        (name, String::new())
    } else if !password_flag.is_empty() {
        (name, password_flag)
    } else if let Some((name, password)) = name.split_once(':') {
        if name.is_empty() {
            return Err(Failure::bad_args("empty user name is not allowed"));
        }
        (name.to_owned(), password.to_owned())
    } else {
        let password = read_password(&name, interactive)?;
        (name, password)
    };
    let options = Some(UserAddOptions { no_password });
    Ok(pb::AuthUserAddRequest { name, password, options, ..Default::default() })
}

fn read_password(name: &str, interactive: bool) -> Result<String, Failure> {
    let ask = |prompt: &str| {
        prompt_password(prompt).map_err(|error| Failure::bad_args(format!("failed to ask password: {error}")))
    };
    if !interactive {
        // Use the first word of standard input, or an empty password.
        let line = prompt_password("").unwrap_or_default();
        return Ok(line.split_whitespace().next().unwrap_or_default().to_owned());
    }

    let password = ask(&format!("Password of {name}: "))?;
    if password.is_empty() {
        return Err(Failure::bad_args("empty password"));
    }
    if ask(&format!("Type password of {name} again for confirmation: "))? != password {
        return Err(Failure::bad_args("given passwords are different"));
    }
    Ok(password)
}

async fn get(globals: &Globals, name: String, detail: bool) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    let mut client = invocation.client();
    let response = rpc!(client, Repeat::Yes, AuthClient.user_get, pb::AuthUserGetRequest { name: name.clone() })?;
    if !detail {
        return invocation.print(&Printable::Users(Users::User(name, response)));
    }

    emit(format!("User: {name}\n").as_bytes())?;
    for role in response.roles {
        emit(b"\n")?;
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let response = rpc!(client, Repeat::Yes, AuthClient.role_get, request)?;
        invocation.print(&Printable::Users(Users::Role(role, response)))?;
    }
    Ok(())
}
