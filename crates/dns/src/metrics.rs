//! Counts DNS responses.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use conclave_node::metrics::{Kind, Text};
use hickory_proto::op::ResponseCode;

use crate::{Transport, message::Response};

const CODES: [(ResponseCode, &str); 7] = [
    (ResponseCode::NoError, "NOERROR"),
    (ResponseCode::NXDomain, "NXDOMAIN"),
    (ResponseCode::Refused, "REFUSED"),
    (ResponseCode::ServFail, "SERVFAIL"),
    (ResponseCode::FormErr, "FORMERR"),
    (ResponseCode::NotImp, "NOTIMP"),
    (ResponseCode::BADVERS, "BADVERS"),
];

#[derive(Debug, Default)]
pub struct Metrics {
    /// Indexed by transport and response code.
    responses: [[AtomicU64; CODES.len()]; 2],
    truncated: AtomicU64,
    ignored: AtomicU64,
}

impl Metrics {
    pub(crate) fn count(&self, transport: Transport, response: Option<&Response>) {
        let Some(Response { metadata, .. }) = response else {
            self.ignored.fetch_add(1, Relaxed);
            return;
        };
        if let Some(code) = CODES.iter().position(|(code, _)| *code == metadata.response_code) {
            self.responses[transport as usize][code].fetch_add(1, Relaxed);
        }
        self.truncated.fetch_add(metadata.truncation.into(), Relaxed);
    }

    pub fn write(&self, text: &mut Text) {
        text.family("conclave_dns_responses_total", Kind::Counter, "DNS responses, by response code and transport.");
        for (transport, label) in [(Transport::Udp, "udp"), (Transport::Tcp, "tcp")] {
            for ((_, code), count) in CODES.iter().zip(&self.responses[transport as usize]) {
                text.sample(&[("code", code), ("transport", label)], count.load(Relaxed));
            }
        }
        let help = "DNS responses that did not fit a datagram and asked the client to use TCP.";
        text.single("conclave_dns_truncated_total", Kind::Counter, help, self.truncated.load(Relaxed));
        let help = "Messages on the DNS port that were not requests and got no response.";
        text.single("conclave_dns_ignored_total", Kind::Counter, help, self.ignored.load(Relaxed));
    }
}
