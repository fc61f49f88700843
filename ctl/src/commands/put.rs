//! `put`: writes a key.

use std::io::Read;

use bytes::Bytes;
use conclave_wire::etcdserverpb::{self as pb, kv_client::KvClient};

use super::{Invocation, bytes, rpc};
use crate::{
    cli::{Globals, Put, int64_in},
    client::Repeat,
    failure::Failure,
    print::Printable,
};

const USAGE: &str = "put command needs 1 argument and input from stdin or 2 arguments";

pub(super) async fn run(globals: &Globals, args: Put) -> Result<(), Failure> {
    let request = request(args)?;
    let invocation = Invocation::new(globals)?;
    let response = rpc!(invocation.client(), Repeat::No, KvClient.put, request)?;
    invocation.print(&Printable::Put(response))
}

/// Builds the request, validating arguments in etcdctl's order.
pub(super) fn request(args: Put) -> Result<pb::PutRequest, Failure> {
    let mut words = args.args.into_iter();
    let Some(key) = words.next() else { return Err(Failure::bad_args(USAGE)) };
    let value = match (words.next(), args.ignore_value) {
        (Some(_), true) => {
            return Err(Failure::bad_args("put command needs only 1 argument when 'ignore-value' is set"));
        }
        (None, true) => Bytes::new(),
        (Some(value), false) => bytes(value),
        (None, false) => {
            let mut value = Vec::new();
            let read = std::io::stdin().lock().read_to_end(&mut value);
            if read.is_err() || value.is_empty() {
                return Err(Failure::bad_args(USAGE));
            }
            Bytes::from(value)
        }
    };
    let lease = int64_in(&args.lease, 16)
        .map_err(|reason| Failure::bad_args(format!("bad lease ID ({reason}), expecting ID in Hex")))?;
    Ok(pb::PutRequest {
        key: bytes(key),
        value,
        lease,
        prev_kv: args.prev_kv,
        ignore_value: args.ignore_value,
        ignore_lease: args.ignore_lease,
    })
}
