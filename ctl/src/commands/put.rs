//! `put`: writes a key.

use std::io;

use bytes::Bytes;
use conclave_wire::etcdserverpb::{self as pb, kv_client::KvClient};

use crate::{
    arguments::bytes,
    cli::{Globals, Put, int64_in},
    client::{Repeat, max_input_bytes, rpc},
    failure::Failure,
    input,
    invocation::Invocation,
    print::Printable,
};

const USAGE: &str = "put command needs 1 argument and input from stdin or 2 arguments";

pub(super) async fn run(globals: &Globals, args: Put) -> Result<(), Failure> {
    let request = request(args, || input::read_all(io::stdin().lock(), max_input_bytes(globals)))?;
    let invocation = Invocation::new(globals)?;
    let response = rpc!(invocation.client(), Repeat::No, KvClient.put, request)?;
    invocation.print(&Printable::Put(response))
}

/// Builds the request, validating arguments in etcdctl's order. `read_value` supplies a value that is no argument.
pub(super) fn request(args: Put, read_value: impl FnOnce() -> io::Result<Vec<u8>>) -> Result<pb::PutRequest, Failure> {
    let mut words = args.args.into_iter();
    let Some(key) = words.next() else { return Err(Failure::bad_args(USAGE)) };
    let value = match (words.next(), args.ignore_value) {
        (Some(_), true) => {
            return Err(Failure::bad_args("put command needs only 1 argument when 'ignore-value' is set"));
        }
        (None, true) => Bytes::new(),
        (Some(value), false) => bytes(value),
        (None, false) => match read_value() {
            Ok(value) if !value.is_empty() => Bytes::from(value),
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => return Err(input::request_too_large()),
            _ => return Err(Failure::bad_args(USAGE)),
        },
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
