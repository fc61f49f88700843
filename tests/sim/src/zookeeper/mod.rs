//! Simulated ZooKeeper clients, which exchange bytes with the server's own connection code.
//!
//! K5 compares the result of every command with `model`. The clients check:
//!
//! - Z1: a session's requests take effect once, in order, and are answered in order, also across connections.
//! - Z2: a session never sees the zxid go back.
//! - Z3: writes and `sync` are linearizable, and a read returns the tree at the zxid of its reply.
//! - Z4: watches fire exactly when they should, before any reply that shows the change (`watches`).
//! - Z5: a session does not expire while its client relies on it. This assumes that clocks do not drift.
//!
//! After the faults, each client completes a write and disappears, and every session must expire (R12).

mod client;
mod link;
mod model;
mod request;
mod session;
mod watches;

use std::{error::Error, rc::Rc, task::Poll};

use conclave_state::znode;
use conclave_zookeeper::{Frontend, Options, Services, Worker};
use futures::FutureExt as _;
use rand::RngExt;

use super::{schedule::Task, world::World};
use client::{Client, SESSION_TIMEOUT_MS};
use link::Link;
pub(crate) use model::TreeModel;

const CLIENTS: usize = 4;

#[derive(Default)]
pub(super) struct ZooKeeperClients {
    clients: Vec<Client>,
    /// Connections whose client has left without the server noticing. They still execute their requests.
    abandoned: Vec<Link>,
}

impl World {
    pub(super) fn start_zookeeper_clients(&mut self) {
        self.zookeeper.clients = (0..CLIENTS).map(|number| Client::new(number == 0)).collect();
        self.schedule.after(0, Task::ZooKeeper);
    }

    pub(super) fn zookeeper_is_settled(&self) -> bool {
        let committed = self.checker.committed();
        // The level stays low if a voter lost its disk before it announced its own.
        committed.table().agreed.level < znode::LEVEL
            || (self.zookeeper.clients.is_empty() && committed.zookeeper().sessions().next().is_none())
    }

    pub(super) fn step_zookeeper(&mut self) {
        let delay_us = self.rng.random_range(500..15_000);
        self.schedule.after(delay_us, Task::ZooKeeper);
        let ZooKeeperClients { mut clients, mut abandoned } = std::mem::take(&mut self.zookeeper);
        abandoned.retain_mut(|link| self.poll_link(link).1 && !self.rng.random_ratio(1, 200));
        for (number, client) in clients.iter_mut().enumerate() {
            if let Err(reason) = self.step_zookeeper_client(client, &mut abandoned) {
                self.trace(format_args!("ZooKeeper client {number}: {reason}"));
                panic!("seed {}: ZooKeeper's guarantee is broken: {reason}", self.seed);
            }
        }
        clients.retain_mut(|client| !(std::mem::take(&mut client.has_written) && self.healing));
        self.zookeeper = ZooKeeperClients { clients, abandoned };
        if !self.healing && self.rng.random_ratio(1, 200) {
            self.reap();
        }
        let model = self.checker.committed().zookeeper();
        (self.counts.zk_writes_misordered, self.counts.zk_sessions_expired) = (model.misordered, model.expired);
    }

    fn step_zookeeper_client(&mut self, client: &mut Client, abandoned: &mut Vec<Link>) -> Result<(), Box<dyn Error>> {
        let now_ms = self.true_ms();
        let model = self.checker.committed().zookeeper();
        client.session.check_committed(model)?;
        if !self.options.drift {
            client.session.check_alive(model, now_ms)?;
        }
        let Some(link) = &mut client.link else {
            if now_ms >= client.offline_until_ms
                && let Some(link) = self.open_link()
            {
                client.connect(link, now_ms);
            }
            return Ok(());
        };
        let (output, is_open) = self.poll_link(link);
        // A connection that breaks loses its last output.
        let breaks = !self.healing && self.rng.random_ratio(1, if output.is_empty() { 2_000 } else { 60 });
        let model = self.checker.committed().zookeeper();
        if !breaks {
            client.receive(&output, model, now_ms, &mut self.counts)?;
        }
        client.act(&mut self.rng, model, now_ms);
        if breaks || !is_open || client.has_timed_out(now_ms) {
            abandoned.extend(client.link.take().filter(|_| is_open));
            let longest_ms = if breaks && self.rng.random_ratio(1, 4) { 5_000 } else { 100 };
            client.offline_until_ms = now_ms + self.rng.random_range(0..longest_ms);
        }
        Ok(())
    }

    fn any_serving(&mut self) -> Option<usize> {
        let serving = self.serving();
        (!serving.is_empty()).then(|| serving[self.rng.random_range(0..serving.len())])
    }

    fn open_link(&mut self) -> Option<Link> {
        let index = self.any_serving()?;
        let member = self.machines[index].member.as_mut()?;
        let worker = Rc::clone(member.zookeeper.get_or_insert_with(|| {
            let min_session_timeout_ms = SESSION_TIMEOUT_MS.into();
            let options = Options { min_session_timeout_ms, allow_anonymous: true, ..Options::default() };
            Worker::new(Frontend::new(&member.handle, options, Services::default()), member.handle.clone())
        }));
        Some(Link::new(index, worker, self.rng.random(), self.local_ms(index)))
    }

    /// Returns the server's output, and whether the connection is still open.
    fn poll_link(&mut self, link: &mut Link) -> (Vec<u8>, bool) {
        let index = link.member;
        let worker = self.machines[index].member.as_ref().and_then(|member| member.zookeeper.as_ref());
        let is_running = worker.is_some_and(|worker| Rc::ptr_eq(worker, &link.worker));
        if !is_running || self.is_paused(index) {
            return (Vec::new(), is_running);
        }
        self.sync_clock(index);
        let (output, closed) = link.poll(self.local_ms(index));
        if let Poll::Ready(reason) = closed {
            self.trace(format_args!("m{} closes a ZooKeeper connection: {reason}", index + 1));
        }
        self.wake(index);
        (output, closed.is_pending())
    }

    /// Lets a member propose the deletion of empty containers. Nothing waits for the result.
    fn reap(&mut self) {
        let Some(index) = self.any_serving().filter(|index| !self.is_paused(*index)) else { return };
        self.sync_clock(index);
        let member = self.machines[index].member.as_ref().expect("it serves");
        let _pending = member.handle.zk_reap().now_or_never();
        self.wake(index);
    }
}
