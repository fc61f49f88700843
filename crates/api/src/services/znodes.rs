//! Admin calls that browse and import the ZooKeeper tree. They need the root role, and ignore znode ACLs.

use bytes::Bytes;
use conclave_state::{
    error::Error,
    znode::{Acl, Node, NodeKind, STAGED_IMPORT_LEVEL, Stat, Tree, is_valid_path, split_path},
};
use conclave_wire::conclave::{
    admin::v1::{self as pb, import_znodes_request::Step},
    raft::v1::{ZkCommand, command::Kind, zk_command::Action},
};

use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

const DEFAULT_CHILDREN: u32 = 1_000;
const MAX_CHILDREN: u32 = 10_000;
/// A page also ends once its names have this size.
const MAX_NAME_BYTES: usize = 512 << 10;

pub(crate) async fn browse(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let mut request: pb::ZnodesRequest = codec::decode(message)?;
    if request.path.is_empty() {
        request.path.push('/');
    }
    if !is_valid_path(&request.path) {
        return Err(Error::ZnodePathInvalid.into());
    }
    let tree = Tree::new(api.handle.linearizable().await?.view.clone());
    let page = api.readers.run(move || read_page(&tree, &request)).await?;
    Ok(codec::encode(&pb::ZnodesResponse { header: Some(api.current_header()), ..page }))
}

pub(crate) async fn import(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ImportZnodesRequest = codec::decode(message)?;
    // A staged import collects its znodes beside the tree, and changes the tree only in its last step. That needs a
    // feature level that all members support.
    let can_stage = api.handle.has_level(STAGED_IMPORT_LEVEL).await;
    // The log has no such step below that level, where nothing is staged.
    if !can_stage && matches!(request.step, Some(Step::Abort(_))) {
        return Err(Error::ZnodeImportInvalid.into());
    }
    if !can_stage && matches!(request.step, Some(Step::BeginSubtree(_) | Step::FinishSubtree(_))) {
        return Err(Error::UpgradeNotFinalized.into());
    }
    let action = if can_stage { Action::StagedImport(request) } else { Action::Import(request) };

    // Each step is safe to repeat, so the proposal needs no idempotency key.
    let command = ZkCommand { time_ms: 0, action: Some(action) };
    api.handle.propose_for(metadata.caller, Kind::Zookeeper(command), Bytes::new()).await?;

    let tree = api.handle.zk_tree();
    Ok(codec::encode(&pb::ImportZnodesResponse {
        header: Some(api.current_header()),
        zxid: tree.zxid(),
        total_nodes: tree.summary().nodes,
        staging: tree.has_staged_import(),
    }))
}

fn read_page(tree: &Tree, pb::ZnodesRequest { path, after, limit }: &pb::ZnodesRequest) -> pb::ZnodesResponse {
    let summary = tree.summary();
    let mut page = pb::ZnodesResponse {
        zxid: summary.zxid,
        total_nodes: summary.nodes,
        total_sessions: summary.sessions,
        ..Default::default()
    };
    let Some(node) = tree.node(path) else {
        // The root is not stored until the tree is first used.
        page.node = (path == "/").then(|| pb::Znode { kind: "persistent".to_owned(), ..Default::default() });
        return page;
    };
    page.node = split_path(path).map(|(_, name)| describe(name.to_owned(), &node));
    page.data = tree.data(path, &node).unwrap_or_default();
    page.acl = node.acl.iter().map(without_password).collect();

    let limit = if *limit == 0 { DEFAULT_CHILDREN } else { MAX_CHILDREN.min(*limit) };
    let mut name_bytes = 0;
    for (name, child) in tree.children_after(path, after) {
        if page.children.len() == limit as usize || name_bytes >= MAX_NAME_BYTES {
            page.more = true;
            break;
        }
        name_bytes += name.len();
        page.children.push(describe(name, &child));
    }
    page
}

fn without_password(entry: &Acl) -> Acl {
    match entry.id.split_once(':') {
        Some((user, _)) if entry.scheme == "digest" => Acl { id: format!("{user}:x"), ..entry.clone() },
        _ => entry.clone(),
    }
}

fn describe(name: String, node: &Node) -> pb::Znode {
    let (kind, ttl_ms) = match node.kind() {
        NodeKind::Persistent => ("persistent", 0),
        NodeKind::Ephemeral(_) => ("ephemeral", 0),
        NodeKind::Container => ("container", 0),
        NodeKind::Ttl(ttl_ms) => ("ttl", ttl_ms),
    };
    let stat @ Stat { czxid, mzxid, pzxid, ctime, mtime, version, cversion, aversion, .. } = node.stat();
    pb::Znode {
        name,
        kind: kind.to_owned(),
        czxid,
        mzxid,
        pzxid,
        ctime,
        mtime,
        version,
        cversion,
        aversion,
        ephemeral_owner: stat.ephemeral_owner,
        data_length: stat.data_length,
        num_children: stat.num_children,
        ttl_ms,
    }
}
