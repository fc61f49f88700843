//! Counts the operations of a transaction before it is decoded.
//!
//! An empty operation has two bytes on the wire and more than a hundred in memory, so decoding a request of the allowed size could
//! take hundreds of megabytes before the limit on operations is checked.

use conclave_state::error::Error;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// A request up to this size is cheap to decode, whatever it holds.
const UNCOUNTED_BYTES: usize = 32 << 10;

// Field numbers from rpc.proto.
const TXN_COMPARE: u32 = 1;
const TXN_FAILURE: u32 = 3;
const OP_TXN: u32 = 4;

/// Rejects a large `TxnRequest` with more than `max_ops` operations and compares. Malformed bytes are left to the decoder.
pub(crate) fn check_txn(message: &[u8], max_ops: usize) -> Result<(), Error> {
    if message.len() <= UNCOUNTED_BYTES {
        return Ok(());
    }

    let mut txns = vec![message];
    let mut remaining = max_ops;
    while let Some(txn) = txns.pop() {
        // Fields 1 to 3 are `compare`, `success` and `failure`. Each element of these lists is a field of its own.
        for (number, op) in delimited_fields(txn).filter(|(number, _)| *number <= TXN_FAILURE) {
            remaining = remaining.checked_sub(1).ok_or(Error::TooManyOps)?;
            if number != TXN_COMPARE {
                txns.extend(delimited_fields(op).filter(|(number, _)| *number == OP_TXN).map(|(_, nested)| nested));
            }
        }
    }
    Ok(())
}

/// Yields the number and content of each length-delimited protobuf field, and stops at malformed bytes.
fn delimited_fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((number, message.split_off(..length)?));
            }
            skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use conclave_wire::etcdserverpb::{self as pb, request_op::Request};
    use prost::Message;

    use super::*;

    #[test]
    fn nested_operations_and_compares_count() {
        let (compare, success) = (vec![pb::Compare::default(); 10_000], vec![pb::RequestOp::default(); 10_000]);
        let nested = Request::RequestTxn(pb::TxnRequest { compare, success, failure: Vec::new() });
        let txn = pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(nested) }], ..Default::default() };
        assert_eq!([20_000, 20_001].map(|max| check_txn(&txn.encode_to_vec(), max)), [Err(Error::TooManyOps), Ok(())]);
    }
}
