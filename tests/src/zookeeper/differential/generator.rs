//! Generates requests over a few paths, so that they often collide.

use conclave_state::znode::{Acl, digest_identity, perms};
use conclave_zookeeper::codec::Opcode;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::SESSIONS;
use crate::zookeeper::request::{self, PERSISTENT, Request, acl};

pub(super) const SUPER_USER: &str = "super:secret";

/// Restrictive ACLs and sequential nodes accumulate, so the run regularly moves to a new subtree.
const STEPS_PER_SUBTREE: usize = 150;
const NAMES: &[&str] = &["/a", "/a", "/a", "/b", "/b", "/a/a", "/a/b", "/a/a/é", "/b/a", "/ab", "/a0000000001", ""];
/// Characters above U+FFFF are left out, because ZooKeeper echoes them as invalid UTF-8.
const BAD_NAMES: &[&str] =
    &["/", "/a/", "//a", "/.", "/..", "/a/../b", "/\0", "/\u{1}", "/\u{e000}", "/\u{fffe}", "/..."];

/// One action of a session.
#[derive(Debug)]
pub(super) enum Step {
    Pipeline(Vec<Request>),
    /// Makes the server close the connection, with this request or else with an oversized frame.
    Disconnect(Option<Request>),
    /// Reconnects and sends this `setWatches`, which lacks its zxid.
    Resume(Request),
    /// Closes the session and opens another.
    Replace,
}

pub(super) struct Generator {
    random: ChaCha8Rng,
    steps: usize,
    subtree: String,
    disconnected: [bool; SESSIONS],
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            steps: 0,
            subtree: String::new(),
            disconnected: [false; SESSIONS],
        }
    }

    /// Returns a session and its action.
    pub(super) fn next_step(&mut self) -> (usize, Step) {
        let session = self.random.random_range(0..SESSIONS);
        if std::mem::take(&mut self.disconnected[session]) {
            return (session, Step::Resume(self.restored_watches()));
        }
        let step = match self.random.random_range(0..100) {
            _ if self.steps.is_multiple_of(STEPS_PER_SUBTREE) => Step::Pipeline(self.new_subtree()),
            0..2 => Step::Replace,
            2..5 => {
                self.disconnected[session] = true;
                let fatal = [request::empty(Opcode::Check), request::empty(Opcode::Error), request::auth("world", "")];
                Step::Disconnect(fatal.get(self.random.random_range(0..4)).cloned())
            }
            // ZooKeeper answers these out of order, so they are not pipelined.
            5..9 => {
                let scheme = self.pick(&["digest", "digest", "digest", "ip"]);
                Step::Pipeline(vec![request::auth(
                    scheme,
                    self.pick(&["ann:a", "ann:a", "bob:b:c", "eve", SUPER_USER]),
                )])
            }
            _ => Step::Pipeline(self.pipeline()),
        };
        self.steps += 1;
        (session, step)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }

    fn one_in(&mut self, n: u32) -> bool {
        self.random.random_ratio(1, n)
    }

    fn several<T>(&mut self, min: usize, max: usize, item: fn(&mut Self) -> T) -> Vec<T> {
        (0..self.random.random_range(min..=max)).map(|_| item(self)).collect()
    }

    /// ZooKeeper checks writes against the old ACL until a `setACL` has committed, so that request ends a pipeline.
    fn pipeline(&mut self) -> Vec<Request> {
        let mut requests = self.several(1, 8, Self::request);
        if let Some(last) = requests.iter().position(|request| request.opcode == Opcode::SetAcl) {
            requests.truncate(last + 1);
        }
        requests
    }

    /// Creates a subtree with a soft quota, and a child that keeps it from being deleted.
    fn new_subtree(&mut self) -> Vec<Request> {
        self.subtree = format!("/t{}", self.steps);
        let (subtree, quota) = (&self.subtree, format!("/zookeeper/quota{}", self.subtree));
        vec![
            request::create(subtree, b"", PERSISTENT),
            request::create(&format!("{subtree}/kept"), b"x", PERSISTENT),
            request::create(&quota, b"", PERSISTENT),
            request::create(&format!("{quota}/zookeeper_limits"), b"count=1000,bytes=-1", PERSISTENT),
            request::create(&format!("{quota}/zookeeper_stats"), b"count=0,bytes=0", PERSISTENT),
        ]
    }

    fn path(&mut self) -> String {
        let names = if self.one_in(25) { BAD_NAMES } else { NAMES };
        let name = self.pick(names);
        if self.one_in(200) { format!("relative{name}") } else { format!("{}{name}", self.subtree) }
    }

    fn path_to_read(&mut self) -> String {
        match self.random.random_range(0..40) {
            0 => self.pick(&["/", "/", "/zookeeper", "/zookeeper/config", "/zookeeper/quota"]).to_owned(),
            1 => format!("/zookeeper/quota{}/zookeeper_stats", self.subtree),
            _ => self.path(),
        }
    }

    fn acl_entry(&mut self) -> Acl {
        let ann = digest_identity(b"ann:a").id;
        let valid = [("world", "anyone"), ("auth", ""), ("digest", &ann), ("ip", "127.0.0.0/8"), ("ip", "10.0.0.1")];
        let invalid =
            [("world", "nobody"), ("digest", "ann"), ("digest", "a:b:c"), ("ip", "1.2.3.4/33"), ("super", "")];
        let choices = if self.one_in(10) { invalid } else { valid };
        let (scheme, id) = self.pick(&choices);
        acl(self.random.random_range(0..=2 * perms::ALL).min(perms::ALL), scheme, id)
    }

    fn write(&mut self, opcode: Opcode) -> Request {
        let mut path = self.path();
        if opcode == Opcode::SetAcl && path == self.subtree {
            path += "/kept";
        }
        let data = self.pick(&[None, Some(0), Some(1), Some(5), Some(5), Some(600)]);
        let data = data.map(|length| vec![self.random.random_range(b'a'..=b'z'); length]);
        let version = self.pick(&[-1, -1, -1, -1, -1, 0, 0, 1, 2, -2]);
        let acls =
            if self.one_in(4) { self.several(0, 3, Self::acl_entry) } else { vec![acl(perms::ALL, "world", "anyone")] };
        let flags = match opcode {
            Opcode::CreateContainer => 4,
            _ if self.one_in(20) => self.random.random_range(-1..=7),
            Opcode::CreateTtl => self.pick(&[5, 5, 5, 6]),
            _ => self.pick(&[0, 0, 0, 0, 0, 1, 1, 2, 3]),
        };
        let ttl_ms = self.pick(&[1, 1_000, 60_000, (1 << 40) - 1, 1 << 40, 0, -1]);
        // ZooKeeper accepts a negative TTL for other kinds of node, and then fails to apply the write.
        let ttl_ms = if ttl_ms < 0 && !matches!(flags, 5 | 6) { 0 } else { ttl_ms };
        Request::new(opcode, |out| match opcode {
            Opcode::Delete | Opcode::Check => out.string(&path).i32(version),
            Opcode::SetData => out.string(&path).buffer(data.as_deref()).i32(version),
            Opcode::SetAcl => out.string(&path).acls(&acls).i32(version),
            Opcode::CreateTtl => out.string(&path).buffer(data.as_deref()).acls(&acls).i32(flags).i64(ttl_ms),
            _ => out.string(&path).buffer(data.as_deref()).acls(&acls).i32(flags),
        })
    }

    /// `other` is the operation that is valid only inside a multi, or only outside one.
    fn any_write(&mut self, other: Opcode) -> Request {
        use Opcode::{Create, Create2, CreateContainer, CreateTtl, Delete, SetData};
        let opcode = self.pick(&[
            Create,
            Create,
            Create2,
            CreateContainer,
            CreateTtl,
            Delete,
            Delete,
            Delete,
            SetData,
            SetData,
            other,
        ]);
        self.write(opcode)
    }

    fn read(&mut self, opcodes: &[Opcode]) -> Request {
        request::read(self.pick(opcodes), &self.path_to_read(), self.one_in(2))
    }

    fn request(&mut self) -> Request {
        let mut request = match self.random.random_range(0..100) {
            0..40 => self.any_write(Opcode::SetAcl),
            40..50 => request::multi(Opcode::Multi, &self.several(0, 3, |this| this.any_write(Opcode::Check))),
            50..75 => self.read(&[Opcode::Exists, Opcode::GetData, Opcode::GetChildren, Opcode::GetChildren2]),
            75..78 => request::multi(
                Opcode::MultiRead,
                &self.several(0, 3, |this| this.read(&[Opcode::GetData, Opcode::GetChildren])),
            ),
            78..87 => {
                let opcode =
                    self.pick(&[Opcode::GetAcl, Opcode::GetAllChildrenNumber, Opcode::GetEphemerals, Opcode::Sync]);
                Request::new(opcode, |out| out.string(&self.path_to_read()))
            }
            87..91 => {
                Request::new(Opcode::AddWatch, |out| out.string(&self.path_to_read()).i32(self.pick(&[0, 0, 1, 1, 2])))
            }
            91..97 => {
                let opcode = self.pick(&[Opcode::CheckWatches, Opcode::RemoveWatches]);
                Request::new(opcode, |out| out.string(&self.path_to_read()).i32(self.random.random_range(0..=5)))
            }
            97 => return Request::new(Opcode::Reconfig, |out| out.buffer(None).string("1").buffer(None).i64(-1)),
            _ => return request::empty(self.pick(&[Opcode::Ping, Opcode::WhoAmI])),
        };
        if self.one_in(50) {
            request.body.truncate(self.random.random_range(0..request.body.len()));
        }
        request
    }

    fn restored_watches(&mut self) -> Request {
        let (opcode, lists) = self.pick(&[(Opcode::SetWatches, 3), (Opcode::SetWatches2, 5)]);
        Request::new(opcode, |out| {
            (0..lists).fold(out, |out, _| out.list(&self.several(0, 3, Self::path), |out, path| out.string(path)))
        })
    }
}
