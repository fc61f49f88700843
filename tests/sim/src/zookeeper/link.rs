//! Stands in for the socket and task of one ZooKeeper connection.

use std::{
    net::{Ipv4Addr, SocketAddr},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker},
};

use conclave_zookeeper::{Close, Connection, Peer, Worker};

pub(super) struct Link {
    pub(super) member: usize,
    /// The front end of the process that accepted the connection.
    pub(super) worker: Rc<Worker>,
    connection: Connection,
    woken: Arc<Woken>,
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

impl Link {
    pub(super) fn new(member: usize, worker: Rc<Worker>, random: [u8; 32], member_ms: u64) -> Self {
        let peer = Peer::plain(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        let connection = Connection::new(Rc::clone(&worker), peer, random, member_ms);
        Self { member, worker, connection, woken: Arc::default() }
    }

    pub(super) fn send(&mut self, bytes: &[u8]) {
        self.connection.receive(bytes);
        self.woken.wake_by_ref();
    }

    /// Runs the server's side, but only when its task would run. Returns its output, and whether it closed.
    pub(super) fn poll(&mut self, member_ms: u64) -> (Vec<u8>, Poll<Close>) {
        if !self.woken.0.swap(false, Relaxed) && self.connection.deadline_ms().is_none_or(|due| member_ms < due) {
            return (Vec::new(), Poll::Pending);
        }
        let waker = Waker::from(Arc::clone(&self.woken));
        let closed = self.connection.poll(&mut Context::from_waker(&waker), member_ms);
        let output = self.connection.output().to_vec();
        if self.connection.consume_output(output.len()) {
            waker.wake();
        }
        (output, closed)
    }
}
