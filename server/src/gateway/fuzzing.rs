//! Fuzzes the splitting and conversion of JSON requests.

use std::sync::LazyLock;

use bytes::BytesMut;
use conclave_api::Status;

use super::{Routes, json, requests::Scan};

/// The length of gRPC's message prefix.
const PREFIX: usize = 5;

/// The first byte chooses the route, the rest is a body.
pub(crate) fn gateway(input: &[u8]) {
    static ROUTES: LazyLock<Routes> = LazyLock::new(Routes::load);
    let Some((&route, body)) = input.split_first() else { return };
    let route = &ROUTES.all()[usize::from(route) % ROUTES.all().len()];
    let values = split_values(body, body.len().max(1));
    assert_eq!(values, split_values(body, 1), "byte by byte");
    for value in values {
        let Ok(framed) = json::read(&value, &route.request_type) else { continue };
        // The message must round-trip through JSON, unless it is nested too deeply to decode.
        let Ok(written) = json::write(framed.slice(PREFIX..), &route.request_type, false) else { continue };
        assert_eq!(json::read(&written, &route.request_type).map_err(|Status { text, .. }| text), Ok(framed));
    }
    // Also treat the body as an encoded response.
    let _ = json::write(body.to_vec().into(), &route.response_type, true);
}

/// Splits `body` into JSON values as if it arrived in chunks of `chunk_size` bytes. The last item is the remainder.
fn split_values(body: &[u8], chunk_size: usize) -> Vec<BytesMut> {
    let mut scan = Scan::default();
    let mut rest = BytesMut::new();
    let mut values = Vec::new();
    for chunk in body.chunks(chunk_size) {
        rest.extend_from_slice(chunk);
        while let Some(end) = scan.end(&rest) {
            values.push(rest.split_to(end));
        }
    }
    values.push(rest);
    values
}
