//! Simulates snapshot transfers to followers that need truncated entries. The server's own types make all decisions.
//! This module delivers frames one by one, delays them, cuts connections and crashes either end.

use std::{collections::VecDeque, time::Duration};

use conclave_node::snapshot::{
    endpoint::Incoming,
    sessions::{Outgoing, TransferProgress},
};
use conclave_state::snapshot::{ToReceiver, ToSender};
use conclave_storage::types::MemberId;
use rand::RngExt;

use super::{machine::Machine, observation::Observation, schedule::Task, world::World};

/// `transfer::PAUSE`.
const PAUSE_US: u64 = 500_000;
/// Inverse probabilities that a frame ends its connection, or its process.
const CUT_ONE_IN: u32 = 40;
const DIES_ONE_IN: u32 = 30;

/// A snapshot transfer and its connection.
pub(super) struct Transfer {
    from: usize,
    boot: u64,
    outgoing: Outgoing,
    link: Option<Pipe>,
    /// A connection closed only by the sender. The receiver still reads its buffered frames.
    late: Option<Pipe>,
}

struct Pipe {
    /// The receiver's boot number.
    boot: u64,
    from: MemberId,
    incoming: Incoming,
    frames: VecDeque<ToReceiver>,
    responses: VecDeque<ToSender>,
    chunks: u64,
    /// The receiver accepts no more frames; its final response is in flight.
    closed: bool,
}

/// The source of the last chunk that a machine accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct LastChunk {
    from: MemberId,
    /// The receiver's boot number.
    boot: u64,
}

/// The outcome of delivering a frame.
enum Moved {
    On,
    Died,
}

impl World {
    /// Starts a snapshot transfer.
    pub(super) fn start_snapshot_transfer(&mut self, index: usize, outgoing: Outgoing) {
        let (number, boot) = (self.number(), self.machines[index].boot);
        self.trace(format_args!("m{} sends m{} a snapshot", index + 1, outgoing.to));
        self.transfers.insert(number, Transfer { from: index, boot, outgoing, link: None, late: None });
        self.schedule.after(self.options.snapshot_us, Task::Snapshot(number));
        self.observe_snapshot_slots(index);
    }

    /// Reports each member that would have to wait if it needed a snapshot from this leader now.
    fn observe_snapshot_slots(&mut self, leader: usize) {
        let node = &self.machines[leader].member.as_ref().expect("the member is running").node;
        let applied = node.state().read_view().applied;
        let queues: Vec<_> =
            self.machines.iter().map(|machine| (machine.id, node.snapshots_ahead_of(machine.id))).collect();
        for (member, ahead) in queues.into_iter().filter(|(_, ahead)| !ahead.is_empty()) {
            self.observe(&Observation::SnapshotWaits { member, ahead, applied });
        }
    }

    /// Advances a snapshot transfer by one step.
    pub(super) fn step_snapshot_transfer(&mut self, number: u64) {
        let Some(mut transfer) = self.transfers.remove(&number) else { return };
        let (from, to) = (transfer.from, Self::index_of(transfer.outgoing.to));
        if self.machines[from].boot != transfer.boot {
            return self.sender_is_gone(transfer, to);
        }
        if self.is_paused(from) || self.is_paused(to) {
            return self.schedule_transfer(number, transfer, PAUSE_US);
        }
        if transfer.late.is_some() && self.rng.random() {
            let late = transfer.late.take().expect("just seen");
            self.read_on(late, to);
        }
        let link = (self.machines[from].id, self.machines[to].id);
        let gone = transfer.link.as_ref().is_some_and(|pipe| pipe.boot != self.machines[to].boot);
        let cut = self.network.cuts(link) || self.network.cuts((link.1, link.0));
        if gone || cut || (!self.healing && self.rng.random_ratio(1, CUT_ONE_IN)) {
            if let Some(pipe) = transfer.link.take() {
                self.counts.snapshots_cut += u64::from(pipe.chunks > 0);
                transfer.late = (!gone).then_some(pipe);
            }
            return self.schedule_transfer(number, transfer, PAUSE_US);
        }
        let Some(pipe) = &mut transfer.link else {
            return self.open_pipe(number, transfer, to);
        };
        let forth = pipe.responses.is_empty() || (!pipe.frames.is_empty() && self.rng.random());
        if !forth {
            let response = pipe.responses.pop_front().expect("checked above");
            return self.response_arrives(number, transfer, response);
        }
        let Some(frame) = pipe.frames.pop_front() else {
            // Nothing is in flight, so the receiver has closed the connection.
            transfer.link = None;
            return self.schedule_transfer(number, transfer, PAUSE_US);
        };
        let chunk = matches!(frame, ToReceiver::Chunk(_));
        match self.frame_arrives(pipe, to, frame) {
            Moved::On => {}
            Moved::Died => {
                transfer.link = None;
                self.died(to);
            }
        }
        self.schedule_transfer(number, transfer, self.options.snapshot_us);
        if chunk && self.options.crashes && !self.healing && self.rng.random_ratio(1, DIES_ONE_IN) {
            if self.rng.random() {
                self.counts.snapshot_senders_died += 1;
                self.crash(from, "crashes while sending a snapshot");
            } else {
                self.counts.snapshot_receivers_died += 1;
                self.crash(to, "crashes while receiving a snapshot");
            }
        }
    }

    fn schedule_transfer(&mut self, number: u64, transfer: Transfer, typical_us: u64) {
        self.transfers.insert(number, transfer);
        let delay = self.rng.random_range(typical_us / 2..=typical_us);
        self.schedule.after(delay, Task::Snapshot(number));
    }

    /// Connects if the snapshot is still open, like `peer::snapshot::run_sender`.
    fn open_pipe(&mut self, number: u64, mut transfer: Transfer, to: usize) {
        let sender = self.machines[transfer.from].member.as_ref().expect("the member is running");
        if !sender.node.snapshots().is_open(&transfer.outgoing) {
            return;
        }
        let (local, them) = (self.machines[transfer.from].id, self.machines[to].id);
        // Only a running or recovering member accepts snapshots.
        let takes = |machine: &Machine| machine.member.is_some() || machine.recovery.is_some();
        if !takes(&self.machines[to]) || !self.reaches(local, them) || !takes(&self.machines[to]) {
            return self.schedule_transfer(number, transfer, PAUSE_US);
        }
        if self.machines[transfer.from].boot != transfer.boot {
            return;
        }
        transfer.link = Some(Pipe {
            boot: self.machines[to].boot,
            from: local,
            incoming: Incoming::default(),
            frames: VecDeque::from([transfer.outgoing.begin()]),
            responses: VecDeque::new(),
            chunks: 0,
            closed: false,
        });
        self.schedule_transfer(number, transfer, self.options.snapshot_us);
    }

    fn response_arrives(&mut self, number: u64, mut transfer: Transfer, response: ToSender) {
        let (from, to) = (transfer.from, transfer.outgoing.to);
        self.sync_clock(from);
        let member = self.machines[from].member.as_mut().expect("the member is running");
        match member.node.snapshots().handle_response(&mut transfer.outgoing, response) {
            TransferProgress::InProgress => {
                let frames = &mut transfer.link.as_mut().expect("a response arrived").frames;
                let mut pause = Duration::ZERO;
                while let Some((chunk, delay)) = member.node.snapshots().next_chunk(&mut transfer.outgoing) {
                    frames.push_back(chunk);
                    // The clock stands still here, so each delay includes the earlier ones.
                    pause = delay;
                }
                self.counts.throttle_pauses += u64::from(!pause.is_zero());
                self.schedule_transfer(number, transfer, self.options.snapshot_us + pause.as_micros() as u64);
            }
            TransferProgress::Closed => {}
            TransferProgress::Finished(ok) => {
                self.counts.snapshots_sent += u64::from(ok);
                self.trace(format_args!("m{} finishes the snapshot for m{to}: {response:?}", from + 1));
                self.wake(from);
            }
        }
    }

    fn frame_arrives(&mut self, pipe: &mut Pipe, to: usize, frame: ToReceiver) -> Moved {
        let chunk = matches!(frame, ToReceiver::Chunk(_));
        let machine = &mut self.machines[to];
        if machine.boot != pipe.boot || pipe.closed {
            return Moved::On;
        }
        let taken = match (&machine.member, &machine.recovery) {
            (Some(member), _) => member.node.snapshots().handle_frame(pipe.from, &mut pipe.incoming, frame),
            (None, Some(recovery)) => recovery.frame_handler()(&mut pipe.incoming, frame),
            (None, None) => return Moved::On,
        };
        let Ok(response) = taken else { return Moved::Died };
        let response = response.expect("the sender follows the protocol");
        self.wake(to);
        let machine = &mut self.machines[to];
        let now = LastChunk { from: pipe.from, boot: machine.boot };
        if let ToSender::Have(have @ 1..) = response
            && !chunk
        {
            let before = machine.last_chunk.unwrap_or(now);
            self.counts.snapshots_resumed += 1;
            self.counts.snapshots_passed_on += u64::from(before.from != now.from);
            self.counts.snapshots_after_crash += u64::from(before.boot != now.boot);
            self.trace(format_args!("m{} resumes the snapshot from m{} at chunk {have}", to + 1, now.from));
        }
        let machine = &mut self.machines[to];
        if chunk && matches!(response, ToSender::Have(_) | ToSender::Staged) {
            pipe.chunks += 1;
            machine.last_chunk = Some(now);
            self.counts.snapshot_chunks += 1;
        }
        pipe.responses.push_back(response);
        pipe.closed = !matches!(response, ToSender::Have(_));
        Moved::On
    }

    /// Delivers the buffered frames of a connection that the sender closed.
    fn read_on(&mut self, mut pipe: Pipe, to: usize) {
        while let Some(frame) = pipe.frames.pop_front() {
            match self.frame_arrives(&mut pipe, to, frame) {
                Moved::On => {}
                Moved::Died => return self.died(to),
            }
        }
    }

    fn sender_is_gone(&mut self, transfer: Transfer, to: usize) {
        if let Some(pipe) = transfer.link
            && self.rng.random()
            && !self.is_paused(to)
        {
            self.read_on(pipe, to);
        }
    }
}
