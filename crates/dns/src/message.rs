//! Validates requests and encodes responses: EDNS, size limits and truncation.

use hickory_proto::{
    ProtoError,
    op::{Edns, Header, HeaderCounts, Message, MessageType, Metadata, OpCode, Query, ResponseCode, emit_message_parts},
    rr::Record,
    serialize::binary::{BinDecodable, BinEncodable, BinEncoder},
};

/// The size limit over UDP without EDNS.
const PLAIN_UDP_BYTES: u16 = 512;

/// The largest datagram that fits IPv6's minimum MTU, and so is never fragmented. Responses offer it for queries.
const UNFRAGMENTED_BYTES: u16 = 1232;

/// The size of an A record with a compressed name, which is the smallest that the zone has.
const MIN_RECORD_BYTES: u16 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The contents of a response.
#[derive(Default)]
pub(crate) struct Answer {
    pub(crate) code: ResponseCode,
    pub(crate) records: Vec<Record>,
    pub(crate) authority: Option<Record>,
    pub(crate) additional: Vec<Record>,
}

impl Answer {
    pub(crate) fn error(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }

    pub(crate) fn forbid_caching(&mut self) {
        for record in self.records.iter_mut().chain(&mut self.authority).chain(&mut self.additional) {
            record.ttl = 0;
        }
    }
}

pub(crate) struct Response {
    pub(crate) bytes: Vec<u8>,
    pub(crate) metadata: Metadata,
}

/// Responds to `request`, or returns `None` if it is not a DNS request.
///
/// `answer` receives a valid query and a *capacity*: the most records that are worth finding. That is one more than can
/// fit, so an answer that stops at the capacity still overflows, and is marked as truncated.
pub(crate) fn respond(
    request: &[u8],
    transport: Transport,
    max_udp_bytes: u16,
    answer: impl FnOnce(&Query, usize) -> Answer,
) -> Option<Response> {
    let Header { metadata, counts } = Header::from_bytes(request).ok()?;
    if metadata.message_type != MessageType::Query {
        return None;
    }

    // Checking the counts first bounds the cost of decoding. A query may carry an SOA (IXFR), OPT and TSIG.
    let plausible =
        matches!(counts, HeaderCounts { queries: 0..=1, answers: 0, authorities: 0..=1, additionals: 0..=2 });
    let message = if plausible { Message::from_vec(request).ok() } else { None };
    let (query, edns) = message.map_or((None, None), |mut message| (message.queries.pop(), message.edns));
    let request = Request { metadata, query, edns, transport, max_udp_bytes };

    let answer = match &request.query {
        _ if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) => Answer::error(ResponseCode::BADVERS),
        _ if metadata.op_code != OpCode::Query => Answer::error(ResponseCode::NotImp),
        Some(query) => answer(query, usize::from(request.max_bytes() / MIN_RECORD_BYTES) + 1),
        None => Answer::error(ResponseCode::FormErr),
    };
    request.encode(&answer).or_else(|_| request.encode(&Answer::error(ResponseCode::ServFail))).ok()
}

struct Request {
    metadata: Metadata,
    query: Option<Query>,
    edns: Option<Edns>,
    transport: Transport,
    max_udp_bytes: u16,
}

impl Request {
    fn max_bytes(&self) -> u16 {
        match self.transport {
            Transport::Tcp => u16::MAX,
            Transport::Udp => {
                self.edns.as_ref().map_or(0, Edns::max_payload).clamp(PLAIN_UDP_BYTES, self.max_udp_bytes)
            }
        }
    }

    fn encode(&self, answer: &Answer) -> Result<Response, ProtoError> {
        let mut metadata = Metadata::response_from_request(&self.metadata);
        metadata.response_code = answer.code;
        metadata.authoritative = matches!(answer.code, ResponseCode::NoError | ResponseCode::NXDomain);
        let edns = self.edns.as_ref().map(|requested| {
            let mut edns = Edns::new();
            edns.set_max_payload(UNFRAGMENTED_BYTES).set_dnssec_ok(requested.flags().dnssec_ok);
            edns
        });

        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(self.max_bytes());
        let mut header = emit_message_parts(
            &metadata,
            &mut self.query.iter(),
            &mut answer.records.iter(),
            &mut answer.authority.iter(),
            &mut answer.additional.iter(),
            edns.as_ref(),
            None,
            &mut encoder,
        )?;

        // hickory sets TC for any omitted record. Additional records are optional (RFC 2181, section 9), and a TCP client
        // has no larger transport to retry with.
        let written = usize::from(header.counts.answers + header.counts.authorities);
        let complete = written == answer.records.len() + answer.authority.iter().len();
        if header.metadata.truncation && (complete || self.transport == Transport::Tcp) {
            header.metadata.truncation = false;
            let corrected = header.to_bytes()?;
            bytes[..corrected.len()].copy_from_slice(&corrected);
        }
        Ok(Response { bytes, metadata: header.metadata })
    }
}
