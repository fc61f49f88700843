//! Fills a store with keys whose values compress like JSON.

use anyhow::{Context, Result};
use bytes::Bytes;
use conclave_tests::client::Client;
use conclave_wire::etcdserverpb::{self as pb, request_op::Request};
use futures::{StreamExt, TryStreamExt, stream};
use rand::{RngExt, SeedableRng, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;

/// Keys of one kind, which are all written `versions` times in a random order.
#[derive(Clone, Copy)]
pub(super) struct Collection {
    pub name: &'static str,
    pub keys: u32,
    pub value_bytes: usize,
    pub versions: u32,
}

impl Collection {
    pub(super) fn key(self, number: u32) -> Bytes {
        format!("/{}/{number:07}", self.name).into()
    }

    pub(super) fn range(self, from: u32, to: u32) -> pb::RangeRequest {
        pb::RangeRequest { key: self.key(from), range_end: self.key(to), ..Default::default() }
    }

    /// Writes every key once, and returns the revision afterwards.
    pub(super) async fn write(self, client: &mut Client, shrink: u32, version: u32) -> Result<i64> {
        self.write_every(1, client, shrink, version).await
    }

    /// Writes one key in every `step`, and returns the revision afterwards.
    pub(super) async fn write_every(self, step: usize, client: &mut Client, shrink: u32, version: u32) -> Result<i64> {
        let mut rng = ChaCha8Rng::seed_from_u64(version.into());
        let text = json_like_text(&mut rng);
        let mut numbers: Vec<_> = (0..self.keys / shrink).step_by(step).collect();
        numbers.shuffle(&mut rng);

        let txns = numbers.chunks(100).map(|numbers| {
            let puts = numbers.iter().map(|number| {
                let start = rng.random_range(0..text.len() - self.value_bytes);
                put_op(self.key(*number), text.slice(start..start + self.value_bytes))
            });
            let txn = pb::TxnRequest { success: puts.collect(), ..Default::default() };
            let mut kv = client.kv.clone();
            async move { kv.txn(txn).await }
        });
        concurrently(txns, 4).await?;
        Ok(client.kv.range(self.range(0, 1)).await?.into_inner().header.context("no header")?.revision)
    }
}

/// Returns about 1 MB of text that compresses to half.
pub(super) fn json_like_text(rng: &mut ChaCha8Rng) -> Bytes {
    let words: Vec<_> = (0..150).map(|_| format!("{:x}", rng.random::<u64>() >> rng.random_range(8..48))).collect();
    let mut text = String::new();
    for field in 0..40_000 {
        let unique = format!("{:x}", rng.random::<u64>());
        let [name, word] = [(); 2].map(|()| &words[rng.random_range(0..words.len())]);
        text += &format!("{name:?}:{:?},", if field % 4 == 0 { &unique } else { word });
    }
    text.into()
}

pub(super) fn put(key: Bytes, value: Bytes) -> pb::PutRequest {
    pb::PutRequest { key, value, ..Default::default() }
}

pub(super) fn put_op(key: Bytes, value: Bytes) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestPut(put(key, value))) }
}

pub(super) async fn concurrently<T>(
    calls: impl Iterator<Item = impl Future<Output = Result<T, tonic::Status>>>,
    at_once: usize,
) -> Result<()> {
    Ok(stream::iter(calls).buffer_unordered(at_once).try_for_each(async |_| Ok(())).await?)
}
