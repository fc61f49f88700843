//! Simulates snapshot transfers to followers that need truncated entries. The server's own types make all decisions.
//! This module delivers frames one by one, delays them, cuts connections and crashes either end.

use std::{collections::VecDeque, time::Duration};

use conclave_node::snapshot::sessions::{Heard, Incoming, Outgoing};
use conclave_state::snapshot::{ToReceiver, ToSender};
use conclave_storage::types::MemberId;
use rand::RngExt;

use super::{machine::Machine, schedule::Task, world::World};

/// `transfer::PAUSE`.
const PAUSE_US: u64 = 500_000;
/// Inverse probabilities that a frame ends its connection, or its process.
const CUT_ONE_IN: u32 = 40;
const DIES_ONE_IN: u32 = 30;

/// A snapshot transfer and its connection.
pub(super) struct Transfer {
    from: usize,
    life: u64,
    outgoing: Outgoing,
    link: Option<Pipe>,
    /// A connection closed only by the sender. The receiver still reads its buffered frames.
    late: Option<Pipe>,
}

struct Pipe {
    /// The receiver's boot number.
    life: u64,
    from: MemberId,
    incoming: Incoming,
    frames: VecDeque<ToReceiver>,
    answers: VecDeque<ToSender>,
    chunks: u64,
    /// The receiver accepts no more frames; its final response is in flight.
    closed: bool,
}

/// The source of the last chunk that a machine accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct LastChunk {
    from: MemberId,
    /// The receiver's boot number.
    life: u64,
}

/// The outcome of delivering a frame.
enum Moved {
    On,
    Died,
}

impl World {
    /// Starts a snapshot transfer.
    pub(super) fn archive_goes(&mut self, place: usize, outgoing: Outgoing) {
        let (number, life) = (self.number(), self.machines[place].life);
        self.note(format_args!("m{} sends m{} a snapshot", place + 1, outgoing.to));
        self.transfers.insert(number, Transfer { from: place, life, outgoing, link: None, late: None });
        self.schedule.after(self.options.archive_us, Task::Archive(number));
    }

    /// Advances a snapshot transfer by one step.
    pub(super) fn carry_archive(&mut self, number: u64) {
        let Some(mut transfer) = self.transfers.remove(&number) else { return };
        let (from, to) = (transfer.from, Self::place(transfer.outgoing.to));
        if self.machines[from].life != transfer.life {
            return self.sender_is_gone(transfer, to);
        }
        if self.is_paused(from) || self.is_paused(to) {
            return self.carry_later(number, transfer, PAUSE_US);
        }
        if transfer.late.is_some() && self.rng.random() {
            let late = transfer.late.take().expect("just seen");
            self.read_on(late, to);
        }
        let link = (self.machines[from].id, self.machines[to].id);
        let gone = transfer.link.as_ref().is_some_and(|pipe| pipe.life != self.machines[to].life);
        let cut = self.network.cuts(link) || self.network.cuts((link.1, link.0));
        if gone || cut || (!self.healing && self.rng.random_ratio(1, CUT_ONE_IN)) {
            if let Some(pipe) = transfer.link.take() {
                self.counts.archives_cut += u64::from(pipe.chunks > 0);
                transfer.late = (!gone).then_some(pipe);
            }
            return self.carry_later(number, transfer, PAUSE_US);
        }
        let Some(pipe) = &mut transfer.link else {
            return self.open_pipe(number, transfer, to);
        };
        let forth = pipe.answers.is_empty() || (!pipe.frames.is_empty() && self.rng.random());
        if !forth {
            let answer = pipe.answers.pop_front().expect("checked above");
            return self.answer_arrives(number, transfer, answer);
        }
        let Some(frame) = pipe.frames.pop_front() else {
            // Nothing is in flight, so the receiver has closed the connection.
            transfer.link = None;
            return self.carry_later(number, transfer, PAUSE_US);
        };
        let chunk = matches!(frame, ToReceiver::Chunk(_));
        match self.frame_arrives(pipe, to, frame) {
            Moved::On => {}
            Moved::Died => {
                transfer.link = None;
                self.died(to);
            }
        }
        self.carry_later(number, transfer, self.options.archive_us);
        if chunk && self.options.crashes && !self.healing && self.rng.random_ratio(1, DIES_ONE_IN) {
            if self.rng.random() {
                self.counts.archive_senders_died += 1;
                self.crash(from, "crashes while sending a snapshot");
            } else {
                self.counts.archive_receivers_died += 1;
                self.crash(to, "crashes while receiving a snapshot");
            }
        }
    }

    fn carry_later(&mut self, number: u64, transfer: Transfer, usual_us: u64) {
        self.transfers.insert(number, transfer);
        let delay = self.rng.random_range(usual_us / 2..=usual_us);
        self.schedule.after(delay, Task::Archive(number));
    }

    /// Connects if the snapshot is still open, like `carry_out`.
    fn open_pipe(&mut self, number: u64, mut transfer: Transfer, to: usize) {
        let sender = self.machines[transfer.from].member.as_ref().expect("the member is running");
        if !sender.node.snapshots().is_open(&transfer.outgoing) {
            return;
        }
        let (me, them) = (self.machines[transfer.from].id, self.machines[to].id);
        // Only a running or recovering member accepts snapshots.
        let takes = |machine: &Machine| machine.member.is_some() || machine.recovery.is_some();
        if !takes(&self.machines[to]) || !self.reaches(me, them) || !takes(&self.machines[to]) {
            return self.carry_later(number, transfer, PAUSE_US);
        }
        if self.machines[transfer.from].life != transfer.life {
            return;
        }
        transfer.link = Some(Pipe {
            life: self.machines[to].life,
            from: me,
            incoming: Incoming::default(),
            frames: VecDeque::from([transfer.outgoing.begin()]),
            answers: VecDeque::new(),
            chunks: 0,
            closed: false,
        });
        self.carry_later(number, transfer, self.options.archive_us);
    }

    fn answer_arrives(&mut self, number: u64, mut transfer: Transfer, answer: ToSender) {
        let (from, to) = (transfer.from, transfer.outgoing.to);
        self.sync_clock(from);
        let member = self.machines[from].member.as_mut().expect("the member is running");
        match member.node.snapshots().handle_response(&mut transfer.outgoing, answer) {
            Heard::GoesOn => {
                let frames = &mut transfer.link.as_mut().expect("a response arrived").frames;
                let mut pause = Duration::ZERO;
                while let Some((chunk, delay)) = member.node.snapshots().next_chunk(&mut transfer.outgoing) {
                    frames.push_back(chunk);
                    // The clock stands still here, so each delay includes the earlier ones.
                    pause = delay;
                }
                self.counts.throttle_pauses += u64::from(!pause.is_zero());
                self.carry_later(number, transfer, self.options.archive_us + pause.as_micros() as u64);
            }
            Heard::Closed => {}
            Heard::Over(ok) => {
                self.counts.archives_sent += u64::from(ok);
                self.note(format_args!("m{} finishes the snapshot for m{to}: {answer:?}", from + 1));
                self.wake(from);
            }
        }
    }

    fn frame_arrives(&mut self, pipe: &mut Pipe, to: usize, frame: ToReceiver) -> Moved {
        let chunk = matches!(frame, ToReceiver::Chunk(_));
        let machine = &mut self.machines[to];
        if machine.life != pipe.life || pipe.closed {
            return Moved::On;
        }
        let taken = match (&machine.member, &machine.recovery) {
            (Some(member), _) => member.node.snapshots().handle_frame(pipe.from, &mut pipe.incoming, frame),
            (None, Some(recovery)) => recovery.frame_handler()(&mut pipe.incoming, frame),
            (None, None) => return Moved::On,
        };
        let Ok(answer) = taken else { return Moved::Died };
        let answer = answer.expect("the sender follows the protocol");
        self.wake(to);
        let machine = &mut self.machines[to];
        let now = LastChunk { from: pipe.from, life: machine.life };
        if let ToSender::Have(have @ 1..) = answer
            && !chunk
        {
            let before = machine.last_chunk.unwrap_or(now);
            self.counts.archives_resumed += 1;
            self.counts.archives_passed_on += u64::from(before.from != now.from);
            self.counts.archives_after_crash += u64::from(before.life != now.life);
            self.note(format_args!("m{} resumes the snapshot from m{} at chunk {have}", to + 1, now.from));
        }
        let machine = &mut self.machines[to];
        if chunk && matches!(answer, ToSender::Have(_) | ToSender::Staged) {
            pipe.chunks += 1;
            machine.last_chunk = Some(now);
            self.counts.archive_chunks += 1;
        }
        pipe.answers.push_back(answer);
        pipe.closed = !matches!(answer, ToSender::Have(_));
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
