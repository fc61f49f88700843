//! The connections of one thread take turns.

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use h2::client::Builder;
use http::{Request, Response};

use super::{LIMITS, client, run, server};

/// Longer than a connection's turn.
const HEAVY_CALL: Duration = Duration::from_millis(3);

/// The clients share the server's thread, so the order does not depend on the system's scheduler.
#[test]
fn a_light_call_waits_for_at_most_two_heavy_calls_of_another_connection() {
    run(async {
        let served = Rc::new(Cell::new(0_u32));
        let mut clients = Vec::new();
        for cost in [HEAVY_CALL, Duration::ZERO] {
            let (near, far) = tokio::io::duplex(1 << 20);
            let served = Rc::clone(&served);
            server(far, LIMITS, move |request| {
                let served = Rc::clone(&served);
                async move {
                    let started = Instant::now();
                    while started.elapsed() < cost {
                        std::hint::spin_loop();
                    }
                    let ahead = served.replace(served.get() + 1);
                    Response::builder().header("ahead", ahead).body(request.into_body()).unwrap()
                }
            });
            clients.push(client(near, &Builder::new()).await);
        }

        let request = || Request::get("http://localhost/").body(()).unwrap();
        let _heavy: Vec<_> = (0..60).map(|_| clients[0].clone().send_request(request(), true).unwrap()).collect();
        let (light, _) = clients[1].send_request(request(), true).unwrap();

        let ahead: u32 = light.await.unwrap().headers()["ahead"].to_str().unwrap().parse().unwrap();
        assert!((1..=2).contains(&ahead), "{ahead}");
    });
}
