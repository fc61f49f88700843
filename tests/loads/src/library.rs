//! Calls of the client library for keys, sessions, locks and services.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::{
    Cache, CacheOptions, Client, Discovery, Keys, Put, Record, Registration, Session, SessionOptions,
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
            None => on_request(async |_| call_once(options, client, session, name).await).await,
        },
    }
}

async fn call_once(options: &Options, client: &Client, session: &Session, name: &str) -> Result<()> {
    let has_all = |found: usize| (found == options.size).then_some(()).with_context(|| format!("found {found}"));
    match options.call.as_str() {
        "fill" => fill(client, options.size, 0).await?,
        "fill-service" => fill_leased(client, options.size, service_record).await?,
        "fill-addresses" => fill_leased(client, options.size, bare_address).await?,
        "fill-locks" => fill_leased(client, options.size, lock_key).await?,
        "get" => drop(client.get(options.random_key()).await?.context("a key is missing")?),
        "put" => client.put(name.to_owned(), value()).await.map(drop)?,
        "list" => has_all(client.list(&Keys::prefix(PREFIX)).await?.kvs.len())?,
        "follow" => {
            let cache = Cache::fill(client, Keys::prefix(PREFIX), CacheOptions::default()).await?;
            has_all(cache.list().kvs.len())?;
        }
        "leased-keys" => {
            let lease = client.grant_lease(LONG_LEASE).await?;
            fill(client, options.size, lease).await?;
            client.revoke_lease(lease).await?;
            ensure!(client.get(key(0)).await?.is_none(), "a key has outlived its lease");
        }
        "session" => Session::begin(client, SessionOptions::default()).await?.close().await,
        "lock" => session.mutex(name).lock().await?.release().await?,
        "semaphore" => session.semaphore(name, 3).acquire().await?.release().await?,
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

/// Writes keys that each have a lease. `put` gets a key's number and its lease.
async fn fill_leased(client: &Client, count: usize, put: fn(usize, i64) -> Put) -> Result<()> {
    in_parallel(count, async |numbers| {
        for number in numbers {
            let lease = client.grant_lease(LONG_LEASE).await?;
            client.transaction().then(put(number, lease).lease(lease)).commit().await?;
        }
        Ok(())
    })
    .await
}

fn service_record(number: usize, _lease: i64) -> Put {
    let address = format!("app-{number}.test:80");
    Put::new(format!("{SERVICE}/{address}"), Record::new(address).encode())
}

/// Returns an instance as go-zero registers it.
fn bare_address(number: usize, lease: i64) -> Put {
    Put::new(format!("{SERVICE}/{lease}"), format!("app-{number}.test:80"))
}

/// Returns the key by which etcd's client holds a lock.
fn lock_key(number: usize, lease: i64) -> Put {
    Put::new(format!("held-{number}/{lease:x}"), String::new())
}
