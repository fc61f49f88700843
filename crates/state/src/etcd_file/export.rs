//! Exports a view as an etcd snapshot.
//!
//! The file has no storage version, as in etcd 3.5. All later versions accept such a file.

use std::{
    convert::Infallible,
    io::{self, Write},
    ops::ControlFlow,
};

use conclave_proto::{authpb, conclave::raft::v1::QuotaSet, etcdserverpb::AlarmMember};
use conclave_storage::{
    engine::View,
    types::{Revision, Sub},
};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use super::{
    HashingWriter,
    bolt::{Size, Writer},
    schema::{self, encode_position},
    znodes,
};
use crate::{
    alarm, auth, lease, members,
    mvcc::{self, Kind, Order, Position},
    quotas,
    state::Point,
};

/// Memory for sorting keys by revision, enough for 300,000 Kubernetes keys at a time.
const SORTED_BYTES: usize = 32 << 20;

type Records = Vec<(Vec<u8>, Vec<u8>)>;
type Table = fn(&Export) -> Records;

/// All buckets except the keys. Their size is bounded by `--max-leases` and by administrative actions.
const TABLES: [(&[u8], Table); 10] = [
    (schema::META, Export::meta),
    (schema::LEASE, Export::leases),
    (schema::ALARM, Export::alarms),
    (schema::CLUSTER, |_| Vec::new()),
    (schema::MEMBERS, Export::members),
    (schema::REMOVED, Export::removed),
    (schema::AUTH, Export::auth),
    (schema::USERS, Export::users),
    (schema::ROLES, Export::roles),
    (schema::QUOTAS, Export::quotas),
];

/// A measured state, ready to be written.
pub struct Export {
    view: View,
    point: Point,
    bytes: u64,
}

impl Export {
    /// Reads the whole view once to compute the file's length. `point` is the view's position, and `progress` receives
    /// the size of each key version. The view's history must not be dropped while the export exists.
    #[must_use]
    pub fn measure(view: View, point: Point, progress: &mut dyn FnMut(usize)) -> Self {
        let export = Self { view, point, bytes: 0 };
        let mut sizes = [Size::default(); TABLES.len() + 1];
        let [keys, tables @ ..] = &mut sizes;
        for (size, (_, table)) in tables.iter_mut().zip(TABLES) {
            table(&export).iter().for_each(|(key, value)| size.add(key, value));
        }
        export.keys(Order::Any, &mut |key, value| {
            keys.add(&key, &value);
            progress(key.len() + value.len());
            ControlFlow::Continue(())
        });
        let sizes: Vec<_> = sizes.into_iter().chain(export.measure_znodes(progress)).collect();
        Self { bytes: Size::of_file(&sizes), ..export }
    }

    fn measure_znodes(&self, progress: &mut dyn FnMut(usize)) -> Option<Size> {
        let mut size = znodes::exist(&self.view).then(Size::default)?;
        let Ok(()) = znodes::export::<Infallible>(&self.view, |key, value| {
            size.add(&key, &value);
            progress(key.len() + value.len());
            Ok(())
        });
        Some(size)
    }

    /// Returns the file's length, without its 32-byte digest.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the file, flushes, and appends its SHA-256.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut file = Writer::begin(HashingWriter { out, digest: Context::new(&SHA256) }, self.bytes)?;
        for (name, table) in TABLES {
            let mut records = table(self);
            records.sort_unstable();
            records.into_iter().try_for_each(|(key, value)| file.add(key, value))?;
            file.close_bucket(name)?;
        }
        let mut written = Ok(());
        self.keys(Order::Revisions { memory: SORTED_BYTES }, &mut |key, value| {
            written = file.add(key, value);
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        written?;
        file.close_bucket(schema::KEY)?;
        if znodes::exist(&self.view) {
            znodes::export(&self.view, |key, value| file.add(key, value))?;
            file.close_bucket(schema::ZNODES)?;
        }
        let HashingWriter { out, digest } = file.finish()?;
        out.flush()?;
        out.write_all(digest.finish().as_ref())?;
        out.flush()
    }

    fn keys(&self, order: Order, each: &mut dyn FnMut(Vec<u8>, Vec<u8>) -> ControlFlow<()>) {
        let at = Position { revision: self.point.revision, compacted: self.point.compacted };
        mvcc::visit_records(&self.view, at, order, &mut |mut change| {
            let position = encode_position(Revision(change.kv.mod_revision), change.sub, change.kind);
            if change.kind == Kind::Delete {
                change.kv.mod_revision = 0;
            }
            each(position, change.kv.encode_to_vec())
        });
    }

    fn meta(&self) -> Records {
        let Point { index, term, compacted, .. } = self.point;
        let numbers = [(schema::INDEX, index.0), (schema::TERM, term.0)];
        let mut records = numbers.map(|(key, number)| (key.to_vec(), number.to_be_bytes().to_vec())).to_vec();
        if compacted != Revision::NEVER {
            let position = || encode_position(compacted, Sub(0), Kind::Put);
            records.extend([schema::COMPACTED, schema::COMPACTING].map(|key| (key.to_vec(), position())));
        }
        records
    }

    fn leases(&self) -> Records {
        let all = lease::all(&self.view).into_iter();
        all.map(|(id, grant)| schema::Lease { id: id.0, ttl: (grant.ttl_ms + 999) / 1_000 })
            .map(|lease| (lease.id.to_be_bytes().to_vec(), lease.encode_to_vec()))
            .collect()
    }

    fn alarms(&self) -> Records {
        let all = alarm::all(&self.view).into_iter();
        all.map(|one| (AlarmMember { member_id: one.member.0, alarm: one.kind.0 }.encode_to_vec(), Vec::new()))
            .collect()
    }

    fn members(&self) -> Records {
        let record = |members::Member { id, name, peer_urls, client_urls, learner, .. }| {
            let member = schema::Member { id: id.0, name, peer_urls, client_urls, learner };
            (format!("{:x}", id.0).into(), serde_json::to_vec(&member).expect("strings and numbers serialize to JSON"))
        };
        members::all(&self.view).into_iter().map(record).collect()
    }

    fn removed(&self) -> Records {
        members::removed(&self.view).iter().map(|id| (format!("{:x}", id.0).into(), "removed".into())).collect()
    }

    fn auth(&self) -> Records {
        let status = auth::status(&self.view);
        vec![
            (schema::AUTH_ENABLED.to_vec(), vec![status.enabled.into()]),
            (schema::AUTH_REVISION.to_vec(), status.revision.to_be_bytes().to_vec()),
        ]
    }

    fn users(&self) -> Records {
        let record = |name: String| {
            let auth::User { no_password, password_hash: password, roles, .. } = auth::user(&self.view, &name)?;
            let options = Some(authpb::UserAddOptions { no_password });
            Some((name.clone().into(), authpb::User { name: name.into(), password, roles, options }.encode_to_vec()))
        };
        auth::users(&self.view).into_iter().filter_map(record).collect()
    }

    fn roles(&self) -> Records {
        let record = |name: String| {
            let key_permission = auth::role(&self.view, &name)?;
            Some((name.clone().into(), authpb::Role { name: name.into(), key_permission }.encode_to_vec()))
        };
        auth::roles(&self.view).into_iter().filter_map(record).collect()
    }

    fn quotas(&self) -> Records {
        let numbered = (0_u64..).zip(quotas::all(&self.view));
        numbered
            .map(|(number, (prefix, quota))| {
                let quotas::Limits { keys, bytes, writes } = quota.limits;
                (number.to_be_bytes().to_vec(), QuotaSet { prefix, keys, bytes, writes, remove: false }.encode_to_vec())
            })
            .collect()
    }
}
