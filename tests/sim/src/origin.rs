//! Creates the data directories of a cluster that was restored or recovered by force.
//!
//! A former cluster commits random writes, which the checker follows. Each initial member then gets that state through the
//! steps that both offline tools end with: `State::rebootstrap`, an empty log, and an identity with an origin. Their backup
//! files and markers need a real file system, and are not simulated.

use conclave_node::datadir::{self, Identity, OriginKind, write_identity};
use conclave_replica::{
    log::{EntryKind, LogEntry, LogStore},
    raft::core::first_conf_state,
};
use conclave_state::{
    alarm,
    bump::{Bump, FIXED_AMOUNT},
    members::{self, Member},
    state::{BootstrapParams, LEVEL},
};
use conclave_storage::{
    engine::Engine,
    types::{MemberId, Term},
};
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};
use prost::Message as _;
use rand::RngExt;

use super::{
    commands,
    member::{DIR, SEGMENT_BYTES},
    observation::Observation,
    oracle::{ORACLE, Oracle, outcome},
    situation::Origin,
    volume::ROOT,
    world::World,
};

/// The former cluster's only member. No machine has this ID.
const FORMER_MEMBER: MemberId = MemberId(u64::MAX);
const FORMER_TERM: Term = Term(7);
const MAX_FORMER_WRITES: usize = 100;

/// A former cluster's state, and how the initial members' data directories were made from it.
#[derive(Clone)]
pub(super) struct Backup {
    former_log: Vec<LogEntry>,
    params: BootstrapParams,
    origin: datadir::Origin,
}

fn former_members() -> Vec<Member> {
    vec![Member::initial(FORMER_MEMBER, vec!["http://former:2380".to_owned()])]
}

fn bootstrap_former_cluster(engine: Engine) -> Oracle {
    Oracle::with_engine(engine, &former_members(), first_conf_state(&[FORMER_MEMBER]))
}

impl World {
    /// Gives the checker and the initial members the state that the cluster begins with.
    pub(super) fn create_cluster(&mut self) {
        let kind = match self.options.origin() {
            Origin::Restored => OriginKind::Restored { snapshot: format!("{:064x}", self.seed) },
            Origin::Recovered => OriginKind::Recovered,
            Origin::Fresh | Origin::Upgraded | Origin::Replaced => {
                return self.observe(&Observation::Bootstrapped(self.first.clone()));
            }
            Origin::Converted => unreachable!("the simulator draws no conversion"),
        };

        let former_log = self.run_former_cluster();
        let revision = self.oracle.state.read_view().position.revision;
        let bump = if self.rng.random() { Bump::By(FIXED_AMOUNT) } else { Bump::By(0) };
        let params = BootstrapParams { members: self.first.clone(), bump };
        self.oracle.state.rebootstrap(&params);
        self.observe(&Observation::Rebootstrapped(params.clone()));

        let (index, term) = self.oracle.state.applied();
        let position = self.oracle.state.read_view().position;
        let origin = datadir::Origin {
            how: kind,
            cluster: members::cluster_id(&[FORMER_MEMBER]),
            index,
            term,
            revision,
            began: position.revision,
            compacted: position.compacted,
            bumps_to_clock: false,
            unix_seconds: 0,
            by: String::new(),
        };
        self.trace(format_args!("the cluster begins after entry {index}, at revision {}", origin.began));
        self.counts.rebootstraps += 1;
        let backup = Backup { former_log, params, origin };
        for machine in 0..self.machines.len() {
            self.write_data_dir(machine, &backup);
        }
        self.backup = (backup.origin.how != OriginKind::Recovered).then_some(backup);
    }

    /// An initial member has lost its disk. Its start script usually restores the same backup again.
    pub(super) fn restore_again(&mut self, index: usize) {
        if let Some(backup) = self.backup.clone().filter(|_| index < self.first.len() && self.rng.random_ratio(7, 8)) {
            self.trace(format_args!("m{} is restored again", index + 1));
            self.write_data_dir(index, &backup);
        }
    }

    /// Returns the former cluster's log. It ends with an alarm, which the new cluster must not inherit.
    fn run_former_cluster(&mut self) -> Vec<LogEntry> {
        self.oracle = bootstrap_former_cluster(Engine::memory());
        self.observe(&Observation::Bootstrapped(former_members()));

        let member = FORMER_MEMBER.0;
        let version = entry::MemberVersion { member, level: LEVEL, ..Default::default() };
        let mut log = vec![
            self.commit_in_former_cluster(Kind::MemberVersion(version)),
            self.commit_in_former_cluster(Kind::AgreedLevel(entry::AgreedLevel { level: LEVEL })),
        ];
        for _ in 0..self.rng.random_range(0..=MAX_FORMER_WRITES) {
            let unique = self.number();
            let revision = self.checker.committed().position().revision;
            let command = commands::random(&mut self.rng, &mut self.leases, unique, revision);
            log.push(self.commit_in_former_cluster(command));
        }

        while self.options.users && !self.checker.committed().auth().enabled {
            let command = self.change_permissions();
            log.push(self.commit_in_former_cluster(command));
        }

        let no_space = entry::Alarm { r#type: alarm::Kind::NO_SPACE.0, member, raised: true };
        log.push(self.commit_in_former_cluster(Kind::Alarm(no_space)));
        log
    }

    fn commit_in_former_cluster(&mut self, command: Kind) -> LogEntry {
        let header = entry::Header { proposer_term: FORMER_TERM.0, ..Default::default() };
        let proposal = entry::Entry { header: Some(header), command: Some(entry::Command { kind: Some(command) }) };
        let logged = LogEntry {
            index: self.checker.committed().applied().next(),
            term: FORMER_TERM,
            kind: EntryKind::Normal,
            data: proposal.encode_to_vec().into(),
        };

        let applied = self.oracle.apply(&logged);
        let decided = self.oracle.decided(&logged, &applied, &applied, self.clocks());
        let slot = decided.slot;
        self.observe(&Observation::Decided(Box::new(decided)));
        self.observe(&Observation::Applied(ORACLE, slot, outcome(&applied)));
        logged
    }

    fn write_data_dir(&mut self, index: usize, Backup { former_log, params, origin }: &Backup) {
        let machine = &mut self.machines[index];
        let mut store = bootstrap_former_cluster(machine.engine.clone().into());
        for logged in former_log {
            store.apply(logged);
        }
        store.state.rebootstrap(params);

        let mut identity = Identity::new(self.cluster, machine.id, self.rng.random());
        let opened = LogStore::open(machine.disk.dir(DIR), identity.log_options(SEGMENT_BYTES));
        let (mut log, _) = opened.expect("the disk is new");
        log.start_after((origin.index, origin.term), origin.term).expect("the disk is new");

        // Restored members still have their first start before them. A recovered one has run.
        identity.initialised = origin.how == OriginKind::Recovered;
        identity.origin = Some(origin.clone());
        write_identity(&machine.disk.dir(ROOT), &identity).expect("the disk is new");

        machine.incarnation = identity.incarnation;
        machine.initialised = identity.initialised;
        machine.applied_to = origin.index;
    }
}
