//! Golden scripts that show Raft's steps in a readable notation.

use std::error::Error;

use conclave_storage::types::{LogIndex, MemberId};
use conclave_wire::conclave::raft::v1::{
    MemberAdd, MemberJoin, MemberPromote, MemberRemove, MemberReplace, command::Kind,
};
use goldenscript::{ArgumentConsumer, Command, Context};

use super::group::Group;
use crate::raft::{
    driver::Input,
    message::{Message, MessageKind},
    request::RequestToken,
};

struct Runner(Group);

/// A `name=number` argument.
fn number(args: &mut ArgumentConsumer<'_>, name: &str) -> Result<Option<u64>, Box<dyn Error>> {
    Ok(args.take_key(name).map(str::parse).transpose()?)
}

fn needed(args: &mut ArgumentConsumer<'_>, name: &str) -> Result<u64, Box<dyn Error>> {
    Ok(number(args, name)?.ok_or_else(|| format!("{name}?"))?)
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let group = &mut self.0;
        let id = number(&mut args, "n")?.unwrap_or(1);
        let out = match command.name.as_str() {
            "group" => {
                *group = Group::new(args.next_pos().ok_or("how many?")?.parse()?, 1);
                String::new()
            }
            "start" => group.start(id),
            "crash" => {
                group.stop(id);
                String::new()
            }
            // Makes all applied entries survive a crash.
            "flush" => {
                let member = group.member(id);
                member.flushed = member.applied.len();
                String::new()
            }
            "propose" => {
                let mut data = Vec::new();
                while let Some(text) = args.next_pos() {
                    data.push(text);
                }
                group.propose(id, &data)
            }
            "read" => {
                let mut tokens = Vec::new();
                while let Some(token) = args.next_pos() {
                    tokens.push(RequestToken(token.parse()?));
                }
                group.drive(id, vec![Input::Read(tokens)])
            }
            "persist" => {
                let batches = number(&mut args, "batches")?.map_or(usize::MAX, |count| count as usize);
                group.persist(id, batches)
            }
            "apply" => group.apply(id, usize::MAX),
            _ => return world(group, id, command.name.as_str(), args),
        };
        Ok(out)
    }
}

/// Runs commands for time, the network and leader notifications.
fn world(group: &mut Group, id: u64, name: &str, mut args: ArgumentConsumer<'_>) -> Result<String, Box<dyn Error>> {
    let out = match name {
        "tick" => group.tick(id, args.next_pos().map_or(Ok(1), str::parse)?),
        "later" => {
            group.now_ms += args.next_pos().ok_or("how many ms?")?.parse::<u64>()?;
            group.drive(id, vec![])
        }
        "deliver" => {
            if group.network.is_empty() {
                "nothing is under way\n".into()
            } else {
                group.deliver(0)
            }
        }
        "drop" => {
            group.network.clear();
            String::new()
        }
        // Duplicates every in-flight message.
        "repeat" => {
            group.network.extend(group.network.clone());
            String::new()
        }
        // Holds the in-flight messages of one link until `let-go`.
        "keep" => {
            let link = (needed(&mut args, "from")?, needed(&mut args, "to")?);
            let kept = group.network.extract_if(.., |message| (message.from.0, message.to.0) == link);
            group.delayed.extend(kept);
            String::new()
        }
        "let-go" => {
            group.network.append(&mut group.delayed);
            String::new()
        }
        // Makes a link drop all messages in one direction.
        "cut" => {
            group.cut.insert((needed(&mut args, "from")?, needed(&mut args, "to")?));
            String::new()
        }
        "heal" => {
            group.cut.clear();
            String::new()
        }
        "transfer" => group.drive(id, vec![Input::TransferLeader(MemberId(needed(&mut args, "to")?))]),
        "forget" => group.forget(id, needed(&mut args, "last")?),
        "abdicate" => group.drive(id, vec![Input::StepDown]),
        "missed" => group.drive(id, vec![Input::ConnectionRefused(MemberId(needed(&mut args, "member")?))]),
        "offers" => {
            let (member, last) = (MemberId(needed(&mut args, "from")?), LogIndex(needed(&mut args, "last")?));
            group.drive(id, vec![Input::PeerOffers { member, last }])
        }
        // Returns proposals as unsent, as the transport does after a disconnect.
        "bounce" => {
            let is_lost = |message: &mut Message| message.from.0 == id && message.kind == MessageKind::Propose;
            let lost = group.network.extract_if(.., is_lost).map(Input::Unsent);
            let lost: Vec<_> = lost.collect();
            group.drive(id, lost)
        }
        // Advances time on all members and prints the leader. Only cut links drop messages.
        "wait" => group.wait(args.next_pos().ok_or("how many ms?")?.parse()?),
        // Prints the reads confirmed since the last call.
        "confirmed" => group.reads_confirmed(),
        // The keys that each member has applied.
        "applied" => group.keys(),
        "settle" => group.settle(),
        name => return membership(group, id, name, args),
    };
    Ok(out)
}

/// Runs commands that change the membership.
fn membership(
    group: &mut Group,
    id: u64,
    name: &str,
    mut args: ArgumentConsumer<'_>,
) -> Result<String, Box<dyn Error>> {
    let out = match name {
        "newcomer" => {
            group.add_new_member();
            String::new()
        }
        "membership" => group.membership(id),
        "add" => {
            let (id_of, learner) = (needed(&mut args, "id")?, args.take_key("learner").is_some());
            let add = MemberAdd { id: id_of, learner, ..MemberAdd::default() };
            group.change(id, Kind::MemberAdd(add))
        }
        "remove" => group.change(id, Kind::MemberRemove(MemberRemove { id: needed(&mut args, "id")?, strict: false })),
        "join" => {
            let join = MemberJoin { id: needed(&mut args, "id")?, incarnation: 7, voter: true };
            group.change(id, Kind::MemberJoin(join))
        }
        "promote" => {
            let promote = MemberPromote { id: needed(&mut args, "id")?, ..MemberPromote::default() };
            group.change(id, Kind::MemberPromote(promote))
        }
        "replace" => {
            let (old, new) = (needed(&mut args, "old")?, needed(&mut args, "new")?);
            group.change(id, Kind::MemberReplace(MemberReplace { old, new, not_ready: false }))
        }
        name => return Err(format!("no such command: {name}").into()),
    };
    Ok(out)
}

fn run(name: &str) {
    let path = format!("{}/src/testscripts/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut Runner(Group::new(1, 1)), path).unwrap();
}

#[test]
fn followers_detect_a_dead_leader() {
    run("gone");
}

#[test]
fn a_sole_voter_commits_alone() {
    run("sole_voter");
}

#[test]
fn sole_voter_leads_again() {
    run("sole_voter_leads_again");
}

#[test]
fn a_member_resumes_after_restart() {
    run("restart");
}

#[test]
fn three_voters_elect_and_replicate() {
    run("three_voters");
}

#[test]
fn followers_forward_proposals() {
    run("forwarding");
}

#[test]
fn leadership_can_be_transferred() {
    run("leadership");
}

#[test]
fn a_lost_log_tail_is_handled() {
    run("lost_tail");
}

#[test]
fn the_leader_confirms_reads() {
    run("reads");
}

#[test]
fn members_are_added_and_removed() {
    run("membership");
}

#[test]
fn the_last_voter_stays() {
    run("one_stays");
}
