//! The bucket that holds the ZooKeeper tree. etcd ignores it.
//!
//! Consecutive numbers map to `conclave.admin.v1.ZnodeRecord`, and the highest number maps to the last zxid. Sessions
//! and ephemeral znodes are left out, because a restore ends them.

use bytes::Bytes;
use conclave_storage::engine::{Batch, View};
use prost::Message as _;

use super::InvalidFile;
use crate::{
    version,
    znode::{self, Record, Summary, Zxid},
};

const LAST_KEY: [u8; 8] = u64::MAX.to_be_bytes();

/// Returns whether the view has a tree to export. That of an unfinished import is incomplete.
pub(super) fn exist(view: &View) -> bool {
    let summary = Summary::read(view);
    summary.nodes > 0 && summary.importing.is_none()
}

/// Visits the bucket's keys and values in order.
pub(super) fn export<E>(view: &View, mut each: impl FnMut(Vec<u8>, Vec<u8>) -> Result<(), E>) -> Result<(), E> {
    let mut number = 0_u64;
    znode::visit_records(view, |record| {
        number += 1;
        each(number.to_be_bytes().to_vec(), record.encode_to_vec())
    })?;
    each(LAST_KEY.to_vec(), Summary::read(view).zxid.to_be_bytes().to_vec())
}

pub(super) enum Item {
    Node(Box<Record>),
    End(Zxid),
}

impl Item {
    pub(super) fn decode(key: &[u8], value: Bytes) -> Option<Self> {
        if key == LAST_KEY {
            return Some(Self::End(Zxid::from_be_bytes(value[..].try_into().ok()?)));
        }
        Box::<Record>::decode(value).ok().map(Self::Node)
    }

    pub(super) fn load(self, batch: &mut Batch) -> Result<(), InvalidFile> {
        let loaded = match self {
            Self::Node(record) => znode::add_records(batch, &[*record]),
            Self::End(zxid) => {
                version::require_level(batch, znode::LEVEL);
                znode::finish_records(batch, zxid)
            }
        };
        loaded.map_err(|_| InvalidFile::Damaged("a znode is invalid, repeated or has no parent".to_owned()))
    }
}
