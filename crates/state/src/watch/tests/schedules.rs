//! Explores interleavings of apply, a stream and the hub.

use std::{sync::Arc, time::Duration};

use conclave_storage::types::Revision;
use shuttle::thread;

use super::queues::create;
use crate::watch::{
    Published,
    inbox::{Arrival, Inbox},
};

const ORDERS: usize = 20_000;
const LAST: Revision = Revision(3);

/// The hub may sleep while there are no watchers, but any input wakes it once there is one.
#[test]
fn the_hub_misses_no_wakeup() {
    let run = || {
        let inbox = Arc::new(Inbox::new(10, 1_000));
        let apply = thread::spawn({
            let inbox = Arc::clone(&inbox);
            move || (1..=LAST.0).for_each(|revision| inbox.publish(Revision(revision), Published::Changes([].into())))
        });
        let stream = thread::spawn({
            let inbox = Arc::clone(&inbox);
            move || assert!(inbox.send(create()), "the queue has capacity")
        });
        let (mut seen, mut is_watched, mut arrivals) = (Revision(0), false, Vec::new());
        while !is_watched || seen < LAST {
            assert!(inbox.wait(Duration::from_secs(3_600)), "it is never stopped");
            while {
                let more = inbox.take(2, &mut arrivals);
                for arrival in arrivals.drain(..) {
                    match arrival {
                        Arrival::Changes { revision, .. } | Arrival::Missed { to: revision } => {
                            assert!(revision > seen, "{revision:?} after {seen:?}");
                            seen = revision;
                        }
                        Arrival::Input(_) => is_watched = true,
                    }
                }
                more
            } {}
            if !is_watched {
                inbox.set_idle();
            }
        }
        apply.join().expect("it does not panic");
        stream.join().expect("it does not panic");
    };
    shuttle::check_random(run, ORDERS);
    shuttle::check_pct(run, ORDERS, 3);
}
