//! `consul token`: manages the tokens of Consul's clients.
//!
//! A token is stored as a role without permissions. The role's name holds the secret's digest and the user
//! (`FixedToken`). The token is valid while that user has the role. Consul's rules become the permissions of another
//! role, `consul-rules:USER`.
//!
//! Creating a token takes several requests, each of which is safe to repeat. The last change grants the token's role,
//! so an interrupted command does not leave a new token with only some of its permissions.

use std::path::PathBuf;

use conclave_agent::{Api, Rules, encoded, text};
use conclave_state::{auth::FixedToken, error::Error};
use conclave_wire::{
    Binding,
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{self as pb, auth_client::AuthClient},
};
use serde_json::{Value, json};

use crate::{
    cli::consul::{ConsulToken, TokenUser},
    client::{Client, Repeat, http_builder, prompt_password, rpc},
    commands::user::{create_and_grant_role, ignoring, roles_of},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, draw, emit, quote},
};

pub(super) async fn run(invocation: &Invocation, command: ConsulToken) -> Result<(), Failure> {
    let is_json = matches!(invocation.printer.format, Format::Json);
    let print = |json: Value, plain: String| emit(if is_json { format!("{json}\n") } else { plain }.as_bytes());
    let describe = |token: &FixedToken| json!({ "id": token.accessor_id(), "user": token.user });
    let mut tokens = Tokens { client: invocation.client() };
    match command {
        ConsulToken::Create(TokenUser { name, rules }) => {
            let secret = random_secret();
            let token = FixedToken::new(&secret, &name);
            tokens.issue(&token, read_rules(&rules)?).await?;
            print(json!({ "id": token.accessor_id(), "user": name, "secret": secret }), format!("{secret}\n"))
        }
        ConsulToken::Import { target: TokenUser { name, rules }, from, accessor } => {
            let mut rules = read_rules(&rules)?;
            let secret = match from.zip(accessor) {
                Some((source, accessor)) => {
                    let consul = Api::consul(&source, http_builder, tokens.client.config.command_timeout)?;
                    fetch(&consul, &accessor, rules.get_or_insert_default()).await?
                }
                None => prompt_password("Secret: ")
                    .map_err(|error| Failure::new(code::INVALID_INPUT, format!("cannot read the secret: {error}")))?,
            };
            let token = FixedToken::new(check_secret(secret.trim())?, &name);
            tokens.issue(&token, rules).await?;
            print(describe(&token), format!("Token {} imported\n", token.accessor_id()))
        }
        ConsulToken::List => {
            let valid = tokens.valid().await?;
            let rows: Vec<_> =
                valid.iter().map(|token| vec![token.accessor_id(), quote(token.user.as_bytes())]).collect();
            print(valid.iter().map(describe).collect(), draw(&["ID", "USER"], &rows))
        }
        ConsulToken::Delete { id } => {
            tokens.delete(&id).await?;
            print(json!({ "id": id }), format!("Token {id} deleted\n"))
        }
    }
}

/// Some programs require a secret in the form of a UUID.
fn random_secret() -> String {
    let hex = format!("{:032x}", rand::random::<u128>());
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|digits| &hex[digits]).join("-")
}

fn check_secret(secret: &str) -> Result<&str, Failure> {
    // The server reads a token with a colon as USER:PASSWORD.
    if secret.is_empty() || !secret.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':') {
        return Err(Failure::new(code::INVALID_INPUT, "a secret must be printable ASCII without spaces or colons"));
    }
    Ok(secret)
}

/// Merges the files of `--rules`. Returns `None` if there are none.
fn read_rules(paths: &[PathBuf]) -> Result<Option<Rules>, Failure> {
    let mut rules = Rules::default();
    for path in paths {
        let added =
            conclave_wire::text::read(path).map_err(|error| error.to_string()).and_then(|source| rules.add(&source));
        added.map_err(|reason| Failure::new(code::INVALID_INPUT, format!("{}: {reason}", path.display())))?;
    }
    Ok((!paths.is_empty()).then_some(rules))
}

/// Reads a token from Consul. Adds the rules of its policies, roles and identities, and returns its secret.
async fn fetch(consul: &Api, accessor: &str, rules: &mut Rules) -> Result<String, Failure> {
    let read = async |kind: &str, id: &str| -> Result<Value, Failure> {
        let found: Value = consul.get(&format!("acl/{kind}/{}", encoded(id))).await?;
        if found.is_object() {
            Ok(found)
        } else {
            Err(Failure::new(code::ERROR, format!("Consul has no {kind} {id:?}")))
        }
    };
    let list = |object: &Value, field: &str| object[field].as_array().cloned().unwrap_or_default();
    let refused = |reason: &str| Failure::new(code::ERROR, format!("cannot import the token: {reason}"));

    let token = read("token", accessor).await?;
    let secret = text(&token, "SecretID").to_owned();
    if secret == "<hidden>" {
        return Err(refused("Consul hides its secret; CONSUL_HTTP_TOKEN needs acl = \"write\""));
    }
    if !text(&token, "ExpirationTime").is_empty() {
        return Err(refused("it expires, and an imported token would not"));
    }
    if !text(&token, "Rules").is_empty() {
        return Err(refused("it has legacy rules; translate them with `consul acl translate-rules`, and pass --rules"));
    }

    // Policies and identities are attached to the token itself and to each of its roles.
    let mut holders = Vec::new();
    for role in list(&token, "Roles") {
        holders.push(read("role", text(&role, "ID")).await?);
    }
    let agent: Value = consul.get("agent/self").await?;
    // Newer versions of Consul nest this setting.
    let settings = [&agent["DebugConfig"], &agent["DebugConfig"]["ACLResolverSettings"]];
    if settings.iter().any(|settings| settings["ACLDefaultPolicy"] == "allow") {
        rules.left_out.insert("default_policy = \"allow\": everything without a rule is denied".to_owned());
    }
    let datacenter = agent["Config"]["Datacenter"].clone();
    let applies_to_datacenter =
        |item: &Value| list(item, "Datacenters").is_empty() || list(item, "Datacenters").contains(&datacenter);

    for holder in holders.iter().chain([&token]) {
        for link in list(holder, "Policies") {
            let policy = read("policy", text(&link, "ID")).await?;
            if applies_to_datacenter(&policy) {
                rules.add(text(&policy, "Rules")).map_err(|reason| refused(&reason))?;
            }
        }
        for identity in list(holder, "ServiceIdentities").iter().filter(|identity| applies_to_datacenter(identity)) {
            let name = text(identity, "ServiceName");
            let policy = json!({
                "service": { name: { "policy": "write" }, format!("{name}-sidecar-proxy"): { "policy": "write" } },
                "service_prefix": { "": { "policy": "read" } },
                "node_prefix": { "": { "policy": "read" } },
            });
            rules.add(&policy.to_string()).map_err(|reason| refused(&reason))?;
        }
        for identity in list(holder, "NodeIdentities").iter().filter(|identity| identity["Datacenter"] == datacenter) {
            let name = text(identity, "NodeName");
            let policy =
                json!({ "node": { name: { "policy": "write" } }, "service_prefix": { "": { "policy": "read" } } });
            rules.add(&policy.to_string()).map_err(|reason| refused(&reason))?;
        }
        if !list(holder, "TemplatedPolicies").is_empty() {
            rules.left_out.insert("TemplatedPolicies".to_owned());
        }
    }
    Ok(secret)
}

struct Tokens {
    client: Client,
}

impl Tokens {
    /// Includes the tokens whose user was deleted or has lost the role.
    async fn all(&mut self) -> Result<Vec<FixedToken>, Failure> {
        let roles = rpc!(self.client, Repeat::Yes, AuthClient.role_list, pb::AuthRoleListRequest {})?.roles;
        Ok(roles.iter().filter_map(|role| FixedToken::from_role(role)).collect())
    }

    async fn is_valid(&mut self, token: &FixedToken) -> Result<bool, Failure> {
        Ok(roles_of(&mut self.client, &token.user).await?.is_some_and(|roles| roles.contains(&token.role())))
    }

    async fn valid(&mut self) -> Result<Vec<FixedToken>, Failure> {
        let mut valid = Vec::new();
        for token in self.all().await? {
            if self.is_valid(&token).await? {
                valid.push(token);
            }
        }
        valid.sort_by(|a, b| a.user.cmp(&b.user));
        Ok(valid)
    }

    async fn delete(&mut self, id: &str) -> Result<(), Failure> {
        let mut found = self.all().await?;
        found.retain(|token| token.accessor_id() == id);
        if found.is_empty() {
            // The argument is not repeated, because it may be a secret.
            return Err(Failure::new(code::ERROR, "no token has this ID"));
        }
        for token in found {
            let request = pb::AuthRoleDeleteRequest { role: token.role() };
            ignoring(Error::RoleNotFound, rpc!(self.client, Repeat::Yes, AuthClient.role_delete, request))?;
        }
        Ok(())
    }

    /// Makes the token valid. Without `rules`, its user must exist, and keeps its permissions.
    async fn issue(&mut self, token: &FixedToken, rules: Option<Rules>) -> Result<(), Failure> {
        let user = &token.user;
        for other in self.all().await? {
            if other.digest == token.digest && other.user != *user && self.is_valid(&other).await? {
                return Err(Failure::new(code::ERROR, format!("the user {:?} already has this secret", other.user)));
            }
        }
        match (rules, roles_of(&mut self.client, user).await?) {
            (Some(rules), roles) => self.set_rules(user, &roles.unwrap_or_default(), rules).await?,
            (None, Some(_)) => {}
            (None, None) => {
                return Err(Failure::new(code::ERROR, format!("there is no user {user:?}")).hint("--rules creates it."));
            }
        }

        create_and_grant_role(&mut self.client, user, &token.role()).await?;
        if !rpc!(self.client, Repeat::Yes, AuthClient.auth_status, pb::AuthStatusRequest {})?.enabled {
            eprintln!("Warning: authentication is off, so the cluster does not check tokens yet");
        }
        Ok(())
    }

    /// Creates the user if necessary, and gives it exactly the permissions of the rules. `roles` are its current roles.
    async fn set_rules(&mut self, user: &str, roles: &[String], rules: Rules) -> Result<(), Failure> {
        let role = format!("consul-rules:{user}");
        let is_credential = |role: &str| FixedToken::from_role(role).is_some() || Binding::from_role(role).is_some();
        if let Some(other) = roles.iter().find(|other| **other != role && !is_credential(other)) {
            let text = format!("the user {user:?} has the role {other:?}, so the token would exceed its rules");
            return Err(Failure::new(code::ERROR, text).hint("Choose a new user name."));
        }

        let options = Some(UserAddOptions { no_password: true });
        let request = pb::AuthUserAddRequest { name: user.to_owned(), options, ..Default::default() };
        ignoring(Error::UserAlreadyExist, rpc!(self.client, Repeat::Yes, AuthClient.user_add, request))?;
        create_and_grant_role(&mut self.client, user, &role).await?;
        self.set_permissions(&role, &rules.permissions()).await?;
        for rule in rules.left_out {
            eprintln!("Left out: {rule}");
        }
        Ok(())
    }

    /// Grants before it revokes, so that running programs keep what both versions allow.
    async fn set_permissions(&mut self, role: &str, wanted: &[Permission]) -> Result<(), Failure> {
        let request = pb::AuthRoleGetRequest { role: role.to_owned() };
        let former = rpc!(self.client, Repeat::Yes, AuthClient.role_get, request)?.perm;
        for permission in wanted.iter().filter(|permission| !former.contains(permission)) {
            let request = pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(permission.clone()) };
            rpc!(self.client, Repeat::Yes, AuthClient.role_grant_permission, request)?;
        }
        for Permission { key, range_end, .. } in former {
            if !wanted.iter().any(|kept| kept.key == key && kept.range_end == range_end) {
                let request = pb::AuthRoleRevokePermissionRequest { role: role.to_owned(), key, range_end };
                ignoring(
                    Error::PermissionNotGranted,
                    rpc!(self.client, Repeat::Yes, AuthClient.role_revoke_permission, request),
                )?;
            }
        }
        Ok(())
    }
}
