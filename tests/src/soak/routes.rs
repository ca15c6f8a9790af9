//! The requests of a soak, and their policies.

use std::time::Duration;

use super::features;
use crate::{load::Flow, replay::GlobalPolicy};

/// One kind of request, with a policy of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Route {
    /// A global quota that is never reached. Its requests to a node are paused while that is killed, so the counts must
    /// match the answers exactly.
    Exact,
    /// A global quota that is never reached, without a pause for kills: a killed node's last admissions may be lost.
    Rough,
    /// A regional quota that is never reached, and paused like `Exact`.
    Local,
    /// Short windows with far too many requests.
    Busy,
    /// New callers all the time in a short window: records come and go.
    Churn,
}

/// The factor by which the clients of a debug build are slower.
pub(super) const SLOWDOWN: u32 = if cfg!(debug_assertions) { 3 } else { 1 };

impl Route {
    pub(super) const ALL: [Self; 5] =
        [Self::Exact, Self::Rough, Self::Local, Self::Busy, Self::Churn];
    /// The routes that have a ledger.
    pub(super) const BOOKED: [Self; 3] = [Self::Exact, Self::Rough, Self::Local];

    pub(super) const fn path(self) -> &'static str {
        match self {
            Self::Exact => "/exact",
            Self::Rough => "/rough",
            Self::Local => "/local",
            Self::Busy => "/busy",
            Self::Churn => "/churn",
        }
    }

    /// The number of different callers.
    pub(super) const fn callers(self) -> u32 {
        match self {
            Self::Exact | Self::Rough | Self::Local => 12,
            Self::Busy => 20,
            Self::Churn => 2_000,
        }
    }

    /// The pause between two requests of a client.
    pub(super) fn pause(self) -> Duration {
        SLOWDOWN
            * Duration::from_millis(match self {
                Self::Exact => 20,
                Self::Rough | Self::Local => 40,
                Self::Busy => 10,
                Self::Churn => 10,
            })
    }

    /// Whether its requests are paused while their node is killed.
    pub(super) const fn is_quiet_at_kills(self) -> bool {
        matches!(self, Self::Exact | Self::Local)
    }

    pub(super) const fn is_global(self) -> bool {
        matches!(self, Self::Exact | Self::Rough)
    }
}

/// The quantity of the limits whose windows are added up one by one. It never changes.
pub(super) const BY_WINDOW: u64 = 20;
/// The load of these limits, in multiples of the quantity.
const MULTIPLE: f64 = 2.0;

/// How many requests per second one of six nodes gets for each of them.
pub(super) const REQUESTS_PER_SECOND: u64 = 7;

/// The callers whose windows are added up one by one, also while nodes are killed.
pub(super) fn flows() -> [Flow; 2] {
    ["/eventual", "/strict"].map(|route| Flow {
        route: route.into(),
        api_key: "k".into(),
        per_second: MULTIPLE * BY_WINDOW as f64,
    })
}

/// The `strict` bucket and sliding window, whose admissions are replayed in one central meter.
pub(super) fn meters() -> [GlobalPolicy; 2] {
    ["token-bucket", "sliding-window"]
        .map(|algorithm| GlobalPolicy::new(algorithm, "strict", BY_WINDOW / 2, 1))
}

/// The callers of [`meters`].
pub(super) fn meter_flows() -> [Flow; 2] {
    meters().map(|policy| policy.flow("k", MULTIPLE))
}

/// The most records that a node can cache for the requests in the quiet phase. A record stays
/// until its window has ended and was measured.
pub(super) fn records_explained() -> u64 {
    // The different callers of three windows of 5 s, drawn at random, and a tenth more. Each node sees its own.
    let requests = 15_000.0 / Route::Churn.pause().as_millis() as f64;
    let callers = f64::from(Route::Churn.callers());
    let churn = (1.1 * callers * (1.0 - (-requests / callers).exp())) as u64;
    let booked: u32 = Route::BOOKED.map(Route::callers).into_iter().sum();
    // The limits that are added up window by window, and the policy that comes and goes, have one caller each.
    churn + u64::from(2 * Route::Busy.callers() + booked) + 5 + features::RECORDS_MAX
}

/// A quantity that no soak reaches, and two others for the same key.
const PLENTY: [u64; 3] = [1_000_000_000, 2_000_000_000, 500_000_000];

/// The policies after this number of changes: quantities differ, and a policy comes and goes.
pub(super) fn policies(version: usize) -> String {
    let plenty = PLENTY[version % PLENTY.len()];
    let per_second = [20, 30, 15][version % 3];
    let mut text = features::policies();
    text.extend(meters().map(|policy| policy.text));
    // Most global limits have the default mode, which is `eventual`.
    const GLOBAL: &str = "scope = \"global\"\n";
    const PLAIN: &str = "scope = \"global\"\nconsistency = \"plain\"\n";
    const STRICT: &str = "scope = \"global\"\nconsistency = \"strict\"\n";
    for (name, scope) in [("exact", GLOBAL), ("rough", PLAIN), ("local", "")] {
        text.push_str(&format!(
            "[[policy]]\nname = \"{name}\"\nmatch = {{ route = \"/{name}\" }}\nkey = [\"api_key\"]\n\
             [[policy.limit]]\nname = \"for-ever\"\nquantity = {plenty}\nwindow = \"400d\"\n\
             {scope}\n"
        ));
    }
    text.push_str(&format!(
        "[[policy]]\nname = \"busy\"\nmatch = {{ route = \"/busy\" }}\nkey = [\"api_key\"]\n\
         [[policy.limit]]\nname = \"per-second\"\nquantity = {per_second}\nwindow = \"1s\"\n\
         {GLOBAL}\
         [[policy.limit]]\nname = \"per-minute\"\nquantity = 600\nwindow = \"1m\"\n\n\
         [[policy]]\nname = \"churn\"\nmatch = {{ route = \"/churn\" }}\nkey = [\"api_key\"]\n\
         [[policy.limit]]\nname = \"burst\"\nquantity = 2\nwindow = \"5s\"\n{PLAIN}\n"
    ));
    for (name, scope) in [("eventual", GLOBAL), ("strict", STRICT)] {
        text.push_str(&format!(
            "[[policy]]\nname = \"{name}\"\nmatch = {{ route = \"/{name}\" }}\nkey = [\"api_key\"]\n\
             [[policy.limit]]\nname = \"per-second\"\nquantity = {BY_WINDOW}\nwindow = \"1s\"\n{scope}\n"
        ));
    }
    if version % 2 == 1 {
        text.push_str(
            "[[policy]]\nname = \"fleeting\"\nmatch = { route = \"/busy\" }\nkey = []\n\
             [[policy.limit]]\nname = \"all\"\nquantity = 1_000\nwindow = \"1s\"\n",
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use tidegate_core::policy::PolicySet;

    use super::*;

    #[test]
    fn every_version_is_valid_and_each_route_has_a_policy() {
        for version in 0..6 {
            let set = PolicySet::parse(&policies(version)).expect("no mistake");
            for route in Route::ALL {
                let attributes = [("api_key", "k"), ("route", route.path())];
                assert!(set.matching(&attributes).count() >= 1, "{route:?}");
            }
            for flow in flows().into_iter().chain(meter_flows()) {
                let attributes = [("api_key", "k"), ("route", &*flow.route)];
                // Windows are identified by their number alone.
                assert_eq!(set.matching(&attributes).count(), 1, "{flow:?}");
            }
        }
    }
}
