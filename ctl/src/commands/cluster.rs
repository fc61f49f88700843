//! `cluster`: Conclave's admin commands. Output is for people; safety checks also set the exit code.

use std::time::{Duration, Instant};

use conclave_wire::{
    conclave::admin::v1::{self as admin, admin_client::AdminClient},
    etcdserverpb::{self as pb, cluster_client::ClusterClient},
};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};

use super::{endpoint, member};
use crate::{
    cli::{Cluster, Globals},
    client::{Client, Endpoint, Fault, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, draw, emit, escaped, warn},
    server_error::{Kind, ServerError},
};

pub(super) async fn run(globals: &Globals, command: Cluster) -> Result<(), Failure> {
    match command {
        Cluster::Progress => progress(&invocation(globals)?).await,
        Cluster::CanRemove { args } => {
            let id = member::parse_id(&args)?;
            let invocation = invocation(globals)?;
            let mut leader = connect_to_leader(&invocation).await?;
            require_safe(
                rpc!(leader, Repeat::Yes, AdminClient.can_remove, admin::CanRemoveRequest { id })?,
                id,
                "removed",
            )
        }
        Cluster::CanStop { args } => {
            let id = member::parse_id(&args)?;
            let invocation = invocation(globals)?;
            let mut leader = connect_to_leader(&invocation).await?;
            let expiry = find_expired_certificate(&invocation, &mut leader, id).await?;
            // The quorum changes faster than certificates, so it is checked last.
            let mut verdict = rpc!(leader, Repeat::Yes, AdminClient.can_stop, admin::CanStopRequest { id })?;
            if let Some(reason) = expiry.filter(|_| verdict.allowed) {
                verdict = admin::Verdict { allowed: false, reason, ..verdict };
            }
            require_safe(verdict, id, "stopped")
        }
        Cluster::Replace { args } => match args.as_slice() {
            [name] => replace_in_place(&invocation(globals)?, name).await,
            _ => replace(globals, &args).await,
        },
        Cluster::Certificates => certificates(&invocation(globals)?).await,
        Cluster::Drain { undo } => drain(&invocation(globals)?, undo).await,
    }
}

/// Reads the settings of a command whose output is only for people.
pub(super) fn invocation(globals: &Globals) -> Result<Invocation, Failure> {
    let invocation = Invocation::new(globals)?;
    if invocation.printer.format == Format::Simple {
        return Ok(invocation);
    }
    Err(invocation.printer.format.not_supported())
}

/// How long to look for a leader: an election with etcd's timers takes a second or two.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Connects to the leader, found through any endpoint. Only the leader knows the followers' progress.
async fn connect_to_leader(invocation: &Invocation) -> Result<Client, Failure> {
    let until = Instant::now() + ELECTION_TIMEOUT;
    loop {
        let whole_cluster = true;
        let mut targets = endpoint::targets(invocation, whole_cluster).await?;
        // Behind forwarded ports, only the given endpoints are reachable.
        for given in &invocation.config.targets {
            if targets.iter().all(|listed| listed.place != given.place) {
                targets.push(given.clone());
            }
        }
        // Ask all members at once, so that a failed one does not cost its timeout.
        let mut candidates: FuturesUnordered<_> =
            targets.into_iter().map(|target| keep_if_leader(endpoint::member_client(invocation, target))).collect();
        while let Some(candidate) = candidates.next().await {
            if let Some(leader) = candidate {
                return Ok(leader);
            }
        }
        if Instant::now() >= until {
            return Err(Failure::new(code::ERROR, "no member reports being the leader")
                .hint("`conclavectl status` shows the state of each member.")
                .hint("If the leader is unreachable from here, add an address that reaches it to --endpoints."));
        }
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
}

async fn keep_if_leader(mut client: Client) -> Option<Client> {
    let deadline = client.deadline();
    let status = endpoint::status(&mut client, deadline).await.ok()?;
    (status.leader != 0 && status.header.unwrap_or_default().member_id == status.leader).then_some(client)
}

async fn progress(invocation: &Invocation) -> Result<(), Failure> {
    let mut leader = connect_to_leader(invocation).await?;
    let response = rpc!(leader, Repeat::Yes, AdminClient.progress, admin::ProgressRequest {})?;
    let replicas = member::read_replicas(&mut leader).await?;

    let word_if = |condition: bool, word: &str| if condition { word.to_owned() } else { String::new() };
    let row = |member: &admin::MemberProgress| {
        let is_replica = replicas.contains(&member.id);
        let non_voter = if is_replica { "read replica" } else { "learner" };
        vec![
            format!("{:x}", member.id),
            if member.voter { "voter" } else { non_voter }.to_owned(),
            word_if(member.leader, "leads"),
            member.match_index.to_string(),
            member.lag.to_string(),
            if member.alive { "alive" } else { "SILENT" }.to_owned(),
            word_if(!member.voter && !is_replica && member.ready, "ready"),
        ]
    };
    let rows: Vec<_> = response.members.iter().map(row).collect();
    emit(draw(&["ID", "ROLE", "LEADER", "MATCH INDEX", "LAG", "ACTIVITY", "PROMOTION"], &rows).as_bytes())
}

/// Describes a certificate that would keep the running member `id` from coming back: any of its own, or the peer
/// certificate of a voter. The leader knows only its own, and open connections outlast their certificates.
async fn find_expired_certificate(
    invocation: &Invocation,
    leader: &mut Client,
    id: u64,
) -> Result<Option<String>, Failure> {
    let progress = rpc!(*leader, Repeat::Yes, AdminClient.progress, admin::ProgressRequest {})?;
    let is_alive = |id: u64| progress.members.iter().any(|member| member.id == id && member.alive);
    if !is_alive(id) {
        return Ok(None);
    }

    let deadline = leader.deadline();
    let mut members = member::list(leader, deadline, /* linearizable */ false).await?.members;
    members.retain(|member| is_alive(member.id) && (member.id == id || !member.is_learner));
    let expired = join_all(members.iter().map(|member| ports_with_expired_certificates(invocation, member))).await;
    Ok(members.iter().zip(expired).find_map(|(member, ports)| {
        let port = ports.into_iter().find(|port| member.id == id || matches!(port.as_str(), "peer" | "members"))?;
        Some(format!(
            "it could not rejoin, because the {port} certificate of {:?} has expired; renew it first",
            member.name
        ))
    }))
}

async fn ports_with_expired_certificates(invocation: &Invocation, member: &pb::Member) -> Vec<String> {
    let targets: Vec<_> = member.client_ur_ls.iter().filter_map(|url| Endpoint::parse(url).ok()).collect();
    if targets.is_empty() {
        return Vec::new();
    }
    let mut client = Client::new(invocation.config.with_targets(targets));
    match rpc!(client, Repeat::Yes, AdminClient.info, admin::InfoRequest {}) {
        Ok(info) => info.expired_certificates,
        Err(fault) => {
            warn(format_args!("cannot check the certificates of {:?}: {}", member.name, fault.text()));
            Vec::new()
        }
    }
}

fn require_safe(response: admin::Verdict, id: u64, action: &str) -> Result<(), Failure> {
    let noun = if response.healthy == 1 { "voter" } else { "voters" };
    let verb = if response.needed == 1 { "is" } else { "are" };
    let voters = format!("{} {noun} would be healthy, {} {verb} needed", response.healthy, response.needed);
    if response.allowed {
        return emit(format!("Member {id:16x} may be {action}: {voters}\n").as_bytes());
    }
    Err(Failure::new(code::ERROR, format!("member {id:x} must not be {action} now: {} ({voters})", response.reason)))
}

async fn replace(globals: &Globals, args: &[String]) -> Result<(), Failure> {
    let [old, new] = args else {
        return Err(Failure::bad_args(
            "cluster replace needs 2 arguments: the id of the old member and of the new one",
        )
        .hint("For a member that has lost its data, give only its name."));
    };
    let old_id = member::parse_id(std::slice::from_ref(old))?;
    let new_id = member::parse_id(std::slice::from_ref(new))?;
    let invocation = invocation(globals)?;
    let request = admin::ReplaceRequest { old_id, new_id };
    let response = rpc!(invocation.client(), Repeat::No, AdminClient.replace, request)?;

    let name = |member: &pb::Member| format!("{:x} {}\n", member.id, escaped(&member.name));
    let members: String = response.members.iter().map(name).collect();
    emit(format!("Member {new_id:16x} has replaced {old_id:16x}. The members are\n{members}").as_bytes())
}

/// Gives a voter that has lost its data a new ID at the same peer URLs. The new member votes only once it has joined.
async fn replace_in_place(invocation: &Invocation, name: &str) -> Result<(), Failure> {
    /// A member adds a voter only after its connections have been stable for five seconds.
    const ADD_TIMEOUT: Duration = Duration::from_secs(30);

    let mut leader = connect_to_leader(invocation).await?;
    let deadline = leader.deadline();
    let members = member::list(&mut leader, deadline, /* linearizable */ true).await?.members;
    let named: Vec<_> = members.iter().filter(|member| member.name == name && !member.is_learner).collect();
    let [lost] = named.as_slice() else {
        return Err(Failure::bad_args(format!("{} voters are named {name:?}", named.len()))
            .hint("Give the name of one voter, or 2 arguments: the old ID and that of a learner."));
    };
    let progress = rpc!(leader, Repeat::Yes, AdminClient.progress, admin::ProgressRequest {})?;
    if progress.members.iter().any(|member| member.id == lost.id && member.alive) {
        return Err(Failure::new(code::ERROR, format!("member {name:?} is running, so it was not replaced")));
    }

    rpc!(leader, Repeat::No, ClusterClient.member_remove, pb::MemberRemoveRequest { id: lost.id })?;
    let until = Instant::now() + ADD_TIMEOUT;
    loop {
        let request = pb::MemberAddRequest { peer_ur_ls: lost.peer_ur_ls.clone(), is_learner: false };
        match rpc!(leader, Repeat::No, ClusterClient.member_add, request) {
            Ok(_) => break,
            Err(fault) if fault.is(Kind::Unhealthy) && Instant::now() < until => {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
            Err(fault) => {
                let urls = lost.peer_ur_ls.join(",");
                let hint = format!("The old member was removed. Add a member with the peer URLs {}.", escaped(&urls));
                return Err(Failure::from(fault).hint(hint));
            }
        }
    }
    emit(format!("Member {name} was replaced, and can now join with an empty data directory\n").as_bytes())
}

async fn drain(invocation: &Invocation, undo: bool) -> Result<(), Failure> {
    let [target] = invocation.config.targets.as_slice() else {
        return Err(Failure::bad_args("cluster drain needs one endpoint: the member to drain"));
    };
    let mut client = endpoint::member_client(invocation, target.clone());
    let response = rpc!(client, Repeat::No, AdminClient.drain, admin::DrainRequest { undo })?;

    let id = response.header.unwrap_or_default().member_id;
    let has_other_leader = response.leader != 0 && response.leader != id;
    if !undo && !has_other_leader && has_other_voters(&mut client, id).await? {
        return Err(Failure::new(
            code::ERROR,
            format!("member {id:x} is drained, but no other member leads the cluster"),
        )
        .hint("Check the other voters before you stop it. Then repeat this command, or end the drain with --undo."));
    }

    let leader_text = if response.leader == 0 {
        "the leader is unknown".to_owned()
    } else {
        format!("the leader is {:x}", response.leader)
    };
    let state = if undo { "serves clients again" } else { "is ready to be stopped" };
    emit(format!("Member {id:16x} {state}; {leader_text}\n").as_bytes())
}

async fn has_other_voters(client: &mut Client, id: u64) -> Result<bool, Fault> {
    let deadline = client.deadline();
    let members = member::list(client, deadline, /* linearizable */ false).await?.members;
    Ok(members.iter().any(|member| member.id != id && !member.is_learner))
}

async fn certificates(invocation: &Invocation) -> Result<(), Failure> {
    let mut rows = Vec::new();
    let mut warnings = String::new();
    for target in invocation.config.targets.clone() {
        let mut client = endpoint::member_client(invocation, target);
        let response = rpc!(client, Repeat::Yes, AdminClient.certificates, admin::CertificatesRequest {})?;
        for certificate in response.certificates {
            let expiry = chrono::DateTime::from_timestamp(certificate.not_after, 0);
            let expiry = expiry.map_or_else(String::new, |expiry| expiry.format("%Y-%m-%d %H:%M UTC").to_string());
            let fingerprint: Vec<_> = certificate.sha256.iter().map(|byte| format!("{byte:02X}")).collect();
            // An authority is a CA that the member trusts. `door` names the port that uses the certificate.
            let usage = if certificate.authority { "trusted" } else { "shown" };
            // `trouble` is the error from reloading the files, or empty.
            if !certificate.trouble.is_empty() && !certificate.authority {
                warnings += &format!(
                    "{} {}: cannot load the current certificate files: {}\n",
                    client.endpoint(),
                    certificate.door,
                    escaped(&certificate.trouble)
                );
            }
            let row = [
                client.endpoint(),
                &certificate.door,
                usage,
                &certificate.subject,
                &expiry,
                &certificate.file,
                &fingerprint.join(":"),
            ];
            rows.push(row.map(str::to_owned).to_vec());
        }
    }

    let table = draw(&["ENDPOINT", "PORT", "USE", "SUBJECT", "VALID UNTIL", "FILE", "SHA256"], &rows);
    emit((table + &warnings).as_bytes())
}
