//! Notices endpoints without a node, to which a Service with a traffic policy of `Local` sends no request.

use std::time::Duration;

use tokio::time::Instant;

use super::plan::Plan;
use crate::sync::problem::{Problem, Reason};

/// A Pod's program can register before Kubernetes shows the Pod as running, and its record can outlive the Pod.
const GRACE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct LocalPolicy {
    /// Set while an endpoint has no node.
    report_at: Option<Instant>,
    /// Set until that is reported.
    pub(super) next_check: Option<Instant>,
}

impl LocalPolicy {
    /// `policy` is the Service's field that is `Local`, if any.
    pub(super) fn check(&mut self, policy: Option<&str>, plan: &Plan) -> Option<Problem> {
        let report_at = self.report_at.take().unwrap_or_else(|| Instant::now() + GRACE);
        self.next_check = None;
        let policy = policy?;
        let cause = if plan.are_pods_forbidden() {
            "the sync may not list Pods, so no imported endpoint has a node; let it list and watch Pods".to_owned()
        } else {
            let ip = plan.first_without_pod()?;
            self.report_at = Some(report_at);
            if report_at > Instant::now() {
                self.next_check = Some(report_at);
                return None;
            }
            format!(
                "the endpoint {ip} has no node, because it is not the address of exactly one running Pod in this \
                 namespace; import only such Pods"
            )
        };

        let note =
            format!("{policy}: Local sends requests only to endpoints on the same node, but {cause}, or use Cluster");
        Some(Problem::new(Reason::LocalTrafficPolicy, note))
    }
}
