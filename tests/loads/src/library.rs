//! Calls of the client library for keys, sessions, locks and services.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::{
    Cache, CacheOptions, Client, Discovery, Field, Keys, Put, Record, Registration, Session, SessionOptions,
};

use crate::{Options, PREFIX, SERVICE, in_parallel, key, on_request, recipes, value};

const KEYS_PER_TXN: usize = 100;
const LONG_LEASE: Duration = Duration::from_secs(3_600);

pub(crate) async fn run(options: &Options) -> Result<()> {
    let client = &options.connect(0).await?;
    let session = &Session::begin(client, SessionOptions::default()).await?;
    let name = &format!("rust-{}", std::process::id());
    match options.call.as_str() {
        "watch" => {
            let mut watcher = client.watch(Keys::one(name.clone()), 0).start().await?;
            on_request(async |_| {
                let revision = client.put(name.clone(), value()).await?;
                let events = watcher.next().await?.events;
                ensure!(events.iter().flat_map(|event| &event.kv).any(|kv| kv.mod_revision == revision), "no event");
                Ok(())
            })
            .await
        }
        "guarded-put" => {
            let guard = session.mutex(name).lock().await?;
            on_request(async |_| Ok(guard.put("guarded", value()).await.map(drop)?)).await
        }
        call => match call.strip_prefix("recipe-") {
            Some(recipe) => recipes::run(options, session, client, recipe, name).await,
            None => on_request(async |turn| call_once(options, client, session, name, turn).await).await,
        },
    }
}

async fn call_once(options: &Options, client: &Client, session: &Session, name: &str, turn: i64) -> Result<()> {
    let has_all = |found: usize| (found == options.size).then_some(()).with_context(|| format!("found {found}"));
    let own_key = || name.to_owned();
    match options.call.as_str() {
        "fill" => fill(client, options.size, 0).await?,
        "fill-service" => fill_service(client, options.size).await?,
        "get" => drop(client.get(options.random_key()).await?.context("a key is missing")?),
        "put" => client.put(own_key(), value()).await.map(drop)?,
        "txn" => {
            let txn = client.transaction().when(Field::version(own_key()).equals(turn - 1));
            ensure!(txn.then(Put::new(own_key(), value())).commit().await?.succeeded, "the comparison failed");
        }
        "list" => has_all(client.list(&Keys::prefix(PREFIX)).await?.kvs.len())?,
        "follow" => {
            let cache = Cache::fill(client, Keys::prefix(PREFIX), CacheOptions::default()).await?;
            has_all(cache.list().kvs.len())?;
        }
        "catch-up" => {
            let first = client.get(key(0)).await?.context("a key is missing")?;
            let mut watcher = client.watch(Keys::prefix(PREFIX), first.mod_revision);
            let mut events = 0;
            while events < options.size {
                events += watcher.next().await?.events.len();
            }
            has_all(events)?;
        }
        "lease" => client.revoke_lease(client.grant_lease(LONG_LEASE).await?).await?,
        "leased-keys" => {
            let lease = client.grant_lease(LONG_LEASE).await?;
            fill(client, options.size, lease).await?;
            client.revoke_lease(lease).await?;
            ensure!(client.get(key(0)).await?.is_none(), "a key has outlived its lease");
        }
        "session" => Session::begin(client, SessionOptions::default()).await?.close().await,
        "lock" => session.mutex(name).lock().await?.release().await?,
        "read-lock" => session.rw_lock(name).read().await?.release().await?,
        "semaphore" => session.semaphore(name, 3).acquire().await?.release().await?,
        "elect" => session.election(name).campaign(own_key()).await?.resign().await?,
        "register" => {
            Registration::begin(client, SERVICE, Record::new("new.test:80")).await?.drain(Duration::ZERO).leave().await;
        }
        "instances" => has_all(Discovery::begin(client, SERVICE).await?.instances().0.len())?,
        call => anyhow::bail!("there is no call {call}"),
    }
    Ok(())
}

/// Writes all keys. The first key gets the lowest revision, so that others can tell where this version begins.
async fn fill(client: &Client, count: usize, lease: i64) -> Result<()> {
    let write = async |batch: usize| {
        let puts = (batch * KEYS_PER_TXN..count).take(KEYS_PER_TXN).map(|number| Put::new(key(number), value()));
        puts.fold(client.transaction(), |txn, put| txn.then(put.lease(lease))).commit().await
    };
    write(0).await?;
    in_parallel(count.div_ceil(KEYS_PER_TXN), async |batches| {
        for batch in batches.filter(|batch| *batch > 0) {
            write(batch).await?;
        }
        Ok(())
    })
    .await
}

/// Registers instances that each have a lease.
async fn fill_service(client: &Client, count: usize) -> Result<()> {
    in_parallel(count, async |numbers| {
        for address in numbers.map(|number| format!("app-{number}.test:80")) {
            let put = Put::new(format!("{SERVICE}/{address}"), Record::new(address).encode());
            client.transaction().then(put.lease(client.grant_lease(LONG_LEASE).await?)).commit().await?;
        }
        Ok(())
    })
    .await
}
