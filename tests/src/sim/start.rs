//! A start: from what is on a machine's disk to a member. In two parts, as the server's: what is opened before raft runs,
//! with which a first start waits for the other members, and raft.

use std::collections::BTreeSet;

use conclave_server::{
    engine::Engine,
    members::{self, Member as MemberRecord},
    node::{
        self, Driver, DriverConfig, Elections, FeedConfig, Identity, Incoming, Install, LetIn, Message, Mismatch,
        Recovering, Remains, Roster, Staging, StagingFailed, StateFacts,
        datadir::{self, KnownPeers},
        log::{self, HardState, LogIo, LogOptions, LogReader, LogStore, OpenError, Recovered, Ruin},
    },
    peer::{Gate, Greetings, Me},
    snapshot::{Refusal, ToReceiver, ToSender},
    state::State,
    types::{ClusterId, LogIndex, MemberId},
};

use super::{
    disk::SimFolder,
    machine::Machine,
    member::{ARCHIVES, Died, ELECTION_MS, FOLDER, LOG, Member, Parts, TIMEOUT_MS, slot},
    seen::Started,
};

/// The member's own folder, with its identity and those that it knows.
pub(super) const ROOT: &str = "root";

/// What the machines of a cluster are told when they are started.
#[derive(Clone, Copy)]
pub(super) struct StartLine<'a> {
    pub(super) cluster: ClusterId,
    pub(super) first: &'a [MemberRecord],
    /// For the incarnation, if one is to be drawn.
    pub(super) drawn: u64,
    pub(super) chunk_bytes: usize,
    /// What the cluster told it when it let it in.
    pub(super) let_in: Option<&'a LetIn>,
}

/// `node::Prepared` on a simulated machine.
pub(super) struct Prepared {
    identity: datadir::Identity,
    engine: Engine,
    state: State,
    staging: Staging<SimFolder>,
    found: Found,
    /// All members, this one among them.
    members: Vec<MemberRecord>,
    named: Vec<(MemberId, Vec<String>)>,
    chunk_bytes: usize,
}

enum Found {
    Whole(Box<Whole>),
    /// Others have to help first, and did not yet.
    Ill {
        recovering: Box<Recovering>,
        applied: LogIndex,
    },
}

struct Whole {
    log: LogStore<SimFolder>,
    recovered: Recovered,
    /// The members of the cluster as it is first made; none if the member has state already.
    first: Option<Vec<MemberRecord>>,
    reinstalled: bool,
    healed: bool,
}

/// Why log and state cannot be used as they are.
enum Ailment {
    Died,
    Log(String),
    State(String),
}

impl From<StagingFailed> for Ailment {
    fn from(_: StagingFailed) -> Self {
        Self::Died
    }
}

/// What a start found.
pub(super) struct StartedMember {
    pub(super) member: Member,
    pub(super) torn: bool,
    pub(super) unfinished: bool,
    /// A crash had cut an installation short.
    pub(super) reinstalled: bool,
    pub(super) first: bool,
    /// The others helped, and are to be told that it worked.
    pub(super) healed: Option<Vec<Message>>,
    pub(super) seen: Started,
}

impl Prepared {
    /// Opens or founds the member, as `node::start` does.
    ///
    /// # Panics
    /// If the member refuses to start: nothing that a crash may leave is a reason to.
    pub(super) fn open(machine: &mut Machine, line: StartLine<'_>) -> Result<Self, Died> {
        let id = machine.id;
        let identity = identity(machine, line)?;
        let engine = Engine::from(machine.engine.clone());
        let mut state = State::open(engine.clone());
        let staging = Staging::open(machine.disk.folder(ARCHIVES), line.cluster).map_err(|_| Died)?;
        let mut staging = staging.in_chunks_of(line.chunk_bytes);
        let found = match take_up(machine, line.first, &mut state, &mut staging) {
            Ok(whole) => Found::Whole(Box::new(whole)),
            Err(ailment) => {
                let (stateless, why) = match ailment {
                    Ailment::Died => return Err(Died),
                    Ailment::Log(why) => (false, why),
                    Ailment::State(why) => (true, why),
                };
                assert!(machine.before_loss.is_some(), "m{id} lost something, and its disk did not: {why}");
                let ruin = match Ruin::look(machine.disk.folder(FOLDER), identity.incarnation) {
                    Ok(ruin) => ruin,
                    Err(OpenError::Failed(_)) => return Err(Died),
                    Err(other) => panic!("m{id} cannot recover: {other}"),
                };
                let known = if state.conf_state().is_empty() { line.first.to_vec() } else { table(&state) };
                let others = known.iter().map(|member| member.id).filter(|other| *other != id).collect();
                let remains = Remains::of(id, others, ruin.hard_state, &state, stateless);
                let remains = remains.expect("the HardState is whole");
                let applied = remains.applied.map_or(LogIndex(0), |(index, _)| index);
                Found::Ill { recovering: Box::new(Recovering::new(remains, line.drawn)), applied }
            }
        };
        let members = match &found {
            Found::Whole(whole) if whole.first.is_some() => whole.first.clone().expect("just seen"),
            Found::Ill { .. } if state.conf_state().is_empty() => line.first.to_vec(),
            _ => table(&state),
        };
        let named = line.let_in.map(|let_in| let_in.members.clone()).unwrap_or_default();
        Ok(Self { identity, engine, state, staging, found, members, named, chunk_bytes: line.chunk_bytes })
    }

    /// What it offers in a hello.
    pub(super) fn last(&self) -> LogIndex {
        match &self.found {
            Found::Whole(whole) => whole.recovered.last,
            Found::Ill { .. } => LogIndex(0),
        }
    }

    pub(super) fn is_ill(&self) -> bool {
        matches!(self.found, Found::Ill { .. })
    }

    /// `node::Prepared::must_greet`.
    fn must_greet(&self) -> bool {
        !self.identity.initialised && self.named.is_empty() && self.members.len() > 1
    }

    /// Whom this process lets in, and what the others said to it.
    pub(super) fn doors(&self, machine: &Machine) -> Result<(Gate<SimFolder>, Greetings), Died> {
        let known = KnownPeers::open(machine.disk.folder(ROOT)).map_err(|_| Died)?;
        let datadir::Identity { cluster, member, incarnation, .. } = self.identity;
        let me = Me { cluster, member, incarnation, level: machine.level };
        let others = self.members.iter().map(|other| other.id).filter(|other| *other != member);
        let asked = if self.must_greet() { others.collect() } else { BTreeSet::new() };
        let gate = Gate::new(me, self.roster(), self.named.iter().cloned().collect(), known);
        Ok((gate, Greetings::new(asked)))
    }

    /// What the room `peer` begins with.
    fn roster(&self) -> Roster {
        match &self.found {
            Found::Whole(whole) if whole.first.is_none() => Roster::of(&self.state.read_view().view),
            _ => Roster { members: self.members.iter().map(MemberRecord::address).collect(), ..Roster::default() },
        }
    }

    /// Questions of one that recovers.
    pub(super) fn questions(&mut self, now_ms: u64) -> Vec<Message> {
        match &mut self.found {
            Found::Ill { recovering, .. } => recovering.due(now_ms),
            Found::Whole(_) => Vec::new(),
        }
    }

    /// A message, for one whose raft does not run.
    pub(super) fn hear(&mut self, now_ms: u64, message: &Message) -> Option<Message> {
        match &mut self.found {
            Found::Ill { recovering, .. } => recovering.hear(now_ms, message),
            Found::Whole(_) => None,
        }
    }

    /// A frame of an archive. None: nothing is taken here.
    pub(super) fn frame(&mut self, incoming: &mut Incoming, frame: ToReceiver) -> Option<Result<ToSender, Died>> {
        let Found::Ill { recovering, applied } = &self.found else { return None };
        let taken = incoming.take(&mut self.staging, frame, |staging, meta, term| {
            if recovering.wants(meta) { staging.begin(meta, term, *applied) } else { Ok(staging.refuse(Refusal::Busy)) }
        });
        Some(taken.map(|answer| answer.expect("a sender keeps to the protocol")).map_err(|_| Died))
    }

    /// Exchanges the log if everything is here that it takes; the rest of `node::Prepared::recover`.
    pub(super) fn try_to_heal(&mut self, machine: &Machine, first: &[MemberRecord]) -> Result<(), Died> {
        let Found::Ill { recovering, .. } = &self.found else { return Ok(()) };
        let Some(begin) = recovering.begin(self.staging.staged()) else { return Ok(()) };
        if begin.staged {
            self.staging.claim();
        }
        match log::renew(machine.disk.folder(FOLDER), machine.log_options(), begin.base, begin.term) {
            Ok(_) => {}
            Err(OpenError::Failed(_)) => return Err(Died),
            Err(other) => panic!("m{} cannot begin its log anew: {other}", machine.id),
        }
        let whole = match take_up(machine, first, &mut self.state, &mut self.staging) {
            Ok(whole) => whole,
            Err(Ailment::Died) => return Err(Died),
            Err(_) => panic!("m{} is as ill as before", machine.id),
        };
        self.found = Found::Whole(Box::new(Whole { healed: true, ..whole }));
        Ok(())
    }

    /// Raft starts.
    pub(super) fn begin(self, machine: &mut Machine, seed: u64) -> Result<StartedMember, Died> {
        let Self { mut identity, engine, mut state, staging, found, chunk_bytes, .. } = self;
        let Found::Whole(whole) = found else { panic!("raft does not run without a log") };
        let Whole { log, recovered, first, reinstalled, healed } = *whole;
        let is_first = first.is_some();
        let all = first.clone().unwrap_or_else(|| table(&state));
        if let Some(all) = first {
            let voters: Vec<_> = all.iter().map(|member| member.id).collect();
            state.bootstrap(&all, node::first_conf_state(&voters));
        }
        if !identity.initialised {
            identity.initialised = true;
            datadir::write_identity(&machine.disk.folder(ROOT), &identity).map_err(|_| Died)?;
            machine.initialised = true;
        }
        let reader = log.reader();
        let start = node::fit(&recovered, |index| reader.term(index), facts(&state)).expect("log and state fit");
        let driver =
            Driver::new(driver_config(machine, seed), &start, log.reader()).expect("raft starts from what was on disk");
        let seen = seen(machine, &recovered, &reader, start.applied);
        let unfinished = state.unfinished().is_some();
        let torn = recovered.torn.is_some();
        let applied = start.applied;
        let healed = healed.then(|| node::recovered(&all, machine.id, &recovered));
        let identity = Identity { cluster: identity.cluster, member: identity.member, boot: machine.boots };
        let member = Member::new(Parts {
            identity,
            driver,
            log,
            state,
            engine,
            staging,
            applied,
            chunk_bytes,
            level: machine.level,
        });
        Ok(StartedMember { member, torn, unfinished, reinstalled, first: is_first, healed, seen })
    }
}

fn table(state: &State) -> Vec<MemberRecord> {
    members::all(&state.read_view().view)
}

/// `Opening::claim`, of a machine that was added: what its folder knows of who it is to be. None: it ran before.
pub(super) fn claim(machine: &Machine) -> Result<Option<Option<(MemberId, u64)>>, Died> {
    match datadir::read_identity(&machine.disk.folder(ROOT)) {
        Ok(None) => Ok(Some(None)),
        Ok(Some(identity)) if identity.initialised => Ok(None),
        Ok(Some(identity)) => Ok(Some(Some((identity.member, identity.incarnation)))),
        Err(datadir::IdentityError::Failed(..)) => Err(Died),
        Err(other) => panic!("m{}: the identity is refused: {other:?}", machine.id),
    }
}

/// `Opening::found`: an empty folder becomes that of a member that the cluster waits for.
pub(super) fn found(machine: &Machine, cluster: ClusterId, member: MemberId, drawn: u64) -> Result<(), Died> {
    let identity = datadir::Identity::new(cluster, member, drawn.max(1));
    datadir::write_identity(&machine.disk.folder(ROOT), &identity).map_err(|_| Died)
}

/// The identity in the member's folder, which is founded if it is empty.
fn identity(machine: &mut Machine, line: StartLine<'_>) -> Result<datadir::Identity, Died> {
    let root = machine.disk.folder(ROOT);
    let identity = match datadir::read_identity(&root) {
        Ok(Some(identity)) => identity,
        Ok(None) => {
            let identity = datadir::Identity::new(line.cluster, machine.id, line.drawn.max(1));
            datadir::write_identity(&root, &identity).map_err(|_| Died)?;
            identity
        }
        Err(datadir::IdentityError::Failed(..)) => return Err(Died),
        Err(other) => panic!("m{}: the identity is refused: {other:?}", machine.id),
    };
    // As `DataDir::open` does: who died between a rename and its sync left a file that is seen, and that a power loss takes.
    root.sync_dir().map_err(|_| Died)?;
    machine.incarnation = identity.incarnation;
    machine.initialised = identity.initialised;
    Ok(identity)
}

/// `node::start::take_up`.
fn take_up(
    machine: &Machine,
    first: &[MemberRecord],
    state: &mut State,
    staging: &mut Staging<SimFolder>,
) -> Result<Whole, Ailment> {
    let id = machine.id;
    let (log, recovered) = match LogStore::open(machine.disk.folder(FOLDER), machine.log_options()) {
        Ok(opened) => opened,
        Err(OpenError::Failed(_)) => return Err(Ailment::Died),
        Err(OpenError::Rotten(rotten)) => return Err(Ailment::Log(rotten.to_string())),
        Err(other) => panic!("m{id}: the log is refused: {other}"),
    };
    let curable = |mismatch: Mismatch| match mismatch {
        Mismatch::LogShort { .. } | Mismatch::Hole { .. } => Ailment::Log(mismatch.to_string()),
        Mismatch::StateLost => Ailment::State(mismatch.to_string()),
        other => panic!("m{id}: log and state do not fit: {other}"),
    };
    let reinstalled = node::install_due(&recovered, &facts(state), staging.staged());
    if reinstalled {
        let meta = staging.staged().expect("it is due").clone();
        Install::new(staging, &meta).finish(staging, state).map_err(|_| Ailment::Died)?;
    }
    staging.discard_applied(state.applied().0)?;
    let may = node::may_bootstrap(machine.initialised, &recovered, &facts(state)).map_err(curable)?;
    if !may {
        let reader = log.reader();
        node::fit(&recovered, |index| reader.term(index), facts(state)).map_err(curable)?;
    }
    let first = may.then(|| first.to_vec());
    Ok(Whole { log, recovered, first, reinstalled, healed: false })
}

impl Machine {
    pub(super) fn log_options(&self) -> LogOptions {
        LogOptions { log_id: self.incarnation, must_exist: self.initialised, ..LOG }
    }
}

fn driver_config(machine: &Machine, seed: u64) -> DriverConfig {
    let forgetful = FeedConfig { keep_bytes: 0, piece_entries: 4 };
    DriverConfig {
        member: machine.id,
        boot: machine.boots,
        heartbeat_ms: 100,
        election_ms: ELECTION_MS,
        proposal_timeout_ms: TIMEOUT_MS,
        feed: if machine.forgetful { forgetful } else { FeedConfig::default() },
        elections: Elections { early: false, pre_vote: true },
        seed,
    }
}

fn facts(state: &State) -> StateFacts {
    StateFacts { applied: state.applied(), unfinished: state.unfinished(), conf_state: state.conf_state().to_vec() }
}

fn seen(machine: &Machine, recovered: &Recovered, reader: &LogReader<SimFolder>, applied: LogIndex) -> Started {
    let HardState { term, vote, .. } = recovered.hard_state;
    let log = if recovered.first <= recovered.last {
        let read = reader.read(recovered.first, recovered.last.next(), u64::MAX);
        read.expect("a log that was just opened").iter().map(slot).collect()
    } else {
        Vec::new()
    };
    Started { member: machine.id, incarnation: machine.incarnation, term, vote, base: recovered.base, log, applied }
}
