//! Deep inspection: metrics, the user's endpoints and stored data.

use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_proto::etcdserverpb::{self as pb, auth_client::AuthClient, kv_client::KvClient};

use super::{Asked, Keys, Pages, Picture, Tally, Traffic, Users, traffic::EVERYTHING};
use crate::{
    cli::Globals,
    client::{Client, Endpoint, Repeat},
    commands::{Session, ask, endpoint},
};

/// How long changes are followed.
const FOLLOWED: Duration = Duration::from_secs(2);
/// The scan for large values stops at this many keys or `BYTES_READ`.
const KEYS_READ: u64 = 10_000;
const BYTES_READ: u64 = 32 << 20;
/// Target response size.
const PAGE_BYTES: u64 = 1 << 20;
const PAGE_KEYS: u64 = 1_000;
/// Keys in the first page, before sizes are known.
const FIRST_PAGE: u64 = 16;
/// Number of largest values to report.
const LARGEST: usize = 3;
/// A history this long is unlikely to be intentional.
const LONG_HISTORY: i64 = 1_000_000;

/// Adds deep inspection results. Checks that fail are listed in `unseen` and are not errors.
pub(in crate::commands) async fn look_closer(
    session: &Session,
    globals: &Globals,
    places: &[Endpoint],
    picture: &mut Picture,
) {
    if picture.members.is_empty() {
        // No member responded.
        picture.closer.asked = endpoints(session, globals).await;
        return;
    }
    let revision = picture.revision();
    let all = Pages::new(&session.config, places, &picture.members);
    let (asked, pages, old, users, keys, changes) = tokio::join!(
        endpoints(session, globals),
        all.visit(),
        old_revision(session, revision),
        users(session),
        keys(session),
        changes(session),
    );
    picture.closer.now = chrono::Utc::now().timestamp();
    picture.closer.unchecked = globals.insecure_skip_tls_verify;
    picture.closer.asked = asked;
    picture.take_pages(pages);
    let unseen = &mut picture.closer.unseen;
    picture.closer.old_revision = keep(unseen, "the length of history", old).flatten();
    picture.closer.users = keep(unseen, "users", users);
    picture.closer.keys = keep(unseen, "sizes of values", keys);
    picture.closer.changes = keep(unseen, "which keys change", changes);
}

fn keep<T>(unseen: &mut Vec<String>, what: &str, seen: Result<T, String>) -> Option<T> {
    seen.map_err(|why| unseen.push(format!("{what}: {why}"))).ok()
}

/// Probes each of `--endpoints` separately, as given.
async fn endpoints(session: &Session, globals: &Globals) -> Vec<Asked> {
    let certificates = !globals.cacert.is_empty() || !globals.cert.is_empty();
    let mut tasks = Vec::new();
    for target in session.config.targets.clone() {
        let config = session.config.to(vec![target.clone()]);
        tasks.push(tokio::task::spawn_local(async move {
            let mut client = Client::new(config.clone());
            let deadline = client.deadline();
            let answer = endpoint::status(&mut client, deadline).await.map_err(|fault| fault.reason());
            let answer = answer.map(|status| {
                let header = status.header.unwrap_or_default();
                (header.cluster_id, header.member_id)
            });
            let speaks = if answer.is_err() { config.speaks_instead(&target).await } else { None };
            let bare = certificates && target.text.starts_with("http://");
            Asked { endpoint: target.text, answer, speaks, bare }
        }));
    }
    let mut asked = Vec::new();
    for task in tasks {
        asked.push(task.await.expect("the task neither panics nor is aborted"));
    }
    asked
}

/// An old revision, if it can still be read.
async fn old_revision(session: &Session, newest: i64) -> Result<Option<i64>, String> {
    let revision = (newest - LONG_HISTORY).max(1);
    let request = pb::RangeRequest { key: "\0".into(), revision, serializable: true, ..Default::default() };
    match ask!(session.client(), Repeat::Yes, KvClient.range, request) {
        Ok(_) => Ok(Some(revision)),
        Err(fault) if fault.text().contains("has been compacted") => Ok(None),
        Err(fault) => Err(fault.reason()),
    }
}

async fn users(session: &Session) -> Result<Users, String> {
    let mut client = session.client();
    let status = ask!(client, Repeat::Yes, AuthClient.auth_status, pb::AuthStatusRequest {}).map_err(|f| f.reason())?;
    let list = ask!(client, Repeat::Yes, AuthClient.user_list, pb::AuthUserListRequest {}).map_err(|f| f.reason())?;
    Ok(Users { enabled: status.enabled, names: list.users })
}

/// Samples keys from the start, sizing each page by the average entry size so far.
async fn keys(session: &Session) -> Result<Keys, String> {
    let mut client = session.client();
    let (mut keys, mut bytes, mut from) = (Keys::default(), 0, Bytes::from_static(b"\0"));
    while keys.read < KEYS_READ && bytes < BYTES_READ {
        let fitting = if keys.read == 0 { FIRST_PAGE } else { PAGE_BYTES * keys.read / bytes.max(1) };
        let request = pb::RangeRequest {
            key: from,
            range_end: Bytes::from_static(b"\0"),
            limit: i64::try_from(fitting.clamp(1, PAGE_KEYS)).expect("a thousand at most"),
            serializable: true,
            ..Default::default()
        };
        let answer = ask!(client, Repeat::Yes, KvClient.range, request).map_err(|fault| fault.reason())?;
        keys.all = keys.read + u64::try_from(answer.count).unwrap_or_default();
        for kv in &answer.kvs {
            keys.read += 1;
            bytes += (kv.key.len() + kv.value.len()) as u64;
            keys.largest.push((kv.key.to_vec(), kv.value.len() as u64));
        }
        keys.largest.sort_by_key(|(_, size)| std::cmp::Reverse(*size));
        keys.largest.truncate(LARGEST);
        let Some(last) = answer.kvs.last().filter(|_| answer.more) else { break };
        from = [&last.key[..], b"\0"].concat().into();
    }
    Ok(keys)
}

async fn changes(session: &Session) -> Result<Tally, String> {
    let mut client = session.client();
    let deadline = client.deadline();
    let mut traffic = Traffic::open(&mut client, EVERYTHING, deadline).await.map_err(|fault| fault.reason())?;
    let (mut tally, begun) = (Tally::default(), Instant::now());
    // It ends early if the stream does.
    let _ = tokio::time::timeout(FOLLOWED, async { while traffic.next(&mut tally).await {} }).await;
    tally.seconds = begun.elapsed().as_secs_f64();
    Ok(tally)
}
