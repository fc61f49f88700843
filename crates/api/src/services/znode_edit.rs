//! Admin.EditZnode: changes one znode in a session of its own, so ACLs, quotas and watches work as for any ZooKeeper
//! client. The root role admits the call, and grants nothing in an ACL.

use bytes::Bytes;
use conclave_state::{
    error::{Code, Error},
    znode::{self, Create, Delete, Identity, Op, Order, SetData, Tree, WriteOutcome, Zxid},
};
use conclave_wire::conclave::admin::v1::{EditZnodeRequest, EditZnodeResponse, edit_znode_request::Action};

use crate::{
    Api,
    pipeline::{codec, status::Status},
};

/// The session of an abandoned call expires after this time.
const SESSION_TIMEOUT_MS: u32 = 10_000;
/// The size of a `getData` reply without its data. Clients apply the request limit to replies too.
const REPLY_OVERHEAD_BYTES: usize = 88;

const CHANGED: Status = Status::new(Code::Aborted, "conclave: the znode was changed or deleted after it was read");
const NO_PARENT: Status = Status::new(Code::NotFound, "conclave: the parent znode does not exist");

/// The `--zookeeper-*` settings that also apply to edits through the Admin service.
#[derive(Clone, Debug, Default)]
pub struct ZnodeRules {
    pub max_request_bytes: usize,
    pub enforce_quotas: bool,
    pub skip_acl: bool,
    pub super_digest: Option<String>,
}

pub(crate) async fn edit(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: EditZnodeRequest = codec::decode(message)?;
    let action = validate(&request, &api.limits.znodes)?;

    let password: [u8; 16] = rand::random();
    let attached = api.handle.zk_open(&password, SESSION_TIMEOUT_MS).await?;
    // A session's writes are numbered from 1, and closing it takes the next number.
    let mut order = Order { session: attached.session, generation: attached.generation, sequence: 1 };
    let result = write(api, action, &request, &mut order).await;

    // If this fails, the session expires.
    if let Ok(closing) = api.handle.zk_close(order) {
        let _ = closing.await;
    }
    Ok(codec::encode(&EditZnodeResponse { header: Some(api.current_header()), zxid: result? }))
}

fn validate(request: &EditZnodeRequest, rules: &ZnodeRules) -> Result<Action, Status> {
    if !znode::is_valid_path(&request.path) {
        return Err(Error::ZnodePathInvalid.into());
    }
    if request.path.len() + request.data.len() + REPLY_OVERHEAD_BYTES > rules.max_request_bytes {
        let limit = rules.max_request_bytes;
        let text = format!("conclave: the znode is too large for --zookeeper-max-request-bytes={limit}");
        return Err(Status::with(Code::InvalidArgument, text));
    }
    Action::try_from(request.action).map_err(|_| Status::new(Code::InvalidArgument, "conclave: unknown znode action"))
}

/// Advances `order` if the write consumed its sequence number.
async fn write(api: &Api, action: Action, request: &EditZnodeRequest, order: &mut Order) -> Result<Zxid, Status> {
    let rules = &api.limits.znodes;
    // This member has just applied the start of the session, so its tree is current.
    let op = operation(&api.handle.zk_tree(), action, request)?;

    let outcome = api.handle.zk_write(*order, identities(request, rules), vec![op], rules.enforce_quotas)?.await?;
    let WriteOutcome::Applied { zxid, results } = outcome else {
        return Err(Status::new(Code::Unavailable, "conclave: the edit lost its ZooKeeper session; try again"));
    };
    order.sequence += 1;
    results.map(|_| zxid).map_err(|failed| rejection(action, failed.code))
}

fn operation(tree: &Tree, action: Action, request: &EditZnodeRequest) -> Result<Op, Status> {
    let path = request.path.clone();
    let data = Some(request.data.clone());
    // A znode that was deleted and created again can have the same version, but not the same zxid.
    // A create does not use `version`, so only the other actions fail on it.
    let unchanged = tree.node(&path).map(|node| node.stat()).filter(|stat| stat.mzxid == request.mzxid);
    let version = unchanged.map(|stat| stat.version).ok_or(CHANGED);

    Ok(match action {
        Action::SetData => Op::SetData(SetData { path, data, version: version? }),
        Action::Delete => Op::Delete(Delete { path, version: version? }),
        Action::Create => {
            let parent = znode::split_path(&path).and_then(|(parent, _)| tree.node(parent)).ok_or(NO_PARENT)?;
            Op::Create(Create { path, data, acl: parent.acl.to_vec(), ..Create::default() })
        }
    })
}

fn identities(request: &EditZnodeRequest, rules: &ZnodeRules) -> Vec<Identity> {
    let digest = znode::digest_identity(format!("{}:{}", request.digest_user, request.digest_password).as_bytes());
    if rules.skip_acl || rules.super_digest.as_ref() == Some(&digest.id) {
        return vec![Identity { scheme: "super".to_owned(), id: String::new() }];
    }
    if request.digest_user.is_empty() { Vec::new() } else { vec![digest] }
}

fn rejection(action: Action, code: znode::Code) -> Status {
    let (code, text) = match code {
        znode::Code::NoNode if action == Action::Create => return NO_PARENT,
        znode::Code::NoNode | znode::Code::BadVersion => return CHANGED,
        znode::Code::NoAuth if action == Action::SetData => {
            (Code::PermissionDenied, "the znode's ACL does not permit this change; give credentials that it names")
        }
        znode::Code::NoAuth => {
            (Code::PermissionDenied, "the parent's ACL does not permit this change; give credentials that it names")
        }
        // The tree reports a full store with this code, because old ZooKeeper clients do not know `QuotaExceeded`.
        znode::Code::SystemError => return Error::NoSpace.into(),
        znode::Code::NodeExists => (Code::AlreadyExists, "this znode already exists"),
        znode::Code::NotEmpty => (Code::FailedPrecondition, "the znode has children; delete them first"),
        znode::Code::NoChildrenForEphemerals => (Code::FailedPrecondition, "an ephemeral znode cannot have children"),
        znode::Code::BadArguments => (Code::InvalidArgument, "a built-in znode cannot be deleted"),
        znode::Code::QuotaExceeded => (Code::ResourceExhausted, "the change exceeds a quota in /zookeeper/quota"),
        other => return Status::with(Code::FailedPrecondition, format!("conclave: the change failed with {other:?}")),
    };
    Status::with(code, format!("conclave: {text}"))
}
