//! Runs `testscripts/*`. Each line is one entry, and the output shows its response and events.

use std::{error::Error, fmt::Write as _, path::Path, sync::Arc};

use arc_swap::ArcSwap;
use conclave_storage::types::{LogIndex, MemberId, Term};
use conclave_wire::{
    authpb::Permission,
    conclave::raft::v1::Caller,
    etcdserverpb::{self as pb, response_op::Response},
    mvccpb::KeyValue,
};
use goldenscript::{Argument, Command, Context};

use super::{language, world::World};
use crate::{
    alarm, auth,
    lease::{self, Grant},
    members,
    mvcc::Kind,
    quotas::{self, Quota},
    state::{
        Applied, Events, LeaseEffect, Reply, check_txn, is_read_only, query, range_reply, read_txn, tests::world::small,
    },
    version::{self, Version},
};

struct Runner(World);

/// A placeholder for a command that is ignored.
const PUT: super::super::entry::command::Kind =
    super::super::entry::command::Kind::Compact(super::super::entry::Compact { revision: 0, automatic: false });

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut line = vec![command.name.clone()];
        let (mut key, mut proposed, mut caller) = (String::new(), self.0.term, None);
        for arg in &command.args {
            match arg {
                Argument::KeyValue(name, value) if name == "idem" => key.clone_from(value),
                Argument::KeyValue(name, value) if name == "proposed" => proposed = Term(value.parse()?),
                Argument::KeyValue(name, value) if name == "as" => caller = Some(parse_caller(value)?),
                Argument::KeyValue(name, value) => line.push(format!("{name}={value}")),
                Argument::Positional(word) => line.push(word.clone()),
                other => return Err(format!("what is {other}?").into()),
            }
        }
        let text = line.join(" ");
        match command.name.as_str() {
            "term" => self.0.term = Term(line[1].parse()?),
            "get" => return Ok(self.get(&text)?),
            "read" => return Ok(self.read(&text.replacen("read", "txn", 1))?),
            "leases" => return Ok(self.leases()),
            "members" => return Ok(self.members()),
            "alarms" => return Ok(self.alarms()),
            "quotas" => return Ok(self.quotas()),
            "versions" => return Ok(self.versions()),
            "users" => return Ok(self.users()),
            "member" => self.member(line[1].parse()?),
            // Respectively: leaving a joint configuration, a conf change entry with an unrelated command, and a
            // membership change in a normal entry.
            "leave" | "odd" | "smuggled" => {
                let mut committed =
                    self.0.committed(language::command(&line[1..].join(" ")).unwrap_or(PUT), &key, proposed);
                committed.membership = command.name != "smuggled";
                if command.name == "leave" {
                    committed.entry = None;
                }
                return Ok(show(&self.0.apply_committed(committed)));
            }
            "again" => return Ok(self.resubmit()),
            "empty" => {
                self.0.last = self.0.last.next();
                let empty =
                    crate::state::Committed { index: self.0.last, term: self.0.term, entry: None, membership: false };
                return Ok(show(&self.0.apply_committed(empty)));
            }
            _ => {
                let mut committed = self.0.committed(language::command(&text)?, &key, proposed);
                let header = committed.entry.as_mut().and_then(|entry| entry.header.as_mut());
                header.expect("a command has a header").caller = caller;
                return Ok(show(&self.0.apply_committed(committed)));
            }
        }
        Ok(String::new())
    }
}

impl Runner {
    fn get(&self, text: &str) -> Result<String, String> {
        let view = self.0.view();
        let request = language::range(text)?;
        let reply = query(&request).and_then(|query| range_reply(&view.view, view.position, &query));
        Ok(match reply {
            Ok(reply) => show_range(&reply) + "\n",
            Err(error) => format!("{error}\n"),
        })
    }

    fn read(&self, text: &str) -> Result<String, String> {
        let Ok(super::super::entry::command::Kind::Txn(txn)) = language::command(text) else {
            return Err("that is no txn".into());
        };
        if !is_read_only(&txn) {
            return Ok("not read-only\n".into());
        }
        let view = self.0.view();
        let published = Arc::new(ArcSwap::from(Arc::clone(&view)));
        Ok(match check_txn(&txn, 128).and_then(|()| read_txn(&published, &view, &txn, usize::MAX)) {
            Ok(reply) => show_txn(&reply, 0),
            Err(error) => format!("{error}\n"),
        })
    }

    fn leases(&self) -> String {
        let view = &self.0.view().view;
        let mut out = String::new();
        for (id, lease::StoredLease { grant: Grant { ttl_ms, index }, remaining_ms }) in lease::all_stored(view) {
            let keys: Vec<_> = lease::keys(view, id).iter().map(|key| text(key)).collect();
            let remaining = remaining_ms.map_or_else(String::new, |remaining_ms| format!("left {remaining_ms} ms "));
            let _ = writeln!(out, "lease {id} ttl {ttl_ms} ms {remaining}since entry {index} keys {keys:?}");
        }
        out
    }

    fn members(&self) -> String {
        let view = &self.0.view().view;
        let gone = members::removed(view).into_iter().map(|id| format!("{id} is gone\n"));
        members::all(view).iter().map(show_member).chain(gone).collect()
    }

    fn alarms(&self) -> String {
        let view = &self.0.view().view;
        alarm::all(view).iter().map(|alarm| format!("alarm {} of {}\n", alarm.kind.0, alarm.member)).collect()
    }

    fn quotas(&self) -> String {
        let mut out = String::new();
        for (prefix, Quota { limits, used, counted_to }) in quotas::all(&self.0.view().view) {
            let counted = counted_to.map_or_else(String::new, |from| format!(", not counted from {}", text(&from)));
            let (keys, bytes) = (used.keys, used.bytes);
            let _ = writeln!(
                out,
                "{}: {keys} of {} keys, {bytes} of {} bytes{counted}",
                text(&prefix),
                limits.keys,
                limits.bytes
            );
        }
        out
    }

    fn versions(&self) -> String {
        let view = &self.0.view().view;
        let version = |version: Option<Version>| version.map_or("none".to_owned(), |version| version.to_string());
        let version::AgreedVersions { level, cluster, downgrade } = version::cluster(view);
        let mut out = format!("level {level}, cluster {}, downgrade {}\n", version(cluster), version(downgrade));
        for (member, capabilities) in version::members(view) {
            let _ = writeln!(out, "member {member} serves {} at level {}", capabilities.serves, capabilities.level);
        }
        out
    }

    fn users(&self) -> String {
        let view = &self.0.view().view;
        let auth::Status { enabled, revision, tokens_since } = auth::status(view);
        let mut out = format!("enabled {enabled}, auth revision {revision}, tokens since {tokens_since}\n");
        for name in auth::users(view) {
            let auth::User { no_password, since, password_hash, roles } = auth::user(view, &name).expect("listed");
            let password = if no_password { "none".to_owned() } else { text(&password_hash) };
            let _ = writeln!(out, "user {name} since {since} password {password} roles {roles:?}");
        }
        for name in auth::roles(view) {
            let permissions = auth::role(view, &name).expect("listed");
            let show = |one: &Permission| {
                format!(" {:?} {}..{:?}", one.perm_type(), text(&one.key), text(&one.range_end)).replace("..\"\"", "")
            };
            let _ = writeln!(out, "role {name}{}", permissions.iter().map(show).collect::<String>());
        }
        out
    }

    fn member(&mut self, id: u64) {
        let member = members::Member::initial(MemberId(id), vec!["http://p".into()]);
        let conf_state = members::Configuration::of_voters(&[member.id]).encode();
        self.0.state.bootstrap(&[member], conf_state.to_vec());
    }

    /// Resubmits the last index, as a restart does with unflushed entries.
    fn resubmit(&mut self) -> String {
        let index = self.0.last;
        self.0.last = LogIndex(index.0 - 1);
        let put = language::command("put again again").expect("a command");
        let committed = self.0.committed(put, "", self.0.term);
        format!("{} applied\n", self.0.state.apply(vec![committed]).expect("the entry is skipped").len())
    }
}

/// `user@revision`.
fn parse_caller(text: &str) -> Result<Caller, String> {
    let (user, revision) = text.split_once('@').ok_or("user@revision")?;
    let auth_revision = revision.parse().map_err(|_| format!("{revision} is no revision"))?;
    Ok(Caller { user: user.to_owned(), auth_revision })
}

fn show(applied: &Applied) -> String {
    let mut out = match &applied.reply {
        Err(error) => format!("{error}\n"),
        Ok(Reply::Put(r)) => show_put(r) + "\n",
        Ok(Reply::DeleteRange(r)) => show_delete(r) + "\n",
        Ok(Reply::Txn(r)) => show_txn(r, 0),
        Ok(Reply::Compact(r)) => format!("compacted, rev {}\n", revision(&r.header)),
        Ok(Reply::LeaseGrant(r)) => format!("granted {} ttl {} s, rev {}\n", r.id, r.ttl, revision(&r.header)),
        Ok(Reply::LeaseRevoke(r)) => format!("revoked, rev {}\n", revision(&r.header)),
        Ok(Reply::Expired(ids)) => format!("{} expired\n", ids.len()),
        Ok(Reply::Alarm(r)) => {
            let alarms: Vec<_> = r.alarms.iter().map(|one| format!("{} of {}", one.alarm, one.member_id)).collect();
            format!("alarms [{}], rev {}\n", alarms.join(", "), revision(&r.header))
        }
        Ok(Reply::Members(members)) => members.iter().map(show_member).collect(),
        Ok(Reply::ZooKeeper(reply)) => format!("{reply:?}\n"),
        Ok(Reply::Authenticated(index)) => format!("a token of entry {index}\n"),
        Ok(Reply::Done) => "done\n".into(),
    };
    match &applied.effects.events {
        Events::None => {}
        Events::TooMany => out.push_str("  events: too many\n"),
        Events::Changes(changes) => {
            for change in changes.iter() {
                let kind = if change.kind == Kind::Put { "put" } else { "delete" };
                let _ = write!(out, "  event {}.{} {kind} {}", applied.revision, change.sub, show_kv(&change.kv));
                let _ = writeln!(
                    out,
                    "{}",
                    change.prev.as_ref().map_or(String::new(), |kv| format!(" was {}", show_kv(kv)))
                );
            }
        }
    }
    for effect in &applied.effects.leases {
        let _ = match effect {
            LeaseEffect::Granted { id, grant, .. } => writeln!(out, "  lease {id} lives {} ms", grant.ttl_ms),
            LeaseEffect::Revoked { id } => writeln!(out, "  lease {id} is gone"),
            LeaseEffect::Checkpointed { id, checkpointed, number, .. } => {
                writeln!(
                    out,
                    "  note {number}: lease {id} {}",
                    if *checkpointed { "is shorter" } else { "is whole again" }
                )
            }
        };
    }
    if let Some(effect) = &applied.effects.reconfigured {
        let now = members::Configuration::decode(&effect.conf_state).expect("a configuration");
        let list =
            |ids: &std::collections::BTreeSet<MemberId>| ids.iter().map(|id| format!(" {id}")).collect::<String>();
        let change = effect.change.map_or("nothing".to_owned(), |change| format!("{change:?}"));
        let _ = write!(out, "  raft: {change}; voters{}", list(now.voters()));
        for (name, ids) in [("learners", now.learners()), ("outgoing", now.outgoing())] {
            if !ids.is_empty() {
                let _ = write!(out, ", {name}{}", list(ids));
            }
        }
        out.push('\n');
    }
    if let Some(compacted) = applied.effects.compacted {
        let _ = writeln!(out, "  compacted {compacted}");
    }
    out
}

fn show_member(member: &members::Member) -> String {
    let members::Member { id, name, peer_urls, client_urls, learner, read_replica, joined } = member;
    let role = if *read_replica {
        "read replica"
    } else if *learner {
        "learner"
    } else {
        "voter"
    };
    format!("{id} {role} {name:?} at {} serves {} {joined:?}\n", peer_urls.join(","), client_urls.join(","))
}

fn show_txn(reply: &pb::TxnResponse, depth: usize) -> String {
    let indent = "  ".repeat(depth);
    let held = if reply.succeeded { "succeeded" } else { "failed" };
    let mut out = format!("{indent}{held} rev {}\n", revision(&reply.header));
    for op in &reply.responses {
        let line = match op.response.as_ref().expect("each operation has a reply") {
            Response::ResponseRange(r) => show_range(r),
            Response::ResponsePut(r) => show_put(r),
            Response::ResponseDeleteRange(r) => show_delete(r),
            Response::ResponseTxn(r) => {
                out.push_str(&show_txn(r, depth + 1));
                continue;
            }
        };
        let _ = writeln!(out, "{indent}- {line}");
    }
    out
}

fn show_put(reply: &pb::PutResponse) -> String {
    let prev = reply.prev_kv.as_ref().map_or(String::new(), |kv| format!(" prev {}", show_kv(kv)));
    format!("put, rev {}{prev}", revision(&reply.header))
}

fn show_delete(reply: &pb::DeleteRangeResponse) -> String {
    let prev: Vec<_> = reply.prev_kvs.iter().map(show_kv).collect();
    let prev = if prev.is_empty() { String::new() } else { format!(" prev {}", prev.join(", ")) };
    format!("{} deleted, rev {}{prev}", reply.deleted, revision(&reply.header))
}

fn show_range(reply: &pb::RangeResponse) -> String {
    let kvs: Vec<_> = reply.kvs.iter().map(show_kv).collect();
    let more = if reply.more { " and more" } else { "" };
    format!("{} of {}{more}, rev {} [{}]", kvs.len(), reply.count, revision(&reply.header), kvs.join(", "))
}

fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().expect("each reply has a header").revision
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Create revision, mod revision and version after the `@`.
fn show_kv(kv: &KeyValue) -> String {
    let lease = if kv.lease == 0 { String::new() } else { format!(" lease {}", kv.lease) };
    let (key, value) = (text(&kv.key), text(&kv.value));
    format!("{key}={value}@{}/{}/{}{lease}", kv.create_revision, kv.mod_revision, kv.version)
}

fn script(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/state/testscripts").join(name);
    goldenscript::run(&mut Runner(World::new(small())), path).expect("the script runs");
}

macro_rules! scripts {
    ($($name:ident)*) => { $(#[test] fn $name() { script(stringify!($name)); })* };
}

scripts! { puts_and_deletes txns txn_errors twice_in_one_revision leases compaction idempotency members_publish alarms versions members auth rights quotas numbered }
