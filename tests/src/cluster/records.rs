//! Writes the situation's kinds of data, and checks that members keep every acknowledged write.

use std::{fs, net::SocketAddr};

use anyhow::{Context, Result, ensure};
use conclave_client::registry::ServiceInstance;
use conclave_sim::situation::{Condition, Data, Route};
use conclave_wire::{conclave::v1::ListInstancesRequest, etcdserverpb as pb};
use conclave_zookeeper::codec::{Opcode, Reader};
use futures::future::try_join_all;

use super::{APP, Cluster, PASSWORD, eventually};
use crate::{
    client::Endpoint,
    process::{Kind, free_ports},
    zookeeper::{Session, request},
};

pub(super) const SERVICE: &str = "web";
const NO_NODE: i32 = -101;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordKind {
    Key,
    Znode,
    Instance,
}

/// One key, znode or service instance.
#[derive(Clone, Debug)]
pub struct Record {
    kind: RecordKind,
    name: String,
}

impl Record {
    /// Long enough to be stored as a large value.
    fn value(&self) -> String {
        self.name.repeat(150)
    }

    fn path(&self) -> String {
        format!("/{}", self.name)
    }
}

impl Cluster {
    fn record_kinds(&self) -> Vec<RecordKind> {
        let mut kinds = match self.situation().data {
            Data::Keys => vec![RecordKind::Key],
            Data::Znodes => vec![RecordKind::Znode],
            Data::Services => vec![RecordKind::Instance],
            Data::All => vec![RecordKind::Key, RecordKind::Znode, RecordKind::Instance],
        };
        kinds.retain(|kind| self.kind == Kind::Conclave || *kind == RecordKind::Key);
        kinds
    }

    pub(super) fn plan_zookeeper(&mut self) -> Result<()> {
        if !self.record_kinds().contains(&RecordKind::Znode) {
            return Ok(());
        }
        let users = self.dir.join("zookeeper-users");
        fs::write(&users, format!("{APP}:{PASSWORD}\n"))?;
        self.setting.conclave_flags.push(format!("--zookeeper-sasl-users-file={}", users.display()));
        for member in &mut self.members {
            member.zookeeper = Some(SocketAddr::new(member.client.ip(), free_ports()?.0.port()));
        }
        Ok(())
    }

    /// Writes one record of each kind as the application, through the member under test.
    pub async fn write_record(&mut self) -> Result<()> {
        let endpoint = self.app_endpoint(self.subject())?;
        for kind in self.record_kinds() {
            let record = eventually("acknowledged record", async || self.write_one(kind, &endpoint).await).await?;
            self.setting.records.push(record);
        }
        Ok(())
    }

    /// Like [`Self::write_record`], but for a disturbed cluster, which may or must refuse.
    pub async fn attempt_record(&mut self) -> Result<()> {
        if self.is_unimpeded() {
            return self.write_record().await;
        }
        let endpoint = self.app_endpoint(self.subject())?;
        let attempts = self.record_kinds().into_iter().map(|kind| self.attempt(self.write_one(kind, &endpoint)));
        let written: Vec<_> = try_join_all(attempts).await?.into_iter().flatten().collect();

        let must_refuse = matches!(self.situation().condition, Condition::NoSpace | Condition::NoQuorum);
        ensure!(!must_refuse || written.is_empty(), "the cluster acknowledged {written:?}");
        self.setting.records.extend(written);
        Ok(())
    }

    async fn write_one(&self, kind: RecordKind, endpoint: &Endpoint) -> Result<Record> {
        let record = Record { kind, name: format!("record-{:016x}", rand::random::<u64>()) };
        match kind {
            RecordKind::Key => {
                endpoint.library_client().await?.put(record.name.clone(), record.value()).await?;
            }
            RecordKind::Znode => {
                let mut session = self.zookeeper_session(self.subject()).await?;
                session
                    .succeed(&request::create(&record.path(), record.value().as_bytes(), request::PERSISTENT))
                    .await?;
                session.succeed(&request::empty(Opcode::CloseSession)).await?;
            }
            RecordKind::Instance => {
                // The registry has no namespaces.
                let direct = self.direct_app_endpoint(self.subject());
                let endpoint = if self.situation().route == Route::Proxy { &direct } else { endpoint };
                let instance = ServiceInstance {
                    service: SERVICE.into(),
                    id: record.name.clone(),
                    // The endpoint record holds only the address, and the log checker needs every value to be unique.
                    host: record.name.clone(),
                    port: 80,
                    ..Default::default()
                };
                endpoint.library_client().await?.registry().register(instance).await?;
            }
        }
        Ok(record)
    }

    async fn zookeeper_session(&self, n: usize) -> Result<Session> {
        let mut session = Session::open(self.members[n].zookeeper.context("no ZooKeeper listener")?).await?;
        session.succeed(&request::auth("digest", &format!("{APP}:{PASSWORD}"))).await?;
        Ok(session)
    }

    /// Waits until member `n` answers. Its first answer must have every acknowledged record.
    pub async fn check_records(&self, n: usize) -> Result<()> {
        let lost = eventually("readable records", async || self.lost_records(n).await).await?;
        ensure!(lost.is_empty(), "{} lost or altered {lost:?}", self.members[n].name);
        Ok(())
    }

    /// Returns the acknowledged records that are missing or wrong in the local state of member `n`.
    pub async fn lost_records(&self, n: usize) -> Result<Vec<Record>> {
        let mut lost = self.lost_keys_and_instances(n).await?;
        if self.members[n].zookeeper.is_none() {
            return Ok(lost);
        }

        let mut session = self.zookeeper_session(n).await?;
        for record in self.records(RecordKind::Znode) {
            let reply = session.call(&request::read(Opcode::GetData, &record.path(), false)).await?;
            if reply.code == NO_NODE || Reader::new(&reply.body).buffer()? != Some(record.value().as_bytes()) {
                lost.push(record.clone());
            }
        }
        session.succeed(&request::empty(Opcode::CloseSession)).await?;
        Ok(lost)
    }

    /// The part of [`Self::lost_records`] that needs no quorum.
    pub async fn lost_keys_and_instances(&self, n: usize) -> Result<Vec<Record>> {
        let mut client = self.client(n).await?;
        let range = pb::RangeRequest {
            key: format!("{}record-", self.namespace()).into(),
            range_end: format!("{}record.", self.namespace()).into(),
            serializable: true,
            ..Default::default()
        };
        let kvs = client.kv.range(range).await?.into_inner().kvs;
        let has_key = |record: &Record| {
            kvs.iter().any(|kv| kv.key.ends_with(record.name.as_bytes()) && kv.value == record.value())
        };
        let mut lost: Vec<_> = self.records(RecordKind::Key).filter(|record| !has_key(record)).cloned().collect();

        if self.record_kinds().contains(&RecordKind::Instance) {
            let list = ListInstancesRequest { service: SERVICE.into(), serializable: true, ..Default::default() };
            let instances = client.registry.list_instances(list).await?.into_inner().instances;
            let is_listed = |record: &Record| instances.iter().any(|instance| instance.id == record.name);
            lost.extend(self.records(RecordKind::Instance).filter(|record| !is_listed(record)).cloned());
        }
        Ok(lost)
    }

    fn records(&self, kind: RecordKind) -> impl Iterator<Item = &Record> {
        self.setting.records.iter().filter(move |record| record.kind == kind)
    }
}
