//! Loads a chaos test from a policy file or a scenario file.

use std::path::Path;

use tidegate_core::policy::{Algorithm, Consistency, Limit, OnStoreFailure, PolicySet, Scope};
use toml::{Table, Value};

use super::{ChaosTest, traffic};
use crate::scenario::{
    Scenario, ScenarioError, Variant, Variants, parent_dir, parse_policies, policy_text, read,
    read_policies, settings::error_at,
};

/// The `wait` of a limit that is made strict for comparison. Nodes suggest the same value.
const STRICT_WAIT: &str = "500ms";

impl ChaosTest {
    /// Loads a policy file, which requires `regions`, or a scenario file, which lists its own.
    pub fn load(path: &Path, regions: &[String]) -> Result<Self, ScenarioError> {
        let location = path.display().to_string();
        // Anything that is not recognizably a scenario gets its error from the policy loader.
        let table: Table = read(path).ok().and_then(|text| text.parse().ok()).unwrap_or_default();
        if table.contains_key("swarm") {
            return Err(error_at(&location, "run a swarm with `tidegate-sim explore`"));
        }

        let Some(source) = table.get("policies").and_then(Value::as_str) else {
            let (policies, _) = read_policies(path)?;
            if regions.is_empty() {
                let message = "a policy file needs regions, such as `--regions us-east,eu-west`";
                return Err(error_at(&location, message));
            }
            let scenario = traffic::scenario(&policies, &location, regions)?;
            let test = Self::with_alternatives(&scenario, &policies)?;
            return Ok(Self { abuser_cap: Some(traffic::abuser_cap()), ..test });
        };

        if !regions.is_empty() {
            let message = "a scenario lists its regions in `topology.regions`; remove `--regions`";
            return Err(error_at(&location, message));
        }
        if table.contains_key("variant") {
            let variants = Variants::load(path)?;
            return Ok(Self::new(variants.name, variants.all));
        }
        let (policies, _) = policy_text(source, &location, &parent_dir(path))?;
        Self::with_alternatives(&Scenario::load(path)?, &policies)
    }

    fn new(name: String, variants: Vec<Variant>) -> Self {
        let first = &variants[0].scenario;
        let seeds = first.seed..first.seed.saturating_add(first.topology.regions.len() as u64);
        Self { name, variants, seeds, fault: None, abuser_cap: None }
    }

    /// Tests a scenario as configured, and under each consistency that would change one of its limits.
    fn with_alternatives(scenario: &Scenario, policy_text: &str) -> Result<Self, ScenarioError> {
        let mut variants = vec![Variant {
            name: "configured".into(),
            configured: true,
            scenario: scenario.clone(),
        }];

        // Reloads and credits are bound to the configured limits, and a single region has nothing to trade off.
        let is_comparable = scenario.reloads.is_empty()
            && scenario.credits.is_empty()
            && scenario.topology.regions.len() > 1;
        for consistency in [Consistency::Eventual, Consistency::Strict] {
            if is_comparable
                && let Some(text) = with_consistency(policy_text, &scenario.policies, consistency)
            {
                let name = consistency.as_str().to_owned();
                let policies = parse_policies(&text, &format!("the {name} variant"))?;
                let scenario = Scenario { policies, ..scenario.clone() };
                variants.push(Variant { name, configured: false, scenario });
            }
        }
        Ok(Self::new(scenario.name.clone(), variants))
    }
}

/// Whether a limit supports both consistencies.
pub(crate) fn has_choice(limit: &Limit) -> bool {
    limit.scope == Scope::Global && limit.algorithm == Algorithm::FixedWindow
}

/// Rewrites a policy file so that every limit that supports `consistency` uses it. Returns `None` if nothing changes.
pub(crate) fn with_consistency(
    text: &str,
    parsed: &PolicySet,
    consistency: Consistency,
) -> Option<String> {
    let mut file: Table = text.parse().ok()?;
    let mut changed = false;

    // Only the parsed policies know the defaults.
    for (policy_table, policy) in tables(&mut file, "policy").zip(&parsed.policies) {
        let mut changed_limits = Vec::new();
        for (table, limit) in tables(policy_table, "limit").zip(&policy.limits) {
            if has_choice(limit) && limit.consistency != consistency {
                table.insert("consistency".into(), consistency.as_str().into());
                table.remove("wait");
                table.extend(consistency.is_strict().then(|| ("wait".into(), STRICT_WAIT.into())));
                changed_limits.push(&*limit.name);
            }
        }

        // A strict limit allows no overage. No simulated caller is in a tier that has any.
        let tiers = policy_table.get_mut("tier").and_then(Value::as_table_mut);
        for (_, tier) in tiers.into_iter().flatten().filter(|_| consistency.is_strict()) {
            if let Some(names) = tier.get_mut("overage").and_then(Value::as_array_mut) {
                names.retain(|name| name.as_str().is_none_or(|it| !changed_limits.contains(&it)));
            }
        }

        // A policy with a strict limit cannot fail open.
        let policy_changed = !changed_limits.is_empty();
        if policy_changed && policy.on_store_failure == OnStoreFailure::Open {
            policy_table.remove("on_store_failure");
        }
        changed |= policy_changed;
    }
    changed.then(|| file.to_string())
}

fn tables<'a>(table: &'a mut Table, key: &str) -> impl Iterator<Item = &'a mut Table> + use<'a> {
    let array = table.get_mut(key).and_then(Value::as_array_mut);
    array.into_iter().flatten().filter_map(Value::as_table_mut)
}
