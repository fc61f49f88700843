//! Mirrors, watchers, caches and recipes whose cluster is replaced by another history at the same address.

use anyhow::{Result, ensure};
use conclave_client::{Cache, CacheOptions, Error, Keys};
use conclave_tests::{
    client::{Client, TIMEOUT, in_time},
    cluster::eventually,
    etcdctl::Bare,
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::etcdserverpb::LeaseGrantRequest;

use super::{all_keys, assert_rejected, compact, done, put};

/// One address at which prepared data directories are served in turn.
struct Source {
    server: Option<Server>,
    kind: Kind,
    dir: tempfile::TempDir,
    addresses: (std::net::SocketAddr, std::net::SocketAddr),
}

impl Source {
    /// Prepares a directory for each history, and serves the first. A history puts one key per character.
    /// A digit's key gets the lease with that ID, which makes it a candidate in the election `k`.
    async fn new(kind: Kind, histories: &[&str]) -> Result<Self> {
        let mut source = Self { server: None, kind, dir: tempfile::tempdir()?, addresses: free_ports()? };
        for history in histories.iter().rev() {
            source.serve(history)?;
            let client = Client::connect(&source.url()).await?;
            for key in history.chars() {
                let lease = key.to_digit(10).map_or(0, i64::from);
                if lease != 0 {
                    client.lease.clone().lease_grant(LeaseGrantRequest { id: lease, ttl: 3_600 }).await?;
                }
                put(&client, format!("k/{key}"), "", lease).await?;
            }
        }
        Ok(source)
    }

    fn serve(&mut self, history: &str) -> Result<()> {
        self.server = None;
        let (data_dir, addresses) = (Some(self.dir.path().join(history)), Some(self.addresses));
        self.server = Some(Server::start(self.kind, &Options { data_dir, addresses, ..Options::default() })?);
        Ok(())
    }

    /// Prepares the history `restored` from the present one, with the flags that etcd recommends.
    fn restore_with_etcdutl(&self) -> Result<()> {
        done(self.dir.path(), &format!("etcdctl --endpoints={} snapshot save file", self.url()))?;
        let peer = format!("http://{}", self.addresses.1);
        let member = format!("--initial-cluster=default={peer} --initial-advertise-peer-urls={peer}");
        let raise = "--bump-revision=1000000000 --mark-compacted";
        done(self.dir.path(), &format!("etcdutl snapshot restore file --data-dir=restored {member} {raise}"))?;
        Ok(())
    }

    fn url(&self) -> String {
        format!("http://{}", self.addresses.0)
    }
}

async fn wait_for_keys(client: &Client, expected: &str) -> Result<()> {
    eventually("copy", async || {
        let kvs = all_keys(client, 0).await?.1;
        let keys: Vec<u8> = kvs.iter().filter_map(|kv| kv.key.strip_prefix(b"k/")).flatten().copied().collect();
        ensure!(keys == expected.as_bytes(), "{} instead of {expected}", keys.escape_ascii());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_mirror_repairs_its_copy_or_stops() -> Result<()> {
    let mut source = Source::new(Kind::Conclave, &["abx", "cdxy", "efxyz", "g"]).await?;
    let destination = Server::start(Kind::Conclave, &Options::default())?;
    let (copy, ctl) = (Client::connect(&destination.url()).await?, Bare::conclavectl(source.addresses.0)?);
    let mirror = ctl.follow(&["mirror", &destination.url()])?;
    mirror.until("following from revision 4")?;
    put(&Client::connect(&source.url()).await?, "k/y", "", 0).await?;
    wait_for_keys(&copy, "abxy").await?;
    // The cluster ID, the revision and the last event all match.
    source.serve("cdxy")?;
    wait_for_keys(&copy, "cdxy").await?;
    drop(mirror);
    source.serve("efxyz")?;
    let mirror = ctl.follow(&["mirror", &destination.url()])?;
    wait_for_keys(&copy, "efxyz").await?;
    source.serve("g")?;
    ensure!(mirror.until("its end").is_err() && mirror.stop()? == Some(1));
    wait_for_keys(&copy, "efxyz").await
}

#[tokio::test]
async fn a_mirror_stops_when_a_longer_history_has_the_same_cluster_id() -> Result<()> {
    for kind in [Kind::Conclave, Kind::Etcd] {
        let mut source = Source::new(kind, &["ab", "cdef", "bghi"]).await?;
        let destination = Server::start(Kind::Conclave, &Options::default())?;
        let copy = Client::connect(&destination.url()).await?;
        let ctl = Bare::conclavectl(source.addresses.0)?;
        let finish =
            format!("conclavectl --endpoints={} mirror {} --finish --quiet-period=0", source.url(), destination.url());

        let mirror = ctl.follow(&["mirror", &destination.url()])?;
        mirror.until("following from revision 3")?;
        source.serve("cdef")?;
        ensure!(mirror.until("its end").is_err() && mirror.stop()? == Some(1), "{kind:?}");
        assert_rejected(source.dir.path(), &finish, "--overwrite")?;

        // The history is gone, but the last copied key is older than it was.
        source.serve("bghi")?;
        compact(&Client::connect(&source.url()).await?, 5).await?;
        assert_rejected(source.dir.path(), &finish, "--overwrite")?;
        wait_for_keys(&copy, "ab").await?;

        done(source.dir.path(), &format!("{finish} --overwrite"))?;
        wait_for_keys(&copy, "bghi").await?;
    }
    Ok(())
}

#[tokio::test]
async fn watchers_and_caches_notice_another_history() -> Result<()> {
    for kind in [Kind::Conclave, Kind::Etcd] {
        let mut source = Source::new(kind, &["1b", "2defg", "3"]).await?;
        let client = conclave_client::Options::new([source.url()]).deadline(TIMEOUT).connect().await?;
        let mut watcher = client.watch(Keys::prefix("k/"), 3);
        ensure!(in_time("watch event", watcher.next()).await??.revision == 3);
        let cache = Cache::fill(&client, Keys::prefix("k/"), CacheOptions::default()).await?;
        let mut observer = client.observe("k");
        in_time("the first leader", observer.next()).await??;
        let counter = client.counter("n");

        source.serve("1b")?;
        put(&Client::connect(&source.url()).await?, "k/z", "", 0).await?;
        ensure!(in_time("an event after a plain restart", watcher.next()).await??.revision == 4);
        in_time("the cache", cache.until(|listing| (listing.kvs.len() == 3).then_some(()))).await??;

        for history in ["2defg", "3"] {
            source.serve(history)?;
            let outcome = in_time("an error", watcher.next()).await?;
            ensure!(matches!(outcome, Err(Error::Compacted)), "{kind:?}, {history}: {outcome:?}");
            put(&Client::connect(&source.url()).await?, "k/z", "", 0).await?;
            let expected = || history.bytes().chain(*b"z");
            let matches = cache.until(|listing| listing.kvs.iter().map(|kv| kv.key[2]).eq(expected()).then_some(()));
            in_time("the cache", matches).await??;

            // No history's leader has a higher revision than the one before.
            in_time("this history's leader", observer.next()).await??;
            // Additions depend on this key's revision, which is lower in the last history.
            put(&Client::connect(&source.url()).await?, "n/fence", "", 0).await?;
            ensure!(counter.add(1).await? == 1, "{kind:?}, {history}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_mirror_stops_when_its_source_is_restored() -> Result<()> {
    let mut source = Source::new(Kind::Conclave, &["a"]).await?;
    done(source.dir.path(), &format!("conclavectl --endpoints={} snapshot save file", source.url()))?;
    let peer = format!("http://{}", source.addresses.1);
    let member = format!("--initial-cluster=default={peer} --initial-advertise-peer-urls={peer}");
    done(source.dir.path(), &format!("conclavectl snapshot restore file --data-dir=restored {member}"))?;
    put(&Client::connect(&source.url()).await?, "k/b", "", 0).await?;

    let destination = Server::start(Kind::Conclave, &Options::default())?;
    let mirror = Bare::conclavectl(source.addresses.0)?.follow(&["mirror", &destination.url()])?;
    mirror.until("following from revision 3")?;
    source.serve("restored")?;
    ensure!(mirror.until("its end").is_err() && mirror.stop()? == Some(1));
    wait_for_keys(&Client::connect(&destination.url()).await?, "ab").await
}

#[tokio::test]
async fn a_mirror_stops_when_etcdutl_restores_its_source_with_a_raised_revision() -> Result<()> {
    let mut source = Source::new(Kind::Etcd, &["a"]).await?;
    source.restore_with_etcdutl()?;
    put(&Client::connect(&source.url()).await?, "k/b", "", 0).await?;

    let destination = Server::start(Kind::Conclave, &Options::default())?;
    let mirror = Bare::conclavectl(source.addresses.0)?.follow(&["mirror", &destination.url()])?;
    mirror.until("following from revision 3")?;
    source.serve("restored")?;
    ensure!(mirror.until("its end").is_err() && mirror.stop()? == Some(1));
    wait_for_keys(&Client::connect(&destination.url()).await?, "ab").await
}

#[tokio::test]
async fn a_mirror_follows_a_source_whose_keys_are_far_older_than_its_revision() -> Result<()> {
    for is_interrupted in [false, true] {
        let mut source = Source::new(Kind::Etcd, &["a"]).await?;
        source.restore_with_etcdutl()?;
        source.serve("restored")?;
        let destination = Server::start(Kind::Conclave, &Options::default())?;
        let ctl = Bare::conclavectl(source.addresses.0)?;
        let mirror = ctl.follow(&["mirror", &destination.url()])?;
        mirror.until("following from revision 1000000002")?;

        let running = (!is_interrupted).then_some(mirror);
        let writer = Client::connect(&source.url()).await?;
        put(&writer, "k/a", "changed", 0).await?;
        put(&writer, "k/b", "", 0).await?;

        let _mirror = running.map_or_else(|| ctl.follow(&["mirror", &destination.url()]), Ok)?;
        wait_for_keys(&Client::connect(&destination.url()).await?, "ab").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_failed_copy_keeps_the_checkpoint() -> Result<()> {
    let mut source = Source::new(Kind::Conclave, &["ab"]).await?;
    let flags = vec!["--max-request-bytes=20000".to_owned()];
    let destination = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let mirror = Bare::conclavectl(source.addresses.0)?.follow(&["mirror", &destination.url()])?;
    mirror.until("following from revision 3")?;
    drop(mirror);

    put(&Client::connect(&source.url()).await?, "large", "x".repeat(30_000), 0).await?;
    let finish =
        format!("conclavectl --endpoints={} mirror {} --finish --quiet-period=0", source.url(), destination.url());
    assert_rejected(source.dir.path(), &finish, "too large")?;
    source.serve("empty")?;
    assert_rejected(source.dir.path(), &finish, "--overwrite")?;
    wait_for_keys(&Client::connect(&destination.url()).await?, "ab").await
}
