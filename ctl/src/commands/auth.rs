//! `auth`: enables or disables authentication, and shows its state.

use conclave_wire::etcdserverpb::{self as pb, auth_client::AuthClient};

use crate::{
    cli::{Auth, Globals},
    client::{Client, Fault, Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    print::{Printable, Users, emit},
    server_error::{Kind, ServerError},
};

pub(super) async fn run(globals: &Globals, command: &Auth) -> Result<(), Failure> {
    let (name, args) = match command {
        Auth::Enable { args } => ("enable", args),
        Auth::Disable { args } => ("disable", args),
        Auth::Status { args } => ("status", args),
    };
    if !args.is_empty() {
        return Err(Failure::bad_args(format!("auth {name} command does not accept any arguments")));
    }
    let invocation = Invocation::new(globals)?;
    let mut client = invocation.client();
    match command {
        Auth::Enable { .. } => {
            enable(&mut client).await?;
            emit(b"Authentication Enabled\n")
        }
        Auth::Disable { .. } => {
            rpc!(client, Repeat::No, AuthClient.auth_disable, pb::AuthDisableRequest {})?;
            emit(b"Authentication Disabled\n")
        }
        Auth::Status { .. } => {
            let response = rpc!(client, Repeat::Yes, AuthClient.auth_status, pb::AuthStatusRequest {})?;
            invocation.print(&Printable::Users(Users::Status(response)))
        }
    }
}

/// Enables authentication, first granting `root` the root role if needed.
async fn enable(client: &mut Client) -> Result<(), Fault> {
    let root = || "root".to_owned();
    match rpc!(*client, Repeat::No, AuthClient.auth_enable, pb::AuthEnableRequest {}) {
        Err(fault) if fault.is(Kind::RootRoleNotExist) => {}
        other => return other.map(drop),
    }
    rpc!(*client, Repeat::No, AuthClient.role_add, pb::AuthRoleAddRequest { name: root() })?;
    let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
    rpc!(*client, Repeat::No, AuthClient.user_grant_role, grant)?;
    rpc!(*client, Repeat::No, AuthClient.auth_enable, pb::AuthEnableRequest {}).map(drop)
}
