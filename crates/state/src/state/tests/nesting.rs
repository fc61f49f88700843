//! Transactions at the decoder's recursion limit.

use bytes::Bytes;
use conclave_wire::{
    conclave::raft::v1::{Entry, command::Kind},
    etcdserverpb::TxnRequest,
};
use prost::Message as _;

use super::world::{World, parse, small};
use crate::state::{MAX_TXN_DEPTH, check_nesting, decode_entry};

#[test]
fn every_decodable_txn_replays() {
    let mut world = World::new(small());
    for depth in 0.. {
        let kind = parse(&format!("txn then {}put a 1{}", "{ then ".repeat(depth), " }".repeat(depth)));
        let Kind::Txn(txn) = kind.clone() else { panic!("a transaction") };
        if TxnRequest::decode(&txn.encode_to_vec()[..]).is_err() {
            assert_eq!(depth, MAX_TXN_DEPTH + 2);
            break;
        }
        let committed = world.committed(kind, "", world.term);
        let data = Bytes::from(committed.entry.as_ref().expect("an entry").encode_to_vec());
        let may_be_proposed = check_nesting(&txn, usize::MAX, MAX_TXN_DEPTH).is_ok();
        assert_eq!(Entry::decode(data.clone()).is_ok(), may_be_proposed, "every proposal decodes as a plain entry");
        assert!(decode_entry(data.slice(..data.len() - 1)).is_err());
        assert!(decode_entry(data).ok() == committed.entry, "depth {depth}");
        assert!(world.apply_committed(committed).reply.is_ok());
    }
}
