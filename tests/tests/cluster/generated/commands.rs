//! Every kind of command, applied directly. This skips the API's validation and reaches membership and authentication.

use anyhow::{Context, Result, ensure};
use conclave_state::{
    members::{Configuration, Member},
    state::{self, Committed, Recipients, State},
};
use conclave_storage::{
    engine::Engine,
    types::{LogIndex, MemberId, Term},
};
use conclave_wire::{
    DESCRIPTORS,
    conclave::raft::v1::{Caller, Command, Entry, Header, RequestId, command::Kind},
};
use prost::Message as _;
use prost_reflect::DescriptorPool;

use super::messages::Generator;

const NAMES: &[&str] = &["root", "root", "ann"];

fn member(recipients: Recipients) -> State {
    let (mut state, ids) = (State::open(Engine::memory()), [1, 2, 3].map(MemberId));
    let members = ids.map(|id| Member::initial(id, vec![id.to_string()]));
    state.bootstrap(&members, Configuration::of_voters(&ids).encode().into());
    state.set_recipients(recipients);
    state.set_watched(matches!(recipients, Recipients::All));
    state
}

fn generate(generator: &mut Generator, pool: &DescriptorPool) -> Result<Option<Kind>> {
    let name = generator.pick(&["conclave.raft.v1.Command", "conclave.raft.v1.Command", "etcdserverpb.TxnRequest"]);
    let bytes = generator.encoded(&pool.get_message_by_name(name).context(name)?);
    Ok(if name.ends_with("Command") {
        Command::decode(bytes)?.kind
    } else {
        prost::Message::decode(bytes).ok().map(Kind::Txn)
    })
}

/// Returns the number of revisions that the commands made.
fn run(seed: u64, pool: &DescriptorPool) -> Result<i64> {
    let mut generator = Generator::new(seed, NAMES);
    let (mut log, mut previous) = (Vec::new(), None);
    while log.len() < 250 {
        let repeated = previous.take().filter(|_| generator.pick(&[true, false, false, false]));
        let Some(kind) = repeated.or(generate(&mut generator, pool)?) else { continue };
        let header = Header {
            required_level: generator.pick(&[1, state::LEVEL]),
            request_id: Some(RequestId::default()),
            idempotency_key: generator.pick(&[String::new(), (log.len() / 3).to_string()]).into(),
            caller: Some(Caller { user: generator.pick(NAMES).to_owned(), auth_revision: u64::MAX }),
            proposer_term: 1,
            ..Header::default()
        };
        let membership = state::changes_membership(&kind);
        previous = Some(kind);
        let entry = Entry { header: Some(header), command: Some(Command { kind: previous.clone() }) };
        let entry = Some(state::decode_entry(entry.encode_to_vec().into())?);
        log.push(Committed { index: LogIndex(log.len() as u64 + 1), term: Term(1), entry, membership });
    }
    let limited = Recipients::Local { member: MemberId(0), boot: 0, max_bytes: 1, now_ms: || 0 };
    let mut results = Vec::new();
    for (recipients, batch) in [(Recipients::All, 1), (limited, 7), (Recipients::None, log.len())] {
        let (mut state, mut digests) = (member(recipients), Vec::new());
        for entries in log.chunks(batch) {
            digests.extend(state.apply(entries.to_vec())?.iter().map(|applied| applied.digest));
        }
        results.push((state::hash(&state.published())?, digests));
    }
    ensure!(results.iter().all(|result| *result == results[0]), "the members differ");
    let ((_, revision), _) = results[0];
    Ok(revision.0 - 1)
}

fn run_seeds(seeds: std::ops::Range<u64>) -> Result<()> {
    let (pool, mut revisions) = (DescriptorPool::decode(DESCRIPTORS)?, 0);
    for seed in seeds {
        eprintln!("seed {seed}");
        revisions += run(seed, &pool)?;
    }
    ensure!(revisions > 50, "only {revisions} commands changed keys");
    Ok(())
}

#[test]
fn any_command_has_the_same_effect_on_all_members() -> Result<()> {
    run_seeds(0..12)
}

#[test]
#[ignore = "long: 50,000 commands"]
fn members_agree_over_many_more_seeds() -> Result<()> {
    run_seeds(12..212)
}
