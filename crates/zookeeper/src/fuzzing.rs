//! The fuzz target for the bytes that a ZooKeeper client sends.

use crate::{
    Users, audit,
    auth::sasl::Exchange,
    codec::{Connect, Opcode, Reader, Request},
};

/// Decodes the input as a handshake and as a request.
///
/// # Panics
/// Panics if a request is larger than its encoding allows, or if a guessed SASL token is accepted.
pub fn requests(input: &[u8]) {
    if let Ok(connect) = Connect::decode(Reader::new(input)) {
        assert!(connect.password.len() < input.len());
    }
    let Ok((_, opcode, request)) = Request::decode(Reader::new(input)) else { return };
    // Each path has a four-byte length, and an invalid byte becomes a three-byte character.
    let encoded: usize = audit::describe(opcode, &request).iter().map(|(_, path)| 4 + path.len() / 3).sum();
    assert!(encoded <= input.len());
    match request {
        Request::Write(write) if opcode == Opcode::Multi => assert_eq!(write.ops.len(), write.result_types.len()),
        Request::Sasl { token } => {
            // The nonce depends on the token, so the fuzzer cannot learn the response.
            let (users, mut exchange) = (Users::parse("ann:secret").expect("the line is valid"), Exchange::new(&token));
            assert!(exchange.step(&users, &[]).is_some());
            assert_eq!(exchange.step(&users, &token), None);
        }
        _ => {}
    }
}
