//! `elect`: campaigns in an election, or follows its leader.

use std::ffi::OsString;

use conclave_client::Backoff;
use conclave_supervisor::Stop;
use conclave_wire::{
    etcdserverpb as pb,
    v3electionpb::{LeaderRequest, LeaderResponse, election_client::ElectionClient},
};

use super::locks;
use crate::{
    arguments::bytes,
    cli::{Elect, Globals},
    client::{Client, Deadline, Fault, Repeat, balancer, rpc},
    failure::Failure,
    holding::session::{Holder, warn_if_foreign},
    invocation::Invocation,
    print::{Printable, warn},
};

/// Seconds that a leader's lease lives at most after its last renewal, as in etcdctl.
const TTL_S: i64 = 60;

pub(super) async fn run(globals: &Globals, args: Elect) -> Result<(), Failure> {
    let listen = args.listen;
    let mut words = args.args.into_iter();
    match (words.next(), words.next(), words.next()) {
        (Some(_), None, None) if !listen => Err(Failure::bad_args("no proposal argument but -l not set")),
        (Some(name), None, None) => {
            let invocation = Invocation::new(globals)?;
            let mut stop = Stop::new()?;
            tokio::select! {
                ended = observe(&invocation, name) => ended,
                () = stop.requested() => Ok(()),
            }
        }
        (Some(_), Some(_), None) if listen => Err(Failure::bad_args("proposal given but -l is set")),
        (Some(name), Some(proposal), None) => campaign(&Invocation::new(globals)?, name, proposal).await,
        _ => Err(Failure::bad_args("elect takes one election name argument and an optional proposal argument")),
    }
}

async fn campaign(invocation: &Invocation, name: OsString, proposal: OsString) -> Result<(), Failure> {
    let mut holder = Holder::new(invocation, TTL_S).await?;
    let done = lead(invocation, &mut holder, name, proposal).await;
    holder.close().await;
    done
}

/// Waits to be elected, prints the leader's key, and leads until a signal arrives or the key is lost.
async fn lead(invocation: &Invocation, holder: &mut Holder, name: OsString, proposal: OsString) -> Result<(), Failure> {
    let name = bytes(name);
    let describe_holder = async |token| locks::describe_holder(invocation, &name, token).await;
    let (guard, found) = holder.acquire(&name, bytes(proposal), describe_holder).await?;
    invocation.print(&Printable::Get(found))?;
    holder.hold(&guard, "elect: session expired").await
}

/// Prints each leader until stopped, reconnecting as needed.
async fn observe(invocation: &Invocation, name: OsString) -> Result<(), Failure> {
    let mut client = invocation.client();
    let request = LeaderRequest { name: bytes(name) };
    let mut last = None;
    let mut backoff = Backoff::default();
    loop {
        client.connected(Deadline::NEVER).await?;
        // This stream cannot carry a ping, so behind a balancer it is replaced regularly.
        let replacement_due = balancer::overdue(client.may_be_balanced(), 0);
        let ended = tokio::select! {
            ended = follow(invocation, &mut client, &request, &mut last) => ended,
            () = replacement_due => continue,
        };

        let fault = match ended {
            Ok(()) => Fault::Status(tonic::Status::unavailable("the stream ended")),
            Err(ObserveError::Stream(fault)) => fault,
            Err(ObserveError::Output(failure)) => return Err(failure),
        };
        if !fault.is_unavailable() && !client.can_reauthenticate(&fault) {
            return Err(fault.into());
        }
        warn(format_args!("{}; reconnecting", fault.text()));
        tokio::join!(client.prepare_reconnect(&fault), backoff.wait());
    }
}

enum ObserveError {
    Stream(Fault),
    Output(Failure),
}

/// Prints the leaders of one stream. `last` holds the key and revision that were printed last.
async fn follow(
    invocation: &Invocation,
    client: &mut Client,
    request: &LeaderRequest,
    last: &mut Option<(bytes::Bytes, i64)>,
) -> Result<(), ObserveError> {
    let deadline = Deadline::NEVER;
    let leaders = rpc!(client, by deadline, Repeat::Yes, ElectionClient.observe, request.clone());
    let mut leaders = leaders.map_err(ObserveError::Stream)?;
    while let Some(LeaderResponse { header, kv }) = client
        .with_stream_failover(leaders.message())
        .await
        .map_err(|status| ObserveError::Stream(Fault::Status(status)))?
    {
        // A new stream starts with the current leader, which may already have been printed.
        let leader = kv.as_ref().map(|kv| (kv.key.clone(), kv.mod_revision));
        if leader != *last {
            *last = leader;
            // Every key under `NAME/` counts as a candidate. Warn if the leading key does not look like a candidate's.
            kv.iter().for_each(|kv| warn_if_foreign(&request.name, kv));
            let response = pb::RangeResponse { header, kvs: kv.into_iter().collect(), ..Default::default() };
            invocation.print(&Printable::Get(response)).map_err(ObserveError::Output)?;
        }
    }
    Ok(())
}
