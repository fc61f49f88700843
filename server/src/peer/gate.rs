//! Who was let in: judged, and remembered on disk before anything of it counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Mutex, MutexGuard, PoisonError},
};

use conclave_proto::conclave::peer::v1 as pb;

use super::hello::{self, Belongs, Greeting, Me, Purpose, Refusal, judge};
use crate::{
    config::Endpoint,
    mutants::{self, Mutant},
    node::{Roster, datadir::KnownPeers, log::LogIo},
    types::{LogIndex, MemberId},
};

/// Members that may be let in though they are not in the table here: more than are ever added while one lags behind.
const MAX_GUESTS: usize = 64;

/// Judges and remembers.
#[derive(Debug)]
pub struct Gate<Io: LogIo> {
    me: Me,
    inner: Mutex<Inner<Io>>,
}

#[derive(Debug)]
struct Inner<Io: LogIo> {
    roster: Roster,
    /// Where members say that they are reached. Some of them are not in the table yet: who lags behind must hear of a
    /// leader that was added meanwhile, and answer it.
    said: BTreeMap<MemberId, Vec<String>>,
    known: KnownPeers<Io>,
}

impl<Io: LogIo> Inner<Io> {
    /// A member that was removed goes on voting until it is told, so only a voter tells it: who voted with it may not know of the
    /// removal yet, and learns of it from voters alone.
    fn belongs(&self, me: MemberId, member: MemberId, may_be_new: bool) -> Belongs {
        let Roster { members, learners, removed } = &self.roster;
        if removed.contains(&member) && !mutants::is(Mutant::RemovedIsLetIn) {
            return if learners.contains(&me) { Belongs::Unknown } else { Belongs::Once };
        }
        let guests = || self.said.keys().filter(|member| !members.contains_key(member)).count();
        let known = members.contains_key(&member) || self.said.contains_key(&member);
        if known || (may_be_new && guests() < MAX_GUESTS) { Belongs::Now } else { Belongs::Unknown }
    }
}

/// Proof that a member was judged and that its incarnation is on disk. Frames are read and written only with one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admitted {
    member: MemberId,
}

impl Admitted {
    #[must_use]
    pub fn member(self) -> MemberId {
        self.member
    }
}

/// Why somebody was not let in.
#[derive(Debug)]
pub enum Closed {
    Refused {
        refusal: Refusal,
        /// The incarnation under which it is remembered.
        known: Option<u64>,
    },
    /// It could not be remembered. Nothing of it may count, and nothing is lost: each try writes a file of its own.
    Disk(io::Error),
}

/// What a hello came to.
#[derive(Debug)]
pub struct Judged {
    pub reply: pb::HelloReply,
    /// Who is let in, for what, and where its log ends.
    pub met: Result<(Admitted, Purpose, LogIndex), (MemberId, Refusal)>,
    /// It says where it is reached, and that was not known.
    pub moved: bool,
}

/// Why the answer to this end's hello makes no connection.
#[derive(Debug)]
pub enum Unmet {
    /// This end refuses the other.
    Refused(Refusal),
    /// The other end refuses this one.
    RefusedUs(Refusal),
    /// The other end says that this one was removed.
    Removed,
    /// The other end knows this one under another incarnation.
    Emptied { known: u64 },
    /// See [`Closed::Disk`].
    Disk(io::Error),
}

impl<Io: LogIo> Gate<Io> {
    /// `roster`: who belongs to the cluster, where they are reached, and who was removed: a restart must not forget that.
    /// `named`: who belongs to it although the table here does not have them yet.
    #[must_use]
    pub fn new(me: Me, roster: Roster, named: BTreeMap<MemberId, Vec<String>>, known: KnownPeers<Io>) -> Self {
        Self { me, inner: Mutex::new(Inner { roster, said: named, known }) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner<Io>> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The table of members is another one now.
    pub fn follow(&self, roster: Roster) {
        let mut inner = self.lock();
        inner.said.retain(|member, _| !roster.removed.contains(member));
        inner.roster = roster;
    }

    /// Where all others are reached, as the table and they themselves say; and where this one is.
    #[must_use]
    pub fn addresses(&self) -> BTreeMap<MemberId, Vec<String>> {
        let inner = self.lock();
        let mut all = inner.roster.members.clone();
        for (member, urls) in &inner.said {
            let known = all.entry(*member).or_default();
            let more: Vec<_> = urls.iter().filter(|url| !known.contains(url)).cloned().collect();
            known.extend(more);
        }
        all
    }

    /// Where this member is reached.
    #[must_use]
    pub fn my_urls(&self) -> Vec<String> {
        let inner = self.lock();
        inner.roster.members.get(&self.me.member).or(inner.said.get(&self.me.member)).cloned().unwrap_or_default()
    }

    /// A member that was let in says where it is reached. True: that was not known.
    pub fn said(&self, admitted: Admitted, urls: Vec<String>) -> bool {
        let mut inner = self.lock();
        if urls.is_empty() || inner.roster.members.get(&admitted.member) == Some(&urls) {
            return false;
        }
        inner.said.insert(admitted.member, urls.clone()) != Some(urls)
    }

    #[must_use]
    pub fn me(&self) -> &Me {
        &self.me
    }

    /// Lets the other end in, or says why not. `may_be_new`: it says where it is reached, so it can be answered even if
    /// the table here does not have it yet.
    ///
    /// # Errors
    /// See [`Closed`].
    pub fn admit(&self, other: &Greeting, may_be_new: bool) -> Result<Admitted, Closed> {
        let mut inner = self.lock();
        let known = inner.known.get(other.member);
        judge(&self.me, other, inner.belongs(self.me.member, other.member, may_be_new), known)
            .map_err(|refusal| Closed::Refused { refusal, known })?;
        if mutants::is(Mutant::EmptiedComesBack) && known.is_some() {
            return Ok(Admitted { member: other.member });
        }
        inner.known.remember(other.member, other.incarnation).map_err(Closed::Disk)?;
        Ok(Admitted { member: other.member })
    }

    /// This end's hello to a member; `last` is where its log ends.
    #[must_use]
    pub fn hello(&self, to: MemberId, purpose: Purpose, last: LogIndex) -> pb::Hello {
        hello::hello(&self.me, to, purpose, last, self.my_urls())
    }

    /// Judges a hello that came in, and says what to answer.
    ///
    /// # Errors
    /// See [`Closed::Disk`]: then there is no answer.
    pub fn judge(&self, hello: &pb::Hello, last: LogIndex) -> io::Result<Judged> {
        let (greeting, purpose) = hello::read_hello(hello);
        let urls = reachable(&hello.peer_urls);
        let refused = |refusal| Err((greeting.member, refusal));
        let (met, known) = match purpose.map(|purpose| (self.admit(&greeting, !urls.is_empty()), purpose)) {
            Some((Ok(admitted), purpose)) => (Ok((admitted, purpose, greeting.last)), Some(greeting.incarnation)),
            Some((Err(Closed::Refused { refusal, known }), _)) => (refused(refusal), known),
            Some((Err(Closed::Disk(error)), _)) => return Err(error),
            None => (refused(Refusal::Malformed), None),
        };
        let moved = met.as_ref().is_ok_and(|(admitted, ..)| self.said(*admitted, urls));
        let judged = met.as_ref().map(|_| ()).map_err(|(_, refusal)| *refusal);
        Ok(Judged { reply: hello::reply(&self.me, last, judged, known), met, moved })
    }

    /// Judges the answer to this end's hello to `target`: who is met there, and where its log ends.
    ///
    /// # Errors
    /// See [`Unmet`].
    pub fn hear(&self, target: MemberId, reply: &pb::HelloReply) -> Result<(Admitted, LogIndex), Unmet> {
        let (greeting, refused) = hello::read_reply(reply, self.me.member);
        let ours = greeting.cluster == self.me.cluster;
        // Somebody else answers under this address, and what it says is not said by the member that was asked.
        if greeting.member != target && ours {
            return Err(Unmet::Refused(Refusal::Addressee));
        }
        match refused {
            Some(Refusal::Incarnation) if ours && reply.known_incarnation != self.me.incarnation => {
                Err(Unmet::Emptied { known: reply.known_incarnation })
            }
            Some(Refusal::Removed) if ours => Err(Unmet::Removed),
            Some(refusal) => Err(Unmet::RefusedUs(refusal)),
            None => match self.admit(&greeting, false) {
                Ok(admitted) => Ok((admitted, greeting.last)),
                Err(Closed::Refused { refusal, .. }) => Err(Unmet::Refused(refusal)),
                Err(Closed::Disk(error)) => Err(Unmet::Disk(error)),
            },
        }
    }
}

/// Addresses that a member may say it has; no member has more than a few.
const MAX_URLS: usize = 8;

/// What can be dialled of what a hello says.
fn reachable(urls: &[String]) -> Vec<String> {
    let is_url = |url: &&String| Endpoint::parse(url).is_ok_and(|url| url.check_reachable().is_ok());
    urls.iter().filter(is_url).take(MAX_URLS).cloned().collect()
}

/// What the other members said to this one's folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Greeted {
    /// These have not answered yet.
    Waiting(BTreeSet<MemberId>),
    /// All have, and none knew another incarnation.
    All,
    /// One knows this member under another incarnation: its disk was emptied or exchanged, and what it promised before is
    /// forgotten.
    Emptied { by: MemberId, known: u64 },
    /// One says that this member was removed. That is never taken back.
    Removed { by: MemberId },
}

/// Gathers the answers. Pure, so that the simulator can hold members to it too.
#[derive(Clone, Debug)]
pub struct Greetings(Greeted);

impl Greetings {
    /// `others`: whose answer is needed.
    #[must_use]
    pub fn new(others: BTreeSet<MemberId>) -> Self {
        Self(if others.is_empty() { Greeted::All } else { Greeted::Waiting(others) })
    }

    #[must_use]
    pub fn state(&self) -> &Greeted {
        &self.0
    }

    /// A member let this one in. It counts for ever: it has written down who it let in.
    pub fn accepted(&mut self, by: MemberId) {
        if let Greeted::Waiting(others) = &mut self.0 {
            others.remove(&by);
            if others.is_empty() {
                self.0 = Greeted::All;
            }
        }
    }

    /// A member knows this one under another incarnation. Nothing that is said later mends that.
    pub fn emptied(&mut self, by: MemberId, known: u64) {
        if !matches!(self.0, Greeted::Emptied { .. } | Greeted::Removed { .. }) {
            self.0 = Greeted::Emptied { by, known };
        }
    }

    /// A member says that this one was removed.
    pub fn removed(&mut self, by: MemberId) {
        if !matches!(self.0, Greeted::Emptied { .. } | Greeted::Removed { .. }) {
            self.0 = Greeted::Removed { by };
        }
    }
}
