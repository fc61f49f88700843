//! `member`: lists and changes the cluster's members.

use conclave_wire::{
    conclave::admin::v1::{self as admin, admin_client::AdminClient},
    etcdserverpb::{self as pb, cluster_client::ClusterClient},
};

use crate::{
    arguments::serializable,
    cli::{Globals, Member, uint64_in},
    client::{Client, Deadline, Fault, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, Printable, emit, quote},
};

pub(super) async fn run(globals: &Globals, command: Member) -> Result<(), Failure> {
    match command {
        Member::Add { args, peer_urls, learner, read_replica } => {
            add(globals, &args, &peer_urls, learner, read_replica).await
        }
        Member::Remove { args } => remove(globals, &args).await,
        Member::Update { args, peer_urls } => update(globals, &args, &peer_urls).await,
        Member::List { consistency } => {
            let linearizable = !serializable(&consistency)?;
            let invocation = Invocation::new(globals)?;
            let mut client = invocation.client();
            let deadline = client.deadline();
            let response = list(&mut client, deadline, linearizable).await?;
            invocation.print(&Printable::MemberList(response))
        }
        Member::Promote { args } => promote(globals, &args).await,
    }
}

/// All members, as one of them knows them.
pub(super) async fn list(
    client: &mut Client,
    deadline: Deadline,
    linearizable: bool,
) -> Result<pb::MemberListResponse, Fault> {
    rpc!(client, by deadline, Repeat::Yes, ClusterClient.member_list, pb::MemberListRequest { linearizable })
}

/// The IDs of the read replicas. etcd has none.
pub(super) async fn read_replicas(client: &mut Client) -> Result<Vec<u64>, Fault> {
    match rpc!(*client, Repeat::Yes, AdminClient.read_replicas, admin::ReadReplicasRequest::default()) {
        Err(Fault::Status(status)) if status.code() == tonic::Code::Unimplemented => Ok(Vec::new()),
        response => Ok(response?.ids),
    }
}

pub(super) fn parse_id(args: &[String]) -> Result<u64, Failure> {
    let [text] = args else { return Err(Failure::bad_args("member ID is not provided")) };
    uint64_in(text, 16)
        .map_err(|reason| Failure::bad_args(format!("bad member ID arg ({reason}), expecting ID in Hex")))
}

fn urls(text: &str) -> Result<Vec<String>, Failure> {
    if text.is_empty() {
        return Err(Failure::bad_args("member peer urls not provided").hint("Give --peer-urls=http://HOST:2380"));
    }
    Ok(text.split(',').map(str::to_owned).collect())
}

/// Validates a peer URL locally, as etcd's client does.
fn check_peer_url(url: &str) -> Result<(), Failure> {
    let fail = |reason: &str| Err(Failure::new(code::ERROR, format!("{reason}: {url}")));
    let Some((scheme, rest)) = url.trim().split_once("://") else {
        return fail("URL scheme must be http, https, unix, or unixs");
    };
    match scheme {
        "unix" | "unixs" => Ok(()),
        "http" | "https" => {
            let authority = rest.split('/').next().unwrap_or_default();
            let port = authority.rsplit_once(':').map(|(_, port)| port);
            // A bracket means that the last colon was inside an IPv6 address.
            if port.is_none_or(|port| port.contains(']')) {
                return fail("URL address does not have the form \"host:port\"");
            }
            if rest.contains('/') { fail("URL must not contain a path") } else { Ok(()) }
        }
        _ => fail("URL scheme must be http, https, unix, or unixs"),
    }
}

async fn add(
    globals: &Globals,
    args: &[String],
    peer_urls: &str,
    learner: bool,
    read_replica: bool,
) -> Result<(), Failure> {
    let name = match args {
        [] => return Err(Failure::bad_args("member name not provided")),
        [name] => name,
        _ => {
            let urls = args.iter().filter(|arg| arg.to_lowercase().starts_with("http"));
            let meant: String = urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
            return Err(Failure::bad_args(format!("too many arguments{meant}")));
        }
    };
    // The name is printed below in settings that get pasted into a shell.
    if name.contains(|c: char| c.is_control() || "$`\"\\".contains(c)) {
        return Err(Failure::bad_args("a member name must not contain control characters, $, `, \" or \\"));
    }

    let request = pb::MemberAddRequest { peer_ur_ls: urls(peer_urls)?, is_learner: learner };
    let invocation = Invocation::new(globals)?;
    request.peer_ur_ls.iter().try_for_each(|url| check_peer_url(url))?;
    let response = if read_replica {
        let request = admin::AddReadReplicaRequest { peer_urls: request.peer_ur_ls };
        rpc!(invocation.client(), Repeat::No, AdminClient.add_read_replica, request)?
    } else {
        rpc!(invocation.client(), Repeat::No, ClusterClient.member_add, request)?
    };

    if invocation.printer.format != Format::Simple {
        return invocation.print(&Printable::MemberAdd(response));
    }
    let id = response.member.as_ref().map_or(0, |member| member.id);
    if read_replica {
        let cluster = response.header.unwrap_or_default().cluster_id;
        emit(format!("Member {id:16x} added as read replica to cluster {cluster:16x}\n").as_bytes())?;
    } else {
        invocation.print(&Printable::MemberAdd(response.clone()))?;
    }

    // Print the settings for starting the new member.
    let initial_entries = |member: &pb::Member| {
        let name = if member.id == id { name.clone() } else { member.name.clone() };
        member.peer_ur_ls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>()
    };
    // These lines get pasted into a shell, and other members chose their own names.
    let quote = |text: &[u8]| quote(text).replace('$', "\\$").replace('`', "\\`");
    let cluster: Vec<_> = response.members.iter().flat_map(initial_entries).collect();
    emit(
        format!(
            "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
            quote(name.as_bytes()),
            quote(cluster.join(",").as_bytes()),
            quote(peer_urls.as_bytes())
        )
        .as_bytes(),
    )
}

async fn remove(globals: &Globals, args: &[String]) -> Result<(), Failure> {
    let id = parse_id(args)?;
    let invocation = Invocation::new(globals)?;
    let response = rpc!(invocation.client(), Repeat::No, ClusterClient.member_remove, pb::MemberRemoveRequest { id })?;
    invocation.print(&Printable::MemberRemove(id, response))
}

async fn update(globals: &Globals, args: &[String], peer_urls: &str) -> Result<(), Failure> {
    let id = parse_id(args)?;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls(peer_urls)? };
    let invocation = Invocation::new(globals)?;
    let response = rpc!(invocation.client(), Repeat::No, ClusterClient.member_update, request)?;
    invocation.print(&Printable::MemberUpdate(id, response))
}

async fn promote(globals: &Globals, args: &[String]) -> Result<(), Failure> {
    let id = parse_id(args)?;
    let invocation = Invocation::new(globals)?;
    let response =
        rpc!(invocation.client(), Repeat::No, ClusterClient.member_promote, pb::MemberPromoteRequest { id })?;
    invocation.print(&Printable::MemberPromote(id, response))
}
