//! The admin API's backend.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tidegate_cluster::faults::FaultInjector;
use tidegate_core::{
    ids::Secret,
    policy::{Limit, PolicySet},
};
use tidegate_customers::Customers;
use tidegate_limiter::{
    AdjustmentError, LimiterControl,
    fleet::{Fleet, ResolvedCaller},
    telemetry::Metrics,
};
use tidegate_system::secret::BearerToken;
#[cfg(feature = "webhooks")]
use tidegate_webhook::{Notifier, Webhooks};

use super::{
    customers::{Announce, NodeCustomers},
    descriptors::NodeDescriptors,
    listeners::{CallerGate, Listeners},
    policies::NodePolicies,
    reload::{ListenerCertificate, TokenFile, TokenKeys},
};
use crate::api::admin::{Admin, ClusterView, NodeProblem, PolicyControl, Readiness};

/// The parts of a node that `listen.admin` reads.
pub(super) struct NodeStatus {
    pub(super) control: Arc<LimiterControl>,
    pub(super) fleet: Fleet,
    pub(super) gate: Arc<CallerGate>,
    pub(super) listeners: Listeners,
    /// Set if the node has a source of policies.
    pub(super) policies: Option<Arc<NodePolicies>>,
    /// Set if the node has a customer directory.
    pub(super) customers: Option<Arc<NodeCustomers>>,
    pub(super) descriptors: Arc<NodeDescriptors>,
    pub(super) certificate: Arc<ListenerCertificate>,
    pub(super) token_keys: Arc<TokenKeys>,
    /// Set in `tidegate webhook`.
    #[cfg(feature = "webhooks")]
    pub(super) webhooks: Option<Arc<Webhooks>>,
    /// Set if the node has `[notify]`.
    #[cfg(feature = "webhooks")]
    pub(super) notifier: Option<Notifier>,
    pub(super) admin_token: Arc<TokenFile>,
    pub(super) read_token: Arc<TokenFile>,
    pub(super) service_token: Arc<TokenFile>,
    pub(super) check_token: Arc<TokenFile>,
}

impl NodeStatus {
    /// Keeps the customer directory current, if there is one. Never returns.
    pub(super) async fn follow_customers(&self, requests: tokio::sync::watch::Receiver<()>) {
        if let Some(customers) = &self.customers {
            let policies = self.policies.clone();
            let announce: Announce = Arc::new(move |outline| {
                if let Some(policies) = &policies {
                    policies.update(|state| state.directory = Some(Arc::clone(outline)));
                }
            });
            Box::pin(customers.keep_current(requests, &self.control, &announce)).await;
        }
        std::future::pending::<()>().await;
    }

    /// Delivers the events of `notify` thresholds, if the node has a receiver for them. Never returns.
    pub(super) async fn deliver_events(&self) {
        #[cfg(feature = "webhooks")]
        if let Some(notifier) = &self.notifier {
            notifier.run(self.control.limiter()).await;
        }
        std::future::pending::<()>().await;
    }
}

impl Admin for NodeStatus {
    fn reset<'a>(
        &'a self,
        limits: &'a [(ResolvedCaller<'a>, &'a Limit)],
    ) -> BoxFuture<'a, Result<Vec<String>, AdjustmentError>> {
        Box::pin(self.fleet.resets.reset(limits))
    }

    fn ready(&self) -> Readiness {
        let problems = self.problems();
        let reasons = problems.iter().filter(|problem| !problem.is_warning());
        Readiness {
            ready: self.gate.is_ready(),
            store: self.control.store_state().to_owned(),
            sync: if self.control.limiter().has_started() { "done" } else { "running" }.to_owned(),
            peers: self.control.region_states(),
            reasons: reasons.map(|problem| problem.text.clone()).collect(),
            problems,
        }
    }

    fn problems(&self) -> Vec<NodeProblem> {
        self.control.diagnose()
    }

    fn cluster(&self) -> ClusterView {
        self.control.cluster()
    }

    fn fleet(&self) -> Option<Fleet> {
        Some(self.fleet.clone())
    }

    fn customers(&self) -> Customers {
        Customers(self.customers.as_ref().map(|it| Arc::clone(&it.directory)))
    }

    fn policies(&self) -> Arc<PolicySet> {
        self.control.limiter().policies()
    }

    #[cfg(feature = "webhooks")]
    fn webhooks(&self) -> Option<&Webhooks> {
        self.webhooks.as_deref()
    }

    fn policy_control(&self) -> Option<&dyn PolicyControl> {
        self.policies.as_deref().map(|policies| policies as &dyn PolicyControl)
    }

    fn metrics(&self) -> &Metrics {
        self.control.limiter().metrics()
    }

    fn token(&self) -> Option<&BearerToken> {
        self.admin_token.token.as_ref()
    }

    fn read_token(&self) -> Option<&BearerToken> {
        self.read_token.token.as_ref()
    }

    fn service_token(&self) -> Option<&BearerToken> {
        self.service_token.token.as_ref()
    }

    fn hash_key(&self) -> Secret {
        self.control.limiter().hash_key()
    }

    fn faults(&self) -> Option<&FaultInjector> {
        self.control.faults()
    }

    fn render_metrics(&self) -> String {
        self.metrics().render(self.sample())
    }
}
