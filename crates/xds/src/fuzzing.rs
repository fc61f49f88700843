//! The fuzz target for xDS requests.

use bytes::Bytes;
use conclave_registry::Catalog;
use prost::Message;

use crate::{envoy::DiscoveryResponse, subscriptions::Subscriptions};

/// Handles requests that are separated by the byte 0xff. Each causes at most one response, and repeating it causes none.
pub fn requests(input: &[u8]) {
    let (catalog, mut subscriptions) = (Catalog::from_instances(1, []), Subscriptions::default());
    for request in input.split(|byte| *byte == 0xff).map(Bytes::copy_from_slice) {
        if request.len() > crate::MAX_REQUEST_BYTES || subscriptions.handle(request.clone()).is_err() {
            return;
        }
        if let Some(chunks) = subscriptions.next_response(&catalog, &|_| true, &Some) {
            assert!(DiscoveryResponse::decode(&chunks.concat()[..]).is_ok());
        }
        assert_eq!(subscriptions.handle(request), Ok(()));
        assert_eq!(subscriptions.next_response(&catalog, &|_| true, &Some), None);
    }
}
