//! Back-off for members whose Pods terminate repeatedly. It lives in memory: a restarted operator retries at once.

use std::collections::BTreeMap;

use crate::plan::{Observed, PodState, Serial};

const FIRST_DELAY_S: u64 = 2;
const MAX_DELAY_S: u64 = 60;
/// A member's record is dropped after this long without another terminal Pod.
const RESET_AFTER_S: u64 = 600;

/// The most recent terminal Pod of each member of one cluster.
#[derive(Clone, Debug, Default)]
pub struct Backoff(BTreeMap<Serial, Termination>);

#[derive(Clone, Copy, Debug)]
struct Termination {
    pod_uid: u128,
    seen_s: u64,
    delay_s: u64,
}

impl Backoff {
    /// Records terminal Pods and marks those that must wait. A member's first terminal Pod does not wait.
    pub fn apply(&mut self, observed: &mut Observed) {
        let now_s = observed.now_s;
        self.0.retain(|_, last| now_s.abs_diff(last.seen_s) < RESET_AFTER_S);
        for (serial, pod) in &mut observed.pods {
            let PodState::Ended { backing_off } = &mut pod.state else { continue };
            let current = Termination { pod_uid: pod.stamp.uid, seen_s: now_s, delay_s: 0 };
            let last = self.0.entry(*serial).or_insert(current);
            // Another UID means that the Pod was recreated and has ended again. The delays are 0, 2, 4, 8 s and so on.
            if last.pod_uid != current.pod_uid {
                *last = Termination { delay_s: (last.delay_s * 2).clamp(FIRST_DELAY_S, MAX_DELAY_S), ..current };
            }
            *backing_off = now_s.abs_diff(last.seen_s) < last.delay_s;
        }
    }
}
