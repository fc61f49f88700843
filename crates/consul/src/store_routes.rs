//! Dispatches the routes for keys, sessions, transactions and tokens.

use conclave_api::OperationKind;
use conclave_state::{auth::FixedToken, memory::Charge};
use conclave_wire::Binding;
use http::{Method, StatusCode, Uri};
use serde_json::json;

use crate::{
    Consul,
    caller::Caller,
    kv::{routes::KeyRequest, selection::Selection, txn},
    params::Params,
    reply::{Error, Reply},
    session,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreRoute {
    GetKey,
    PutKey,
    DeleteKey,
    Txn,
    CreateSession,
    RenewSession,
    DestroySession,
    SessionInfo,
    NodeSessions,
    Sessions,
    OwnToken,
}

impl StoreRoute {
    pub(crate) fn method(self) -> Method {
        match self {
            Self::GetKey | Self::SessionInfo | Self::NodeSessions | Self::Sessions | Self::OwnToken => Method::GET,
            Self::PutKey | Self::Txn | Self::CreateSession | Self::RenewSession | Self::DestroySession => Method::PUT,
            Self::DeleteKey => Method::DELETE,
        }
    }

    pub(crate) fn kind(self) -> OperationKind {
        match self {
            Self::RenewSession => OperationKind::SignOfLife,
            _ if self.method() == Method::GET => OperationKind::Read,
            _ => OperationKind::Write,
        }
    }
}

impl Consul {
    /// Serves one request. `argument` is the end of the path: a key, a session ID or a node name. `read_body` returns
    /// the body with its reservation from the memory budget, which is held until the request ends.
    ///
    /// A blocking query keeps this future alive while it waits, so the writes are boxed to keep the future small.
    pub(crate) async fn serve_store<B: Future<Output = Result<(Vec<u8>, Charge), Error>>>(
        &self,
        (route, argument): (StoreRoute, String),
        (uri, params): (&Uri, &Params),
        caller: impl FnOnce() -> Caller,
        read_body: impl FnOnce() -> B,
    ) -> Reply {
        use StoreRoute::*;
        let principal = self.access.principal();
        let query = uri.query().unwrap_or_default();

        // Queries yield a selection, and share the call at the end. All other routes return from here.
        let selection = match route {
            GetKey => KeyRequest::new(argument, query).into_selection()?,
            SessionInfo => Selection::Session { id: session_id(argument)? },
            NodeSessions if argument.is_empty() => return Err(Error::invalid("Missing node name")),
            NodeSessions => Selection::Sessions { node: Some(argument) },
            Sessions => Selection::Sessions { node: None },
            OwnToken => return self.own_token(),
            RenewSession => {
                return Box::pin(self.unless_shed(self.renew_session(&session_id(argument)?, principal))).await;
            }
            DestroySession => return Box::pin(self.destroy_session(&session_id(argument)?, principal)).await,
            DeleteKey => {
                return Box::pin(self.write_key(KeyRequest::new(argument, query).into_delete()?, principal)).await;
            }
            PutKey => {
                let (value, _charge) = read_body().await?;
                let put = KeyRequest::new(argument, query).into_put(value.into())?;
                return Box::pin(self.write_key(put, principal)).await;
            }
            Txn => {
                let (body, _charge) = read_body().await?;
                return Box::pin(self.transaction(txn::parse(&body)?, params, principal)).await;
            }
            CreateSession => {
                let (body, _charge) = read_body().await?;
                return Box::pin(self.create_session(&body, &caller(), principal)).await;
            }
        };
        self.query_store(selection.into(), params, principal).await
    }

    /// Describes the caller's credentials as a token whose policies are the user's roles. The secret is not stored.
    fn own_token(&self) -> Reply {
        let view = self.access.handle().read_view();
        let is_auth_enabled = view.is_auth_enabled;
        if !is_auth_enabled {
            return Err(Error::new(StatusCode::UNAUTHORIZED, "ACL support disabled"));
        }

        let principal = self.access.principal();
        let (name, user) = principal.user_in(&view).ok_or_else(|| Error::denied("ACL not found"))?;
        // Users and roles have no IDs, so derive stable ones from their names.
        let id_of = |name: &str| FixedToken::new(name, "").accessor_id();
        // A *fixed token* is a long-lived secret that authenticates a user. It is stored as a special role of that
        // user, which must not be listed as a policy. Neither must a binding.
        let roles = user
            .roles
            .iter()
            .filter(|role| FixedToken::from_role(role).is_none() && Binding::from_role(role).is_none());
        let token = json!({
            "AccessorID": principal.fixed_token().map_or_else(|| id_of(name), FixedToken::accessor_id),
            "SecretID": "<hidden>",
            "Description": name,
            "Policies": roles.map(|role| json!({ "ID": id_of(role), "Name": role })).collect::<Vec<_>>(),
            "Local": false,
            "CreateTime": "0001-01-01T00:00:00Z",
            "Hash": "",
            "CreateIndex": user.since,
            "ModifyIndex": user.since,
        });
        Ok(self.indexed(token.to_string().into(), view.position.revision.0))
    }
}

fn session_id(argument: String) -> Result<String, Error> {
    if argument.is_empty() {
        return Err(Error::invalid("Missing session"));
    }
    session::id::check(&argument).map_err(|error| Error::internal(error.to_string()))?;
    Ok(argument.to_ascii_lowercase())
}
