//! Remembers the members' last answer to each question, for the time when none of them answers.

use std::{collections::HashMap, mem, time::Duration};

use hickory_proto::{
    ProtoError,
    op::{Edns, Header, Message, MessageType, OpCode, Query, ResponseCode},
    serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder},
};
use rand::seq::SliceRandom;
use tokio::time::Instant;

use super::Transport;

/// The limit for each of the two generations of answers.
const MAX_GENERATION_BYTES: usize = 4 << 20;
/// Roughly what an answer's question and its place in the map take.
const ENTRY_BYTES: usize = 512;
/// The addresses in an older answer may belong to other programs by now.
const MAX_AGE: Duration = Duration::from_secs(24 * 3_600);
/// The size of queries that a response offers to accept, as a member's does.
const OFFERED_UDP_BYTES: u16 = 1232;

struct Answer {
    response: Vec<u8>,
    received: Instant,
}

/// New answers join the recent generation. Once that is full, it replaces the older one.
#[derive(Default)]
pub(super) struct LastAnswers {
    recent: HashMap<Query, Answer>,
    recent_bytes: usize,
    older: HashMap<Query, Answer>,
}

impl LastAnswers {
    /// Keeps a member's response if it is an answer. That includes an empty one, since resolvers also ask for the
    /// address family that a service does not have.
    pub(super) fn record(&mut self, response: &[u8]) {
        let Some(question) = answered_question(response) else { return };
        let bytes = |response: &[u8]| response.len() + ENTRY_BYTES;
        if let Some(replaced) = self.recent.remove(&question) {
            self.recent_bytes -= bytes(&replaced.response);
        }
        if self.recent_bytes + bytes(response) > MAX_GENERATION_BYTES {
            self.older = mem::take(&mut self.recent);
            self.recent_bytes = 0;
        }

        self.recent_bytes += bytes(response);
        self.recent.insert(question, Answer { response: response.to_vec(), received: Instant::now() });
    }

    /// Returns a response to `request` with the last answer to its question, whichever client and transport got that.
    pub(super) fn replay(&self, request: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let request = Message::from_vec(request).ok().filter(|request| request.metadata.op_code == OpCode::Query)?;
        let [question] = &request.queries[..] else { return None };
        let answer = self.recent.get(question).or_else(|| self.older.get(question))?;
        if answer.received.elapsed() > MAX_AGE {
            return None;
        }

        let mut response = Message::from_vec(&answer.response).ok()?;
        address_to(&mut response, &request, question);
        // Many callers use only the first record. An alias must stay ahead of its addresses.
        if response.answers.iter().all(|record| record.record_type() == question.query_type) {
            response.answers.shuffle(&mut rand::rng());
        }

        // A client that asks over TCP has no larger transport to retry with.
        response.metadata.truncation &= transport == Transport::Udp;
        let max_bytes = if transport == Transport::Udp { request.max_payload() } else { u16::MAX };
        encode(response, max_bytes).ok()
    }
}

/// Returns SERVFAIL for a request that has no last answer. A response gets none, or two servers could loop.
pub(super) fn server_failure(request: &[u8]) -> Option<Vec<u8>> {
    let request =
        Message::from_vec(request).ok().filter(|request| request.metadata.message_type == MessageType::Query)?;
    let [question] = &request.queries[..] else { return None };
    let mut response = Message::error_msg(request.metadata.id, request.metadata.op_code, ResponseCode::ServFail);
    address_to(&mut response, &request, question);
    response.to_vec().ok()
}

fn answered_question(response: &[u8]) -> Option<Query> {
    let mut decoder = BinDecoder::new(response);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let is_answer = matches!(metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
    // An unknown version of EDNS gets an error that the header alone shows as a success, but not as authoritative.
    let has_content = metadata.authoritative || counts.answers > 0 || counts.authorities > 0;
    if is_answer && has_content && counts.queries == 1 { Query::read(&mut decoder).ok() } else { None }
}

/// Copies what a client compares with its request. Some resolvers vary the case of the name.
fn address_to(response: &mut Message, request: &Message, question: &Query) {
    response.metadata.id = request.metadata.id;
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.checking_disabled = request.metadata.checking_disabled;
    response.queries = vec![question.clone()];
    for record in response.answers.iter_mut().filter(|record| record.name == question.name) {
        record.name = question.name.clone();
    }
    response.edns = request.edns.as_ref().map(|requested| {
        let mut edns = Edns::new();
        edns.set_max_payload(OFFERED_UDP_BYTES).set_dnssec_ok(requested.flags().dnssec_ok);
        edns
    });
}

/// Marks the response as truncated if its answers do not fit. Additional records are optional, so they go first.
fn encode(mut response: Message, max_bytes: u16) -> Result<Vec<u8>, ProtoError> {
    let whole = response.to_vec()?;
    if whole.len() <= max_bytes.into() {
        return Ok(whole);
    }

    response.additionals.clear();
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(max_bytes);
    response.emit(&mut encoder)?;
    Ok(bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use hickory_proto::rr::{Name, RData, Record, RecordType, rdata::A};

    use super::*;

    fn request(name: &str) -> Message {
        let mut request = Message::query();
        request.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        request
    }

    fn response(name: &str, code: ResponseCode, addresses: u8) -> Vec<u8> {
        let mut response = Message::response(1, OpCode::Query);
        response.metadata.response_code = code;
        response.metadata.authoritative = true;
        response.queries = request(name).queries;
        let record = |n| Record::from_rdata(Name::from_ascii(name).unwrap(), 0, RData::A(A::new(192, 0, 2, n)));
        response.answers = (0..addresses).map(record).collect();
        response.to_vec().unwrap()
    }

    fn replay(last: &LastAnswers, name: &str, transport: Transport) -> Option<Message> {
        Some(Message::from_vec(&last.replay(&request(name).to_vec().unwrap(), transport)?).unwrap())
    }

    #[test]
    fn an_answer_is_fitted_to_each_request() {
        let mut last = LastAnswers::default();
        last.record(&response("web.consul.", ResponseCode::NoError, 100));

        let over_tcp = replay(&last, "wEb.Consul.", Transport::Tcp).unwrap();
        assert_eq!((over_tcp.answers.len(), over_tcp.metadata.truncation), (100, false));
        assert_eq!(over_tcp.queries[0].name.to_ascii(), "wEb.Consul.");

        let over_udp = last.replay(&request("web.consul.").to_vec().unwrap(), Transport::Udp).unwrap();
        assert!(over_udp.len() <= 512 && Message::from_vec(&over_udp).unwrap().metadata.truncation);
    }

    #[test]
    fn a_removal_replaces_an_answer_and_a_failure_does_not() {
        let mut last = LastAnswers::default();
        last.record(&response("web.consul.", ResponseCode::NoError, 1));
        last.record(&response("web.consul.", ResponseCode::ServFail, 0));
        assert_eq!(replay(&last, "web.consul.", Transport::Udp).unwrap().answers.len(), 1);

        last.record(&response("web.consul.", ResponseCode::NXDomain, 0));
        assert_eq!(replay(&last, "web.consul.", Transport::Udp).unwrap().answers.len(), 0);
    }

    #[test]
    fn only_recent_answers_are_kept() {
        let mut last = LastAnswers::default();
        let capacity = 2 * MAX_GENERATION_BYTES / ENTRY_BYTES;
        for number in 0..=capacity {
            last.record(&response(&format!("n{number}.consul."), ResponseCode::NXDomain, 0));
            last.record(&response("web.consul.", ResponseCode::NoError, 1));
        }
        assert!(last.recent.len() + last.older.len() <= capacity);
        assert!(replay(&last, "n0.consul.", Transport::Udp).is_none());
        assert!(replay(&last, "web.consul.", Transport::Udp).is_some());
    }
}
