//! Records the start, the cost and the end of each call.

use std::{rc::Rc, time::Instant};

use conclave_state::error::Code;

use super::{metrics, status::Status};
use crate::{
    Api, Method, Shape,
    admission::{Completed, Outcome, ticket::Ticket},
    policy::audit::Record,
    traces::Span,
};

/// Counts a call once as started and once as handled. A call that is dropped early counts as cancelled.
pub(crate) struct Tally {
    api: Rc<Api>,
    method: Method,
    pub(crate) started: Instant,
    has_ended: bool,
    /// Accumulates the call's cost, such as its bytes and handler time, for the report of load by client. `None` if the
    /// call is part of another front end's request, because that request records the cost.
    ticket: Option<Rc<Ticket>>,
    /// The call's entry in the audit log, if it is audited.
    record: Option<Rc<Record>>,
    span: Option<Span>,
}

impl Tally {
    pub(crate) fn start(
        api: &Rc<Api>,
        method: Method,
        ticket: Option<Rc<Ticket>>,
        record: Option<Rc<Record>>,
        span: Option<Span>,
    ) -> Self {
        api.calls.started(method as usize);
        Self { api: Rc::clone(api), method, started: Instant::now(), has_ended: false, ticket, record, span }
    }

    /// Counts the request of a unary call.
    pub(crate) fn received(&self, bytes: usize) {
        metrics::record_request(&self.api.calls, self.method, bytes);
        if let Some(ticket) = &self.ticket {
            ticket.received(bytes);
        }
    }

    /// Counts a response message.
    pub(crate) fn sent(&self, bytes: usize) {
        self.api.calls.methods[self.method as usize].messages_sent.add(1);
        // gRPC frames each message with a prefix that holds its length.
        self.sent_chunk(metrics::PREFIX_BYTES + bytes);
    }

    /// Counts a further chunk of a message.
    pub(crate) fn sent_chunk(&self, bytes: usize) {
        self.api.calls.sent(bytes);
        if let Some(ticket) = &self.ticket {
            ticket.sent(bytes);
            if self.method.shape() != Shape::Unary {
                // A stream may stay open indefinitely, so report its cost so far instead of waiting for its end.
                ticket.report_cost(&self.api.admission);
            }
        }
    }

    /// Runs one step of a call's handler, and adds its work to the call's cost.
    #[inline]
    pub(crate) fn measure<T>(tally: Option<&Self>, step: impl FnOnce() -> T) -> T {
        match tally {
            Some(Self { ticket: Some(ticket), api, .. }) => ticket.measure(&api.admission, step),
            _ => step(),
        }
    }

    /// Records the outcome. Only the first one counts.
    pub(crate) fn end(&mut self, outcome: Result<(), &Status>) {
        if self.has_ended {
            return;
        }
        self.has_ended = true;

        let code = outcome.map_or_else(|status| status.code, |()| Code::Ok);
        if let Some(record) = self.record.take() {
            record.end(outcome);
        }
        if let Some(span) = self.span.take() {
            span.end(code, outcome.err().map_or("", |status| &status.text));
        }

        let calls = &self.api.calls;
        let elapsed = self.started.elapsed();
        calls.handled(self.method as usize, code);
        calls.record_duration(self.method as usize, elapsed);
        metrics::record_end(calls, self.method, code == Code::Ok, elapsed);

        if let Some(ticket) = &self.ticket {
            self.api.admission.complete(&Completed {
                sender: ticket.sender(),
                service: self.method.service(),
                method: self.method.name(),
                key: ticket.prefix(),
                cost: ticket.take_cost(),
                elapsed: (self.method.shape() == Shape::Unary).then_some(elapsed),
                outcome: outcome.map_or_else(Outcome::of_status, |()| Outcome::Ok),
                code: &code,
            });
        }
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        self.end(Err(&Status::new(Code::Canceled, "")));
    }
}
