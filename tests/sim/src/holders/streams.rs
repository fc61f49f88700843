//! Carries the frames of session streams between clients and members, with delays and in order.
//!
//! A client that gives up a stream resets it late, as if a connection had fallen silent. Until then the member serves the
//! stream beside its successor. A paused member receives frames, and handles them when it continues.

use conclave_wire::conclave::v1::{LockSessionRequest, lock_event::State, lock_session_request::Request};
use rand::RngExt;

use crate::{
    api_runtime::{ApiRuntime, Frame, StreamId, StreamInput},
    schedule::{Task, Thread},
    world::World,
};

/// tokio does not tell when its next timer is due. The timers of an idle runtime are late by up to this much.
const MAX_TIMER_DELAY_US: u64 = 80_000;
const RETRANSMISSION_US: u64 = 200_000;
/// How long a member may take to notice that a client has given up a stream: during the faults, and after them.
const MAX_RESET_DELAY_US: u64 = 5_000_000;
const MAX_HEALED_RESET_DELAY_US: u64 = 1_000_000;

/// A stream that has not ended at its member.
pub(crate) struct Stream {
    pub(super) holder: usize,
    pub(super) member: usize,
    /// `None` after a reset.
    input: Option<StreamInput>,
    /// The earliest arrival of the next frame in each direction.
    to_member_us: u64,
    to_client_us: u64,
}

impl World {
    pub(super) fn open_stream(&mut self, holder: usize, member: usize) -> StreamId {
        let (id, seed) = (self.number(), self.rng.random());
        let input = Some(self.api_of(member, seed).accept(id));
        self.streams.insert(id, Stream { holder, member, input, to_member_us: 0, to_client_us: 0 });
        id
    }

    /// Returns a serving member's handlers, which start with `seed` at their first use.
    pub(crate) fn api_of(&mut self, member: usize, seed: u64) -> &ApiRuntime {
        let machine = &mut self.machines[member];
        let clock_us = machine.local_us(self.schedule.now_us());
        let running = machine.member.as_mut().expect("the member serves");
        running.api.get_or_insert_with(|| ApiRuntime::new(&running.node, clock_us, seed))
    }

    pub(super) fn send_session_request(&mut self, id: StreamId, request: Request) {
        self.send_frame(id, Frame::Request(LockSessionRequest { request: Some(request), others: Vec::new() }));
    }

    /// Sends a frame to the other end, unless the stream has ended.
    pub(super) fn send_frame(&mut self, id: StreamId, frame: Frame) {
        let is_lost = self.options.loss && self.rng.random_ratio(1, 20);
        let delay_us = if is_lost { RETRANSMISSION_US } else { self.rng.random_range(0..=self.options.network_us * 2) };

        let Some(stream) = self.streams.get_mut(&id) else { return };
        let arrival_us = match frame {
            Frame::Request(_) | Frame::Reset => &mut stream.to_member_us,
            Frame::Response(_) | Frame::End(_) => &mut stream.to_client_us,
        };
        *arrival_us = (*arrival_us).max(self.schedule.now_us() + delay_us);
        self.schedule.at(*arrival_us, Task::Frame(id, Box::new(frame)));
    }

    /// Holds back the client's next frames, and in half of the cases the member's too.
    pub(super) fn stall_stream(&mut self, id: StreamId, max_us: u64) {
        let stall_us = self.rng.random_range(0..max_us);
        self.trace(format_args!("stream {id} stalls for {} ms", stall_us / 1_000));

        let Some(stream) = self.streams.get_mut(&id) else { return };
        let until_us = self.schedule.now_us() + stall_us;
        stream.to_member_us = stream.to_member_us.max(until_us);
        if self.rng.random() {
            stream.to_client_us = stream.to_client_us.max(until_us);
        }
    }

    /// Resets a stream that its client has given up, usually after a delay.
    pub(super) fn reset_stream(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if self.rng.random_ratio(2, 3) {
            let max_us = if self.healing { MAX_HEALED_RESET_DELAY_US } else { MAX_RESET_DELAY_US };
            stream.to_member_us = stream.to_member_us.max(self.schedule.now_us()) + self.rng.random_range(0..max_us);
        }
        self.send_frame(id, Frame::Reset);
    }

    pub(crate) fn session_frame_arrives(&mut self, id: StreamId, frame: Frame) {
        match (frame, self.streams.get_mut(&id)) {
            (Frame::Response(response), _) => self.handle_session_response(id, response),
            (Frame::End(_), _) => self.handle_stream_end(id),
            (Frame::Request(request), Some(Stream { input: Some(input), member, .. })) => {
                input.send(&request);
                let member = *member;
                self.wake_thread(member, Thread::Api);
            }
            (Frame::Reset, Some(stream)) => {
                stream.input = None;
                let member = stream.member;
                self.wake_thread(member, Thread::Api);
            }
            // The stream has ended at the member.
            (Frame::Request(_) | Frame::Reset, _) => {}
        }
    }

    pub(crate) fn check_api_timers(&mut self) {
        let later = self.rng.random_range(1_000..MAX_TIMER_DELAY_US);
        self.schedule.after(later, Task::ApiTimers);

        let members: Vec<_> = self.streams.values().map(|stream| stream.member).collect();
        members.into_iter().for_each(|member| self.wake_thread(member, Thread::Api));
    }

    /// Runs a member's handlers, and sends their responses.
    pub(crate) fn step_api(&mut self, member: usize) {
        let machine = &mut self.machines[member];
        let clock_us = machine.local_us(self.schedule.now_us());
        let Some(api) = machine.member.as_mut().and_then(|running| running.api.as_mut()) else { return };
        if !api.run(clock_us) {
            return;
        }

        let (frames, queries, steps) = (api.take_output(), api.take_peer_queries(), api.take_handover_steps());
        queries.into_iter().for_each(|query| self.send_peer_query(query));
        steps.into_iter().for_each(|(call, response)| self.handle_handover_response(call, &response));
        for (id, frame) in frames {
            match &frame {
                Frame::End(reason) => {
                    self.counts.promises_run_out += u64::from(reason.contains("no heartbeat arrived"));
                    self.trace(format_args!("m{} ends stream {id}: {reason}", member + 1));
                    self.send_frame(id, frame);
                    self.streams.remove(&id);
                }
                Frame::Response(response) if self.holder_of(id).is_none() => {
                    let has_key = |state| matches!(state, State::Waiting | State::Held);
                    self.counts.late_keys += u64::from(response.events.iter().any(|event| has_key(event.state())));
                }
                _ => self.send_frame(id, frame),
            }
        }
        // The handlers may have opened or closed watchers.
        self.wake_thread(member, Thread::Watch);
    }

    /// Drops the streams of a member that has stopped. After a loss of power, their clients hear nothing.
    pub(crate) fn disconnect_holders(&mut self, member: usize) {
        let lost: Vec<_> =
            self.streams.iter().filter(|(_, stream)| stream.member == member).map(|(id, _)| *id).collect();
        for id in lost {
            if self.rng.random() {
                self.send_frame(id, Frame::End("the connection closed".to_owned()));
            }
            self.streams.remove(&id);
        }
    }
}
