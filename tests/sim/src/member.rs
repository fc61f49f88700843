//! A running member: the server's event loop, and a minimal executor for the request handlers that call it.

use std::{
    pin::Pin,
    rc::Rc,
    sync::{Arc, mpsc},
    task::{Context, Wake, Waker},
};

use conclave_node::{
    handle::Handle,
    runtime::{member::Replica, stepped::Stepped},
};
use conclave_replica::{
    log::{EntryKind, LogEntry},
    raft::core::RaftStatus,
};
use conclave_state::state::State;

use super::{
    api_runtime::ApiRuntime,
    disk::SimDir,
    observation::{Slot, digest},
};

pub(super) const DIR: &str = "log";
pub(super) const SNAPSHOTS: &str = "archive";
/// Small enough that a short run fills several segments and deletes some.
pub(super) const SEGMENT_BYTES: u64 = 32 << 10;
/// The ID of the handle's dispatch task. Request IDs start at 1.
const DISPATCH: u64 = 0;

/// A member between a start and a crash.
pub(super) struct Member {
    pub(super) node: Stepped<SimDir>,
    pub(super) handle: Handle,
    /// The ZooKeeper front end, once a client has connected.
    pub(super) zookeeper: Option<Rc<conclave_zookeeper::Worker>>,
    /// The handlers of lock sessions, once a client has connected.
    pub(super) api: Option<ApiRuntime>,
    /// Raft's status as the checker last saw it.
    pub(super) raft_status: RaftStatus,
    /// The virtual time of the next scheduled Raft timer.
    pub(super) timer_us: Option<u64>,
    dispatch: Pin<Box<dyn Future<Output = ()>>>,
    wakes: mpsc::Sender<u64>,
    woken: mpsc::Receiver<u64>,
}

struct TaskWaker {
    task: u64,
    wakes: mpsc::Sender<u64>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // Fails only after the member has crashed.
        let _ = self.wakes.send(self.task);
    }
}

impl Member {
    pub(super) fn new(replica: Replica<SimDir>) -> Self {
        let node = Stepped::new(replica);
        let (handle, dispatch) = node.handle().expect("this is the first handle");
        let (wakes, woken) = mpsc::channel();
        let dispatch = Box::pin(dispatch);
        let member = Self {
            node,
            handle,
            zookeeper: None,
            api: None,
            raft_status: RaftStatus::default(),
            timer_us: None,
            dispatch,
            wakes,
            woken,
        };
        member.waker(DISPATCH).wake();
        member
    }

    pub(super) fn waker(&self, task: u64) -> Waker {
        Arc::new(TaskWaker { task, wakes: self.wakes.clone() }).into()
    }

    /// Runs the dispatch task if it was woken. Returns the requests whose handlers were woken.
    pub(super) fn dispatch(&mut self) -> Vec<u64> {
        let mut requests = Vec::new();
        while let Ok(task) = self.woken.try_recv() {
            if task == DISPATCH {
                let waker = self.waker(DISPATCH);
                assert!(self.dispatch.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            } else {
                requests.push(task);
            }
        }
        requests
    }

    /// Whether the server would accept client requests.
    pub(super) fn serves(&self) -> bool {
        self.node.has_started() && self.handle.readiness().is_open()
    }

    pub(super) fn state(&self) -> &State {
        self.node.state()
    }

    pub(super) fn leases(&self) -> usize {
        conclave_state::lease::all(&self.state().read_view().view).len()
    }
}

pub fn slot(entry: &LogEntry) -> Slot {
    let change = entry.kind != EntryKind::Normal;
    Slot { index: entry.index, term: entry.term, digest: digest(&entry.data), change }
}
