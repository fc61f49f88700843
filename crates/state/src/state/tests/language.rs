//! Parses one-line requests: `put k v lease=5 prev`, `del a..c`, `get a.. rev=3`, `txn if a.version=0 & b.value!=x then
//! put a 1 ; { then get a..z } else del b`.
//!
//! A range is `from..to`, or `from..` if unbounded. Operations are separated by `;`, and braces enclose a nested txn.

use bytes::Bytes;
use conclave_wire::{
    authpb::Permission,
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb::{
        self as pb,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
};

type Parsed<T> = Result<T, String>;

pub(super) fn command(line: &str) -> Parsed<Kind> {
    let mut words = Words(line.split_whitespace().collect());
    let kind = match words.next()? {
        "put" => Kind::Put(put(&mut words)?),
        "number" => Kind::PutNumbered(entry::PutNumbered { put: Some(put(&mut words)?) }),
        "quota" if words.accept("count") => {
            Kind::QuotaCount(entry::QuotaCount { prefix: Bytes::copy_from_slice(words.next()?.as_bytes()) })
        }
        "quota" => Kind::QuotaSet(entry::QuotaSet {
            prefix: Bytes::copy_from_slice(words.next()?.as_bytes()),
            keys: words.option("keys")?.unsigned_abs(),
            bytes: words.option("bytes")?.unsigned_abs(),
            writes: 0,
            remove: words.flag("off"),
        }),
        "del" => Kind::DeleteRange(delete(&mut words)?),
        "txn" => Kind::Txn(txn(&mut words)?),
        "compact" => Kind::Compact(entry::Compact { revision: words.number()?, automatic: words.flag("automatic") }),
        "grant" => Kind::LeaseGrant(entry::LeaseGrant { id: words.number()?, ttl_ms: words.number()? }),
        "revoke" => Kind::LeaseRevoke(entry::LeaseRevoke { id: words.number()? }),
        "expire" => Kind::LeaseExpire(entry::LeaseExpire { leases: ends(&mut words)? }),
        "note" => Kind::LeaseCheckpoint(entry::LeaseCheckpoint {
            leases: vec![entry::LeaseLeft {
                id: words.number()?,
                left_ms: words.number()?,
                granted_index: words.option("granted")?.unsigned_abs(),
                number: words.option("number")?.unsigned_abs(),
            }],
        }),
        "publish" => Kind::MemberPublish(entry::MemberPublish {
            id: words.number()?.unsigned_abs(),
            name: words.next()?.into(),
            client_urls: vec![words.next()?.into()],
        }),
        "alarm" => Kind::Alarm(entry::Alarm {
            r#type: i32::try_from(words.number()?).map_err(|_| "no type of alarm")?,
            member: words.number()?.unsigned_abs(),
            raised: !words.flag("off"),
        }),
        "able" => Kind::MemberVersion(entry::MemberVersion {
            member: words.number()?.unsigned_abs(),
            level: words.small()?,
            major: words.small()?,
            minor: words.small()?,
            patch: words.small()?,
        }),
        "cluster_version" => {
            Kind::ClusterVersion(entry::ClusterVersion { major: words.small()?, minor: words.small()? })
        }
        "downgrade" if words.accept("off") => Kind::Downgrade(entry::Downgrade::default()),
        "downgrade" => {
            Kind::Downgrade(entry::Downgrade { enabled: true, major: words.small()?, minor: words.small()? })
        }
        "level" => Kind::AgreedLevel(entry::AgreedLevel { level: words.small()? }),
        other => membership(other, &mut words)?,
    };
    if words.0.is_empty() { Ok(kind) } else { Err(format!("left over: {:?}", words.0)) }
}

/// Parses membership commands.
fn membership(name: &str, words: &mut Words<'_>) -> Parsed<Kind> {
    Ok(match name {
        "add" => Kind::MemberAdd(entry::MemberAdd {
            id: words.number()?.unsigned_abs(),
            peer_urls: vec![words.next()?.into()],
            learner: words.flag("learner"),
            read_replica: words.flag("replica"),
            max_learners: u32::try_from(words.option("max")?).map_err(|_| "a small number")?,
            strict: words.flag("strict"),
        }),
        "remove" => {
            let id = words.number()?.unsigned_abs();
            Kind::MemberRemove(entry::MemberRemove { id, strict: words.flag("strict") })
        }
        "update" => Kind::MemberUpdate(entry::MemberUpdate {
            id: words.number()?.unsigned_abs(),
            peer_urls: vec![words.next()?.into()],
        }),
        "promote" => Kind::MemberPromote(entry::MemberPromote {
            id: words.number()?.unsigned_abs(),
            strict: words.flag("strict"),
            not_ready: words.flag("not-ready"),
        }),
        "replace" => Kind::MemberReplace(entry::MemberReplace {
            old: words.number()?.unsigned_abs(),
            new: words.number()?.unsigned_abs(),
            not_ready: words.flag("not-ready"),
        }),
        "join" => Kind::MemberJoin(entry::MemberJoin {
            id: words.number()?.unsigned_abs(),
            incarnation: words.number()?.unsigned_abs(),
            voter: words.flag("voter"),
        }),
        other => return auth(other, words),
    })
}

/// Parses auth commands.
fn auth(name: &str, words: &mut Words<'_>) -> Parsed<Kind> {
    let mut text = || words.next().map(str::to_owned);
    Ok(match name {
        "auth_on" => Kind::AuthEnable(pb::AuthEnableRequest {}),
        "auth_off" => Kind::AuthDisable(pb::AuthDisableRequest {}),
        "token" => Kind::Authenticate(entry::Authenticate {
            user: text()?,
            token_hash: vec![7; 32].into(),
            auth_revision: words.number()?.unsigned_abs(),
        }),
        "user_add" => {
            let name = text()?;
            let no_password = words.flag("none");
            Kind::UserAdd(entry::UserAdd { name, no_password, password_hash: "hash".into() })
        }
        "user_delete" => Kind::UserDelete(pb::AuthUserDeleteRequest { name: text()? }),
        "user_password" => Kind::UserPassword(entry::UserPassword { name: text()?, password_hash: "other".into() }),
        "user_grant" => Kind::UserGrantRole(pb::AuthUserGrantRoleRequest { user: text()?, role: text()? }),
        "user_revoke" => Kind::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: text()?, role: text()? }),
        "role_add" => Kind::RoleAdd(pb::AuthRoleAddRequest { name: text()? }),
        "role_delete" => Kind::RoleDelete(pb::AuthRoleDeleteRequest { role: text()? }),
        "role_grant" => {
            let (name, perm_type) = (text()?, ["r", "w", "rw"].iter().position(|kind| words.accept(kind)));
            let perm_type = i32::try_from(perm_type.ok_or("r, w or rw")?).expect("three kinds");
            let (key, range_end) = words.range()?;
            let perm = Some(Permission { perm_type, key, range_end });
            Kind::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name, perm })
        }
        "role_revoke" => {
            let role = text()?;
            let (key, range_end) = words.range()?;
            Kind::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end })
        }
        other => return Err(format!("no command {other}")),
    })
}

/// Parses a standalone `get`, which is not a log command.
pub(super) fn range(line: &str) -> Parsed<pb::RangeRequest> {
    let mut words = Words(line.split_whitespace().skip(1).collect());
    get(&mut words)
}

struct Words<'a>(Vec<&'a str>);

impl<'a> Words<'a> {
    fn next(&mut self) -> Parsed<&'a str> {
        if self.0.is_empty() { Err("a word is missing".into()) } else { Ok(self.0.remove(0)) }
    }
    fn number(&mut self) -> Parsed<i64> {
        let word = self.next()?;
        word.parse().map_err(|_| format!("{word} is no number"))
    }
    fn small(&mut self) -> Parsed<u32> {
        u32::try_from(self.number()?).map_err(|error| error.to_string())
    }
    fn accept(&mut self, word: &str) -> bool {
        let existing = self.0.first() == Some(&word);
        if existing {
            self.0.remove(0);
        }
        existing
    }
    /// Returns the number of words left in the current operation.
    fn options(&self) -> usize {
        self.0.iter().position(|word| [";", "}", "else", "then"].contains(word)).unwrap_or(self.0.len())
    }
    fn flag(&mut self, name: &str) -> bool {
        let at = self.0[..self.options()].iter().position(|word| *word == name);
        at.inspect(|at| {
            self.0.remove(*at);
        })
        .is_some()
    }
    fn option(&mut self, name: &str) -> Parsed<i64> {
        let found = self.0[..self.options()].iter().enumerate().find_map(|(at, word)| {
            let (key, value) = word.split_once('=')?;
            (key == name).then_some((at, value))
        });
        let Some((at, value)) = found else { return Ok(0) };
        let number = value.parse().map_err(|_| format!("{value} is no number"))?;
        self.0.remove(at);
        Ok(number)
    }
    fn range(&mut self) -> Parsed<(Bytes, Bytes)> {
        Ok(bounds(self.next()?))
    }
}

/// Parses leases as `id@index`, where `index` is the grant's log index.
fn ends(words: &mut Words<'_>) -> Parsed<Vec<entry::LeaseEnd>> {
    let end = |word: &str| {
        let (id, index) = word.split_once('@').ok_or_else(|| format!("{word} is not id@index"))?;
        let number = |text: &str| text.parse::<i64>().map_err(|_| format!("{text} is no number"));
        Ok(entry::LeaseEnd { id: number(id)?, granted_index: number(index)?.unsigned_abs() })
    };
    std::mem::take(&mut words.0).into_iter().map(end).collect()
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn bounds(text: &str) -> (Bytes, Bytes) {
    match text.split_once("..") {
        None => (bytes(text), Bytes::new()),
        Some((from, "")) => (bytes(from), bytes("\0")),
        Some((from, to)) => (bytes(from), bytes(to)),
    }
}

fn put(words: &mut Words<'_>) -> Parsed<pb::PutRequest> {
    let key = bytes(words.next()?);
    let (lease, prev_kv) = (words.option("lease")?, words.flag("prev"));
    let (ignore_value, ignore_lease) = (words.flag("ignore_value"), words.flag("ignore_lease"));
    let value = if words.options() > 0 { bytes(words.next()?) } else { Bytes::new() };
    Ok(pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
}

fn delete(words: &mut Words<'_>) -> Parsed<pb::DeleteRangeRequest> {
    let (key, range_end) = words.range()?;
    Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: words.flag("prev") })
}

fn get(words: &mut Words<'_>) -> Parsed<pb::RangeRequest> {
    let (key, range_end) = words.range()?;
    let (revision, limit) = (words.option("rev")?, words.option("limit")?);
    let (keys_only, count_only) = (words.flag("keys"), words.flag("count"));
    let (sort_order, sort_target) = (words.option("order")? as i32, words.option("target")? as i32);
    Ok(pb::RangeRequest {
        key,
        range_end,
        revision,
        limit,
        keys_only,
        count_only,
        sort_order,
        sort_target,
        ..Default::default()
    })
}

fn txn(words: &mut Words<'_>) -> Parsed<pb::TxnRequest> {
    let mut txn = pb::TxnRequest::default();
    if words.accept("if") {
        txn.compare.push(compare(words.next()?)?);
        while words.accept("&") {
            txn.compare.push(compare(words.next()?)?);
        }
    }
    if words.accept("then") {
        txn.success = operations(words)?;
    }
    if words.accept("else") {
        txn.failure = operations(words)?;
    }
    Ok(txn)
}

fn operations(words: &mut Words<'_>) -> Parsed<Vec<pb::RequestOp>> {
    let mut ops = Vec::new();
    loop {
        let request = match words.next()? {
            "put" => Request::RequestPut(put(words)?),
            "del" => Request::RequestDeleteRange(delete(words)?),
            "get" => Request::RequestRange(get(words)?),
            "{" => {
                let nested = txn(words)?;
                if !words.accept("}") {
                    return Err("a nested txn does not end".into());
                }
                Request::RequestTxn(nested)
            }
            other => return Err(format!("no operation {other}")),
        };
        ops.push(pb::RequestOp { request: Some(request) });
        if !words.accept(";") {
            return Ok(ops);
        }
    }
}

/// `key.target=operand`, with `=`, `!=`, `>` or `<`.
fn compare(word: &str) -> Parsed<pb::Compare> {
    let results = [
        ("!=", CompareResult::NotEqual),
        ("=", CompareResult::Equal),
        (">", CompareResult::Greater),
        ("<", CompareResult::Less),
    ];
    let ((left, right), result) = results
        .into_iter()
        .find_map(|(sign, result)| word.split_once(sign).map(|parts| (parts, result)))
        .ok_or_else(|| format!("{word} compares nothing"))?;
    let (range, target) = left.rsplit_once('.').ok_or_else(|| format!("{left} has no target"))?;
    let (key, range_end) = bounds(range);
    let number = || right.parse::<i64>().map_err(|_| format!("{right} is no number"));
    let (target, union) = match target {
        "value" => (CompareTarget::Value, TargetUnion::Value(bytes(right))),
        "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number()?)),
        other => return Err(format!("no target {other}")),
    };
    Ok(pb::Compare { result: result as i32, target: target as i32, key, range_end, target_union: Some(union) })
}
