//! `zookeeper ls`, `get` and `stat`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use chrono::{DateTime, SecondsFormat};
use conclave_state::znode::{Acl, child_path, perms};
use conclave_wire::conclave::admin::v1::{Znode, ZnodesRequest, ZnodesResponse, admin_client::AdminClient};
use serde_json::{Value, json};

use super::json_line;
use crate::{
    client::{Client, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, display, emit, escaped},
};

/// Prints each page as it arrives, so the listing is not a snapshot.
pub(super) async fn list(invocation: &Invocation, top: String, recursive: bool) -> Result<(), Failure> {
    let mut client = invocation.client();
    let mut requests = vec![ZnodesRequest { path: top.clone(), ..Default::default() }];
    while let Some(request) = requests.pop() {
        let page = fetch(&mut client, request.clone()).await?;
        if page.node.is_none() && request.path == top {
            return Err(not_found(&top));
        }

        let path = |child: &Znode| child_path(&request.path, &child.name);
        let line = |child: &Znode| match invocation.printer.format {
            Format::Json => json_line(&stat_json(&path(child), child)),
            _ if recursive => escaped(&path(child)) + "\n",
            _ => escaped(&child.name) + "\n",
        };
        emit(page.children.iter().map(line).collect::<String>().as_bytes())?;

        // `requests` is a stack: this page's subtrees are listed first, in order, and then the next page.
        if page.more
            && let Some(last) = page.children.last()
        {
            requests.push(ZnodesRequest { after: last.name.clone(), ..request.clone() });
        }
        let parents = page.children.iter().rev().filter(|child| recursive && child.num_children > 0);
        requests.extend(parents.map(|child| ZnodesRequest { path: path(child), ..Default::default() }));
    }
    Ok(())
}

pub(super) async fn get(invocation: &Invocation, path: &str) -> Result<(), Failure> {
    let (node, ZnodesResponse { data, .. }) = fetch_node(invocation, path).await?;
    if invocation.printer.format == Format::Json {
        let mut object = stat_json(path, &node);
        object["data"] = STANDARD.encode(data).into();
        return emit(json_line(&object).as_bytes());
    }
    let data = if invocation.printer.hex { display(&data, true).into() } else { data };
    emit(&[&data[..], b"\n"].concat())
}

pub(super) async fn stat(invocation: &Invocation, path: &str) -> Result<(), Failure> {
    let (node, ZnodesResponse { acl, .. }) = fetch_node(invocation, path).await?;
    if invocation.printer.format == Format::Json {
        let mut object = stat_json(path, &node);
        object["acl"] = acl
            .iter()
            .map(|entry| json!({ "scheme": entry.scheme, "id": entry.id, "perms": permission_letters(entry) }))
            .collect();
        return emit(json_line(&object).as_bytes());
    }
    // The names and order of zkCli.
    let mut fields = vec![
        ("cZxid", format!("{:#x}", node.czxid)),
        ("ctime", time(node.ctime)),
        ("mZxid", format!("{:#x}", node.mzxid)),
        ("mtime", time(node.mtime)),
        ("pZxid", format!("{:#x}", node.pzxid)),
        ("cversion", node.cversion.to_string()),
        ("dataVersion", node.version.to_string()),
        ("aclVersion", node.aversion.to_string()),
        ("ephemeralOwner", format!("{:#x}", node.ephemeral_owner)),
        ("dataLength", node.data_length.to_string()),
        ("numChildren", node.num_children.to_string()),
        ("kind", node.kind),
    ];
    fields.extend((node.ttl_ms > 0).then(|| ("ttl", format!("{}ms", node.ttl_ms))));
    fields.extend(
        acl.iter().map(|entry| ("acl", format!("{}:{}:{}", entry.scheme, entry.id, permission_letters(entry)))),
    );
    emit(fields.iter().map(|(name, value)| format!("{name} = {}\n", escaped(value))).collect::<String>().as_bytes())
}

async fn fetch(mut client: &mut Client, request: ZnodesRequest) -> Result<ZnodesResponse, Failure> {
    Ok(rpc!(client, Repeat::Yes, AdminClient.znodes, request)?)
}

async fn fetch_node(invocation: &Invocation, path: &str) -> Result<(Znode, ZnodesResponse), Failure> {
    // The response also lists children. They are not needed here, so ask for the smallest page.
    let request = ZnodesRequest { path: path.to_owned(), after: String::new(), limit: 1 };
    let mut page = fetch(&mut invocation.client(), request).await?;
    Ok((page.node.take().ok_or_else(|| not_found(path))?, page))
}

fn not_found(path: &str) -> Failure {
    Failure::new(code::ERROR, format!("the znode {path} does not exist"))
}

fn stat_json(path: &str, node: &Znode) -> Value {
    json!({
        "path": path, "kind": node.kind, "ttl_ms": node.ttl_ms, "czxid": node.czxid, "mzxid": node.mzxid,
        "pzxid": node.pzxid, "ctime": node.ctime, "mtime": node.mtime, "version": node.version,
        "cversion": node.cversion, "aversion": node.aversion, "ephemeral_owner": node.ephemeral_owner,
        "data_length": node.data_length, "num_children": node.num_children,
    })
}

fn permission_letters(entry: &Acl) -> String {
    let all =
        [(perms::CREATE, 'c'), (perms::DELETE, 'd'), (perms::READ, 'r'), (perms::WRITE, 'w'), (perms::ADMIN, 'a')];
    all.into_iter().filter_map(|(bit, letter)| (entry.perms & bit != 0).then_some(letter)).collect()
}

fn time(unix_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms);
    time.map_or_else(|| unix_ms.to_string(), |time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
}
