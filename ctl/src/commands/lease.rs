//! `lease`: grants, revokes, lists and renews leases.
//!
//! [`Repeat`] says whether a call with an unknown outcome may be retried. `Failure::within` wraps an error's text in
//! context.

use std::time::Duration;

use conclave_wire::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    cli::{Globals, Lease, int64_in},
    client::{Client, Deadline, Fault, Repeat, rpc, stub},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, Printable, emit},
};

/// TTL assumed until the first response, as in etcd's client.
const FIRST_TTL: Duration = Duration::from_secs(5);
/// The least time between two streams of renewals.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(globals: &Globals, command: Lease) -> Result<(), Failure> {
    match command {
        Lease::Grant { args } => grant(globals, &args).await,
        Lease::Revoke { args } => revoke(globals, &args).await,
        Lease::TimeToLive { args, keys } => time_to_live(globals, &args, keys).await,
        Lease::List => list(globals).await,
        Lease::KeepAlive { args, once } => keep_alive(globals, &args, once).await,
    }
}

fn parse_id(text: &str) -> Result<i64, Failure> {
    int64_in(text, 16).map_err(|reason| Failure::bad_args(format!("bad lease ID arg ({reason}), expecting ID in Hex")))
}

async fn grant(globals: &Globals, args: &[String]) -> Result<(), Failure> {
    let [ttl] = args else { return Err(Failure::bad_args("lease grant command needs TTL argument")) };
    let with_unit =
        conclave_net::value::duration(ttl).and_then(|ttl| i64::try_from(ttl.as_millis().div_ceil(1_000)).ok());
    let ttl = int64_in(ttl, 10)
        .or_else(|reason| with_unit.ok_or(reason))
        .map_err(|reason| Failure::bad_args(format!("bad TTL ({reason})")))?;
    let invocation = Invocation::new(globals)?;
    let response = rpc!(invocation.client(), Repeat::No, LeaseClient.lease_grant, pb::LeaseGrantRequest { ttl, id: 0 })
        .map_err(|fault| {
            fault.failure(code::ERROR).within(code::ERROR, |text| format!("failed to grant lease ({text})"))
        })?;
    invocation.print(&Printable::Grant(response))
}

async fn revoke(globals: &Globals, args: &[String]) -> Result<(), Failure> {
    let [text] = args else { return Err(Failure::bad_args("lease revoke command needs 1 argument")) };
    let id = parse_id(text)?;
    let invocation = Invocation::new(globals)?;
    // Do not retry: a second revoke would fail with "not found".
    let response = rpc!(invocation.client(), Repeat::No, LeaseClient.lease_revoke, pb::LeaseRevokeRequest { id })
        .map_err(|fault| {
            fault.failure(code::ERROR).within(code::ERROR, |text| format!("failed to revoke lease ({text})"))
        })?;
    invocation.print(&Printable::Revoke(id, response))
}

async fn time_to_live(globals: &Globals, args: &[String], keys: bool) -> Result<(), Failure> {
    let [text] = args else { return Err(Failure::bad_args("lease timetolive command needs lease ID as argument")) };
    let invocation = Invocation::new(globals)?;
    let id = parse_id(text)?;
    let response =
        rpc!(invocation.client(), Repeat::Yes, LeaseClient.lease_time_to_live, pb::LeaseTimeToLiveRequest { id, keys })
            .map_err(|fault| fault.failure(code::BAD_CONNECTION))?;
    invocation.print(&Printable::TimeToLive { response, keys })
}

async fn list(globals: &Globals) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    let response = rpc!(invocation.client(), Repeat::Yes, LeaseClient.lease_leases, pb::LeaseLeasesRequest {})
        .map_err(|fault| fault.failure(code::BAD_CONNECTION))?;
    invocation.print(&Printable::Leases(response))
}

async fn keep_alive(globals: &Globals, args: &[String], once: bool) -> Result<(), Failure> {
    let [text] = args else { return Err(Failure::bad_args("lease keep-alive command needs lease ID as argument")) };
    let id = parse_id(text)?;
    let invocation = Invocation::new(globals)?;
    let mut client = invocation.client();
    if once {
        let deadline = client.look_up(client.deadline()).await;
        let mut renewals = Renewals::open(&mut client, deadline).await.map_err(|f| f.failure(code::BAD_CONNECTION))?;
        let response = renewals.renew(id, deadline).await.map_err(|fault| fault.failure(code::BAD_CONNECTION))?;
        if response.ttl <= 0 {
            return Err(Failure::new(code::BAD_CONNECTION, "etcdserver: requested lease not found"));
        }
        return invocation.print(&Printable::KeepAlive(response));
    }

    renew_until_expired(&mut client, id, &mut |response| invocation.print(&Printable::KeepAlive(response))).await?;
    if invocation.printer.format == Format::Simple {
        emit(format!("lease {id:016x} expired or revoked.\n").as_bytes())?;
    }
    Ok(())
}

/// Renews three times per TTL, but at most once per [`MIN_RENEWAL_INTERVAL`], until the lease is reported gone or must
/// have expired.
///
/// The outer loop opens a stream to a member, and the inner loop renews on that stream until it fails.
async fn renew_until_expired(
    client: &mut Client,
    id: i64,
    on_renewal: &mut dyn FnMut(pb::LeaseKeepAliveResponse) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // Every wait ends at this time, so a missed deadline counts as the lease's expiry once its TTL is known.
    let mut expiry = client.look_up(Deadline::after(FIRST_TTL)).await;
    let mut was_renewed = false;
    loop {
        let mut renewals = match Renewals::open(client, expiry).await {
            Ok(renewals) => renewals,
            Err(Fault::Deadline { .. }) if was_renewed => return Ok(()),
            Err(fault) => return Err(fault.failure(code::BAD_CONNECTION)),
        };

        let fault = loop {
            // The outer error says that another member should be used. The inner result is that of the renewal.
            let renewal = client.with_failover(async { Ok(renewals.renew(id, expiry).await) }).await;
            match renewal.unwrap_or_else(|status| Err(Fault::Status(status))) {
                // The lease has expired or was revoked.
                Ok(response) if response.ttl <= 0 => return Ok(()),
                Ok(response) => {
                    let ttl = Duration::from_secs(response.ttl.unsigned_abs());
                    expiry = Deadline::after(ttl);
                    was_renewed = true;
                    on_renewal(response)?;
                    tokio::time::sleep((ttl / 3).max(MIN_RENEWAL_INTERVAL)).await;
                }
                Err(Fault::Deadline { .. }) if was_renewed => return Ok(()),
                Err(fault @ Fault::Deadline { .. }) => return Err(fault.failure(code::BAD_CONNECTION)),
                // Only connection, election and stale token errors are retried.
                Err(fault) if fault.is_unavailable() || client.can_reauthenticate(&fault) => break fault,
                Err(fault) => return Err(fault.failure(code::BAD_CONNECTION)),
            }
        };
        tokio::join!(expiry.limit(client.prepare_reconnect(&fault)), tokio::time::sleep(RETRY_DELAY));
    }
}

/// A stream of renewals.
struct Renewals {
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    responses: Responses,
}

/// The response side of the stream.
///
/// A server may send its response headers only with the first response, so awaiting the call before the first request
/// could block forever. The call runs in a task instead, which `renew` awaits after it has sent that request.
enum Responses {
    Opening(tokio::task::JoinHandle<Result<tonic::Streaming<pb::LeaseKeepAliveResponse>, tonic::Status>>),
    Open(Box<tonic::Streaming<pb::LeaseKeepAliveResponse>>),
}

impl Renewals {
    async fn open(client: &mut Client, deadline: Deadline) -> Result<Self, Fault> {
        let channel = client.connected(deadline).await?;
        // Only one renewal is in flight at a time.
        let (requests, queue) = mpsc::channel(1);
        let request = client.request((), Deadline::NEVER).map(|()| ReceiverStream::new(queue));
        let mut stub = stub!(LeaseClient, channel, client.config.max_recv);
        let opening = tokio::spawn(async move { Ok(stub.lease_keep_alive(request).await?.into_inner()) });
        Ok(Self { requests, responses: Responses::Opening(opening) })
    }

    async fn renew(&mut self, id: i64, deadline: Deadline) -> Result<pb::LeaseKeepAliveResponse, Fault> {
        let stream_ended = || Fault::Status(tonic::Status::unavailable("the stream of renewals ended"));
        // A closed stream is reported on the response side.
        let _ = self.requests.send(pb::LeaseKeepAliveRequest { id }).await;
        let response = deadline.limit(async {
            if let Responses::Opening(opening) = &mut self.responses {
                let open = opening.await.map_err(|_| stream_ended())?.map_err(Fault::Status)?;
                self.responses = Responses::Open(Box::new(open));
            }
            let Responses::Open(open) = &mut self.responses else { unreachable!("it was just opened") };
            open.message().await.map_err(Fault::Status)?.ok_or_else(stream_ended)
        });
        response.await.unwrap_or(Err(Fault::Deadline { connect_error: None }))
    }
}
