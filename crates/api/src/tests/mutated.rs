//! Sends malformed requests: a stored corpus (`requests.txt`) and random mutations of it.
//!
//! A request may succeed or fail, but must not crash or hang the member, or go without a response.

use std::time::Duration;

use conclave_wire::etcdserverpb as pb;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::services::{Client, bytes, on_a_member};

const CORPUS: &str = include_str!("requests.txt");

/// The number of mutated requests. They take about two seconds in a debug build.
const CHANGED: usize = 1_500;

/// Lines of the corpus: a method and a message.
fn corpus() -> Vec<(&'static str, Vec<u8>)> {
    let lines = CORPUS.lines().filter(|line| !line.starts_with('#'));
    let parse = |line: &'static str| {
        let (path, message) = line.split_once(' ').expect("a method and a message");
        let byte = |n: usize| u8::from_str_radix(&message[2 * n..2 * n + 2], 16).expect("hexadecimal");
        (path, (0..message.len() / 2).map(byte).collect())
    };
    lines.map(parse).collect()
}

/// One to three changes of the kinds that break parsers.
fn change(message: &mut Vec<u8>, rng: &mut ChaCha8Rng) {
    const ODD: [u8; 6] = [0, 1, 0x7f, 0x80, 0xfe, 0xff];
    for _ in 0..rng.random_range(1..=3) {
        let at = rng.random_range(0..=message.len());
        match rng.random_range(0..5) {
            0 if at < message.len() => message[at] ^= 1 << rng.random_range(0..8),
            1 if at < message.len() => message[at] = ODD[rng.random_range(0..ODD.len())],
            2 => message.truncate(at),
            3 => message.insert(at, rng.random()),
            _ => {
                let end = rng.random_range(at..=message.len());
                let chunk = message[at..end].to_vec();
                message.splice(at..at, chunk);
            }
        }
    }
}

/// Sends `message` and expects a valid status in time.
async fn send(client: &Client, path: &str, message: Vec<u8>) {
    let displayed = format!("{path} {message:02x?}");
    // The deadline ends calls that would wait for a lock or a leader.
    let call = client.raw(path, &message, &[("grpc-timeout", "50m")]);
    let mut replies = tokio::time::timeout(Duration::from_secs(20), call).await.expect(&displayed);
    // `()` decodes any message type.
    while replies.next::<()>().await.is_some() {}
    let (code, _) = replies.status().await;
    assert!(code.parse::<u8>().is_ok_and(|code| code <= 16), "{displayed}: {code:?}");
}

#[test]
fn mutated_requests_leave_the_member_serving() {
    // `CONCLAVE_SEED` selects other mutations.
    let seed = std::env::var("CONCLAVE_SEED").map_or(1, |seed| seed.parse().expect("CONCLAVE_SEED is a number"));
    on_a_member(|client| async move {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let corpus = corpus();
        for (path, message) in &corpus {
            send(&client, path, message.clone()).await;
        }
        for _ in 0..CHANGED {
            let (path, message) = &corpus[rng.random_range(0..corpus.len())];
            let mut message = message.clone();
            change(&mut message, &mut rng);
            send(&client, path, message).await;
        }
        // The member must still serve. Test a read, because a request may have raised an alarm that blocks writes.
        let get = pb::RangeRequest { key: bytes("a"), ..Default::default() };
        client.unary::<pb::RangeResponse>("/etcdserverpb.KV/Range", &get).await.unwrap();
    });
}
