//! The problems of the components outside the limiter.

use std::sync::Arc;

use tidegate_limiter::{
    NodeProblem, ProblemKind,
    internal::expiry_problem,
    telemetry::{ProblemBoard, SpanResult},
};
use tidegate_listener::bodies_rejected;

use super::status::NodeStatus;
use crate::telemetry::LogOutput;

impl NodeStatus {
    /// Adds this node's problems to the limiter's list from now on.
    pub(super) fn report_problems(self: &Arc<Self>) {
        // A strong reference would form a cycle through `control`.
        let node = Arc::downgrade(self);
        self.control.set_problem_source(move |problems| {
            if let Some(node) = node.upgrade() {
                node.add_problems(problems);
            }
        });
    }

    fn add_problems(&self, problems: &mut Vec<NodeProblem>) {
        self.track_counters();
        let validity = self.certificate.tls.as_ref().map(|tls| tls.validity());
        problems.extend(validity.and_then(|it| expiry_problem("listen.cert", it)));

        let delays_start = |problem: &NodeProblem| {
            matches!(problem.kind, ProblemKind::Store | ProblemKind::Starting)
        };
        let is_opening = !self.gate.has_opened() && !problems.iter().any(delays_start);
        let mut add = |kind, text| problems.push(NodeProblem::new(kind, text));
        if is_opening {
            let text = match &self.customers {
                Some(_) => "`listen.http` opens when the customer directory is loaded",
                None => "`listen.http` is about to open",
            };
            add(ProblemKind::Starting, text.to_owned());
        }
        if self.gate.is_draining() {
            add(ProblemKind::Stopping, "the node is stopping".to_owned());
        }

        let reloads = [
            &self.descriptors.reload,
            &self.certificate.state,
            &self.token_keys.reload,
            &self.admin_token.reload,
            &self.read_token.reload,
            &self.service_token.reload,
            &self.check_token.reload,
        ];
        let reloads = self.policies.iter().map(|policies| &policies.reload).chain(reloads);
        for reason in reloads.filter_map(|reload| reload.reason()) {
            add(ProblemKind::RejectedFile, reason);
        }
        for (kind, reason) in self.policies.iter().flat_map(|policies| policies.problems()) {
            add(kind, reason);
        }
        for (kind, reason) in self.customers.iter().flat_map(|it| it.problems()) {
            add(kind, reason);
        }
        for reason in self
            .descriptors
            .problem()
            .or_else(|| self.missing_policies())
            .into_iter()
            .chain(self.missing_receiver())
        {
            add(ProblemKind::IneffectivePolicy, reason);
        }

        #[cfg(feature = "webhooks")]
        for reason in self.webhooks.iter().flat_map(|webhooks| webhooks.problems()) {
            add(ProblemKind::Webhooks, reason);
        }
        #[cfg(feature = "webhooks")]
        for reason in self.notifier.iter().flat_map(tidegate_webhook::Notifier::problems) {
            add(ProblemKind::Events, reason);
        }
    }

    /// Reports the failures that only a rising counter reveals.
    fn track_counters(&self) {
        let track = |kind, total, text| {
            self.control.board().track(kind, total, text, ProblemBoard::RECURRING);
        };
        let [http, grpc] = [&self.listeners.http, &self.listeners.grpc].map(|it| it.stats());
        track(
            ProblemKind::Capacity,
            http.rejected + grpc.rejected + bodies_rejected(),
            "clients get a 503, because the node has reached its limit on connections or request bodies: add nodes, \
             or raise `listen.max_connections` and the open file limit",
        );
        track(
            ProblemKind::DroppedTelemetry,
            LogOutput::dropped_lines(),
            "log lines are being dropped, so the audit log may have gaps: check the log collector",
        );
        track(
            ProblemKind::DroppedTelemetry,
            self.control.limiter().metrics().spans(SpanResult::Dropped).get(),
            "spans are being dropped: check the trace collector, and the node's log",
        );
    }

    /// A source that says `policy = []` is deliberate, and a webhook queue needs no policy.
    fn missing_policies(&self) -> Option<String> {
        #[cfg(feature = "webhooks")]
        if self.webhooks.is_some() {
            return None;
        }
        let has_descriptors = !self.control.limiter().policies().descriptors.is_empty();
        let text = "there is no policy, so every request is allowed: name a policy file in `policies`, or add descriptors";
        (self.policies.is_none() && !has_descriptors).then(|| text.to_owned())
    }

    fn missing_receiver(&self) -> Option<String> {
        #[cfg(feature = "webhooks")]
        if self.notifier.is_some() {
            return None;
        }
        let policies = self.control.limiter().policies();
        let mut limits = policies.policies.iter().flat_map(|policy| &policy.limits);
        let name = &limits.find(|limit| !limit.notify.is_empty())?.name;
        Some(format!("limit \"{name}\" has `notify`, but no events are sent: set `notify.url`"))
    }
}
