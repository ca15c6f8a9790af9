//! Loads policies with the node's parser, and rejects those that cannot be simulated.

use std::path::Path;

use tidegate_core::policy::{MAX_FILE_BYTES, Policy, PolicySet, Until};

use super::{Scenario, ScenarioError, settings::error_at};
use crate::workload::borrowed;

/// Reads a policy file, and returns its text along with the parsed policies.
pub fn read_policies(path: &Path) -> Result<(String, PolicySet), ScenarioError> {
    let text = read_text(path)?;
    let policies = parse_policies(&text, &path.display().to_string())?;
    Ok((text, policies))
}

fn read_text(path: &Path) -> Result<String, ScenarioError> {
    let name = path.display().to_string();
    if path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml") {
        let message =
            "Envoy descriptor files cannot be simulated; write their limits as a TOML policy file";
        return Err(error_at(&name, message));
    }
    tidegate_text::read(path, MAX_FILE_BYTES as u64).map_err(|cause| error_at(&name, &cause))
}

/// Resolves a scenario's `policies`, which is a path unless it has several lines. Returns the text and its name in errors.
pub(crate) fn policy_text(
    source: &str,
    name: &str,
    dir: &Path,
) -> Result<(String, String), ScenarioError> {
    let location = format!("{name}: policies");
    if source.contains('\n') {
        return Ok((source.to_owned(), location));
    }
    let path = dir.join(source);
    let text = read_text(&path).map_err(|error| error_at(&location, &error.to_string()))?;
    Ok((text, path.display().to_string()))
}

/// Reads any policy file that a node would accept, even if a scenario cannot use it.
pub fn read_node_policies(path: &Path) -> Result<PolicySet, ScenarioError> {
    parse_as_node(&read_text(path)?, &path.display().to_string())
}

fn parse_as_node(text: &str, source: &str) -> Result<PolicySet, ScenarioError> {
    PolicySet::parse(text).map_err(|errors| {
        ScenarioError(errors.iter().map(|error| error.in_source(source)).collect())
    })
}

pub(crate) fn parse_policies(text: &str, source: &str) -> Result<PolicySet, ScenarioError> {
    let policies = parse_as_node(text, source)?;
    if let Some(policy) = policies.policies.iter().find(|policy| !policy.costs.is_empty()) {
        let message = format!(
            "policy \"{}\" has `cost` rules, which cannot be simulated; remove them to test the limits alone, or use `tidegate-sim replay`",
            policy.name
        );
        return Err(error_at(source, &message));
    }
    // Next to other policies, as `tidegate setup` writes it, a policy without limits only causes a warning.
    if let Some(policy) = policies.policies.first()
        && policies.policies.iter().all(|policy| policy.limits.is_empty())
    {
        let message = format!(
            "policy \"{}\" has only `request_limits`, which cannot be simulated; add a [[policy.limit]] like those that its requests send",
            policy.name
        );
        return Err(error_at(source, &message));
    }
    Ok(policies)
}

impl Scenario {
    /// The warnings that a node logs for these policies, followed by the simulator's assumptions about them.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.policies.warnings(self.topology.regions.len() > 1);
        let start = self.schedule.cluster_time(self.schedule.load_start);
        for policy in &self.policies.policies {
            let name = &policy.name;
            if policy.request_limits {
                warnings.push(format!(
                    "policy \"{name}\": simulated requests send no `request_limits`, so only the quotas in the file are tested"
                ));
            }
            if !policy.overrides.is_empty() && !self.uses_override(policy) {
                warnings.push(format!(
                    "policy \"{name}\": no simulated caller matches an override; to test one, add a load with its attributes to a scenario file"
                ));
            }
            if policy.overrides.iter().any(|entry| entry.until != Until::NEVER) {
                let date = Until((start.0 / 1_000_000).try_into().unwrap_or(u32::MAX));
                warnings.push(format!(
                    "policy \"{name}\": `until` is evaluated at the simulated time {date}; a scenario's `date` changes it"
                ));
            }
        }
        warnings
    }

    fn uses_override(&self, policy: &Policy) -> bool {
        self.loads.iter().any(|load| {
            let mut callers = (0..load.callers.count()).map(|caller| load.attributes_of(caller));
            callers.any(|attributes| policy.overrides.find(&borrowed(&attributes)).is_some())
        })
    }
}
