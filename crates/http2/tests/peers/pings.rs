//! When pings are acknowledged. The clock is paused, so only the server's timers take time.

use std::time::Duration;

use bytes::Bytes;
use h2::{Ping, PingPong, client::SendRequest};
use http::{Request, Response};
use tokio::{
    task::spawn_local,
    time::{Instant, advance, pause},
};

use super::{LIMITS, read_body, run, server};

const INTERVAL: Duration = Duration::from_millis(25);
/// tokio rounds each deadline up to this.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
const LARGE_RESPONSE_BYTES: usize = 20_000;

async fn connect() -> (SendRequest<Bytes>, PingPong) {
    pause();
    let (near, far) = tokio::io::duplex(1 << 16);
    server(far, LIMITS, async |_| Response::new("x".repeat(LARGE_RESPONSE_BYTES)));
    let (client, mut connection) = h2::client::handshake(near).await.unwrap();
    let pings = connection.ping_pong().unwrap();
    spawn_local(connection);
    (client, pings)
}

/// Pings `count` times, each as soon as the previous ping is acknowledged. Returns the round trips.
async fn round_trips(pings: &mut PingPong, count: usize) -> Vec<Duration> {
    let mut times = Vec::new();
    for _ in 0..count {
        let sent = Instant::now();
        pings.ping(Ping::opaque()).await.unwrap();
        times.push(sent.elapsed());
    }
    times
}

#[test]
fn only_a_long_run_of_pings_is_slowed() {
    run(async {
        let (_client, mut pings) = connect().await;
        for _ in 0..2 {
            let times = round_trips(&mut pings, 20).await;
            assert_eq!(times[..8], [Duration::ZERO; 8]);
            assert!(times[10..].iter().all(|time| time.abs_diff(INTERVAL) <= TIMER_RESOLUTION), "{times:?}");
            advance(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn a_large_response_brings_the_acknowledgement_with_it() {
    run(async {
        let (mut client, mut pings) = connect().await;
        round_trips(&mut pings, 20).await;
        for _ in 0..3 {
            let call = async {
                let request = Request::get("http://localhost/").body(()).unwrap();
                let (response, _) = client.send_request(request, true).unwrap();
                read_body(response.await.unwrap().into_body()).await
            };
            let (times, body) = tokio::join!(biased; round_trips(&mut pings, 1), call);
            assert_eq!((times, body.len()), (vec![Duration::ZERO], LARGE_RESPONSE_BYTES));
        }
    });
}
