//! Loads policies, and rejects limits that the limiter's configuration cannot support.

use std::{fmt::Display, fs, path::Path};

use tidegate_core::policy::PolicySet;
use tracing::warn;

use super::LimiterConfig;
use crate::error::LimiterError;

impl LimiterConfig {
    /// Reads a policy file, validates it against this configuration, and logs any warnings.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or invalid, or has limits that this configuration cannot support.
    pub fn read_policies(&self, file: impl AsRef<Path>) -> Result<PolicySet, LimiterError> {
        let path = file.as_ref();
        let text = fs::read_to_string(path).map_err(LimiterError::of_file("policies", path))?;
        let source = path.display();
        let policies = PolicySet::parse(&text).map_err(|errors| {
            LimiterError::Policies(errors.iter().map(|one| one.in_source(&source)).collect())
        })?;
        let unsupported = self.unsupported_limits(&policies, &source);
        if !unsupported.is_empty() {
            return Err(LimiterError::Policies(unsupported));
        }
        for warning in policies.warnings(self.cluster.is_some()) {
            warn!("{source}: {warning}");
        }
        Ok(policies)
    }

    /// The limits that this configuration cannot serve, each as a line that begins with `source`.
    #[doc(hidden)]
    pub fn unsupported_limits(&self, policies: &PolicySet, source: &dyn Display) -> Vec<String> {
        let Some(obstacle) = self.strict_obstacle() else { return Vec::new() };
        let mut lines = Vec::new();
        for policy in &policies.policies {
            for limit in policy.limits.iter().filter(|limit| limit.is_strict()) {
                let policy = &policy.name;
                lines.push(format!(
                    "{source}: policy \"{policy}\", limit \"{}\", field \"consistency\": strict {obstacle}",
                    limit.name,
                ));
            }
        }
        lines
    }

    /// Why a node with this configuration cannot serve `strict` limits, as the end of a sentence.
    #[doc(hidden)]
    pub fn strict_obstacle(&self) -> Option<&'static str> {
        self.cluster.as_ref()?.regions.is_none().then_some(
            "needs a list of all regions: write cluster.regions = { eu = 1, us = 1 } in the node's configuration",
        )
    }
}
