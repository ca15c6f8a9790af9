//! Finds *orphaned* counts: billed usage that no running node's policies keep or discard.
//!
//! A reload cannot leave one behind, but a node that starts with other policies can. Every store therefore has a list
//! of the billed counts that its nodes have defined.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use tidegate_core::{
    policy::{BilledCount, PolicySet},
    time::Micros,
};
use tidegate_store::catalog::BILLED_COUNTS_KEY;
use tidegate_system::clock;
use tokio::time::{self, Instant};
use tracing::debug;

use super::billed_usage::BilledUsage;
use crate::{
    codec,
    control::LimiterControl,
    peers::{EveryNode, Peers, Query, RegionError},
    service::Limiter,
    store_change::mark_if_billed,
    stored_list::StoredList,
    telemetry::{ProblemBoard, ProblemKind},
};

type CountList = BTreeSet<BilledCount>;

const COUNTS: StoredList<CountList> =
    StoredList::new(BILLED_COUNTS_KEY, "list of billed counts", RETENTION);
/// The longest window can be exported until twice its length has passed.
const RETENTION: Micros = Micros::from_secs(802 * 86_400);
/// The size of an annotation, less the version and the length of the list.
const MAX_LIST_BYTES: usize = (64 << 10) - 16;

/// How soon a change of this node's policies reaches the list.
const TICK: Duration = Duration::from_millis(250);
/// How often the list is read otherwise. Each node adds to it, since a review may query all of them.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(100);
/// How often the usage of known orphans is looked for again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often the list's lifetime is renewed. Each time costs an idle memory store a snapshot.
const REWRITE_INTERVAL: Duration = Duration::from_secs(86_400);
/// How long other nodes get to connect, or to update the list, before a count is reported.
const GRACE: Duration = Duration::from_secs(2);
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
const REGION_TIMEOUT: Duration = Duration::from_secs(3);

/// The listed counts that no running node accounts for.
#[derive(Default)]
struct Unclaimed {
    orphans: Vec<BilledCount>,
    unused: BTreeSet<BilledCount>,
}

/// The billed counts that a node defines.
#[derive(Encode, Decode)]
pub(crate) struct CountsQuery;

impl Query for CountsQuery {
    const NAME: &str = "counts";
    type Response = CountList;
}

/// The billed counts that a node may use instead of this one.
#[derive(Encode, Decode)]
pub(crate) struct AlternativesQuery(pub(crate) BilledCount);

impl Query for AlternativesQuery {
    const NAME: &str = "alternatives";
    type Response = CountList;
}

impl AlternativesQuery {
    pub(crate) const fn on_every_node(self) -> EveryNode<Self> {
        EveryNode { query: self, within: NODE_TIMEOUT }
    }
}

/// The billed counts that a region's store lists.
#[derive(Encode, Decode)]
pub(crate) struct ListedCountsQuery;

impl Query for ListedCountsQuery {
    const NAME: &str = "listed_counts";
    type Response = CountList;
}

/// A region's orphans, or `None` if its list cannot be read.
#[derive(Encode, Decode)]
pub(crate) struct OrphansQuery;

impl Query for OrphansQuery {
    const NAME: &str = "orphans";
    type Response = Option<Vec<BilledCount>>;
}

/// The list in this region's store.
pub(crate) async fn listed_counts(limiter: &Limiter) -> Result<CountList, RegionError> {
    Ok(COUNTS.read(limiter.store().catalog()).await?.unwrap_or_default())
}

/// Keeps the store's list of billed counts, and finds the orphans in it.
pub(crate) struct Orphans {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) peers: Peers,
    pub(crate) billed_usage: Arc<BilledUsage>,
}

impl Orphans {
    /// Keeps the store's list current, and reports orphans. Never returns.
    pub(crate) async fn watch_billed_counts(&self) {
        let mut listed = self.control.base_policies();
        let mut orphans = Vec::new();
        let [mut review_at, mut recheck_at, mut renew_at] = [Instant::now(); 3];
        let mut ticks = clock::ticks(TICK);
        self.control.started().await;
        loop {
            ticks.tick().await;
            let (policies, now) = (self.control.base_policies(), Instant::now());
            if policies.hash == listed.hash && now < review_at {
                continue;
            }

            let (rechecks, renews) = (recheck_at <= now, renew_at <= now);
            let review = async {
                // A count that has left this process's policies had no usage, was discarded, or was rolled back.
                self.update_count_list(&policies, &listed.billed_counts(), renews).await?;
                listed = policies.clone();
                mark_if_billed(self.control.config(), &policies).await;

                let mut found =
                    self.unclaimed_counts(if rechecks { &[] } else { &orphans }).await?;
                if !found.unused.is_empty() {
                    self.update_count_list(&policies, &found.unused, false).await?;
                }
                if found.orphans.iter().any(|count| !orphans.contains(count)) {
                    time::sleep(GRACE).await;
                    found = self.unclaimed_counts(&found.orphans).await?;
                }
                Ok::<_, RegionError>(found.orphans)
            };
            match review.await {
                Ok(found) => orphans = found,
                Err(error) => {
                    // Other tasks report a store that fails or has unreadable data.
                    debug!("could not review the list of billed counts: {error}");
                    time::sleep(GRACE).await;
                    continue;
                }
            }

            self.report_orphans(&policies, &orphans);
            let nodes = self.control.network().members().len() as u32;
            review_at = Instant::now() + REVIEW_INTERVAL + INTERVAL_PER_NODE * nodes;
            if rechecks {
                recheck_at = now + RECHECK_INTERVAL;
            }
            if renews {
                renew_at = now + REWRITE_INTERVAL;
            }
        }
    }

    /// Updates the list for the last time, since the next start may lack a `discard` or a limit that is in force now.
    pub(crate) async fn list_counts_at_stop(&self, deadline: Instant) {
        let (policies, obsolete) = (self.control.base_policies(), BTreeSet::new());
        let update = self.update_count_list(&policies, &obsolete, false);
        if matches!(time::timeout_at(deadline, update).await, Ok(Ok(()))) {
            mark_if_billed(self.control.config(), &policies).await;
        } else {
            debug!("could not update the list of billed counts before stopping");
        }
    }

    /// This region's orphans, or `None` if its list cannot be read.
    pub(crate) async fn local_orphans(&self) -> Result<Option<Vec<BilledCount>>, RegionError> {
        match self.unclaimed_counts(&[]).await {
            Err(RegionError::Unreadable(_)) => Ok(None),
            found => Ok(Some(found?.orphans)),
        }
    }

    /// Lists the billed counts of `policies`. Removes those that they discard or no longer bill, and the `obsolete` ones.
    /// A node that still bills one of them lists it again.
    async fn update_count_list(
        &self,
        policies: &PolicySet,
        obsolete: &BTreeSet<BilledCount>,
        renews: bool,
    ) -> Result<(), RegionError> {
        let own = policies.billed_counts();
        let update = |stored: Option<CountList>| {
            let before = stored.unwrap_or_default();
            let others =
                before.iter().filter(|it| !obsolete.contains(it) && !policies.accounts_for(it));
            let mut bytes = 0;
            let fitting = others.chain(&own).take_while(|count| {
                bytes += codec::encode(count).len();
                bytes <= MAX_LIST_BYTES
            });
            let list: CountList = fitting.cloned().collect();
            if list != before && bytes > MAX_LIST_BYTES {
                let text = "there are too many billed limits to list, so a start could drop the others unnoticed: use fewer";
                self.control.board().raise(
                    ProblemKind::BackgroundWrites,
                    text,
                    ProblemBoard::ONE_OFF,
                );
            }
            Ok((list != before || renews && !list.is_empty()).then_some(list))
        };
        COUNTS.change(self.limiter.store().catalog(), update).await
    }

    /// Reads the list. The counts in `used` are known to have usage.
    async fn unclaimed_counts(&self, used: &[BilledCount]) -> Result<Unclaimed, RegionError> {
        let mut list = listed_counts(&self.limiter).await?;
        let policies = self.limiter.policies();
        list.retain(|count| !policies.accounts_for(count));

        // During a rolling change, other nodes still count and export them.
        if !list.is_empty() {
            let (regions, query) =
                (self.peers.regions(), EveryNode { query: CountsQuery, within: NODE_TIMEOUT });
            let defined = self.peers.gather(&regions, &query, REGION_TIMEOUT).await;
            let defined: Vec<_> = defined
                .responded
                .into_iter()
                .flat_map(|(_, nodes)| nodes.successes())
                .flatten()
                .collect();
            list.retain(|count| !defined.iter().any(|other| other.continues(count)));
        }

        let mut unclaimed = Unclaimed::default();
        for count in list {
            if used.contains(&count) || self.billed_usage.has_usage(&count).await.unwrap_or(true) {
                unclaimed.orphans.push(count);
            } else {
                unclaimed.unused.insert(count);
            }
        }
        Ok(unclaimed)
    }

    fn report_orphans(&self, policies: &PolicySet, orphans: &[BilledCount]) {
        let problem = (!orphans.is_empty()).then(|| {
            let names: Vec<_> = orphans.iter().map(BilledCount::name).collect();
            format!(
                "the store has billed usage of {}, which the policies no longer count, so no export is final. To \
                 keep it, put the limit back as it was. To give it up, {}",
                names.join(", "),
                policies.discard_advice(orphans),
            )
        });
        self.control.board().set(ProblemKind::OrphanedUsage, problem);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores and policy files keep these, so they must never change.
    #[test]
    fn the_stored_list_and_the_names_are_stable() {
        let file = "[[policy]]\nname = 'api'\nkey = ['user', 'ip']\nlabels = ['user']\n\
            limit = [{ name = 'm', quota = 1, window = 'month', anchor = 'since' }, { name = 'd', quota = 1, window = '2d' }]";
        let counts = PolicySet::parse(file).unwrap().billed_counts();
        let (encode, decode) = (StoredList::<CountList>::encode, StoredList::<CountList>::decode);
        let names: Vec<_> = counts.iter().map(BilledCount::name).collect();
        let hex: Vec<_> = encode(&counts).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(names, ["api/d@0ce6e8f5", "api/m@98ceb34e"]);
        assert_eq!(
            hex.concat(),
            "0102036170690164fd96ad1222ba1530a102fd7c55d842baadd63bfd9a4a1a20cb27bf7400fd00c0ae3b28000000\
             03617069016dfdd1850ffeba1530a102fdeeac0a2926b3534efd6f99c7175ab9378d01056d6f6e74680355544301"
        );

        assert_eq!(decode(&encode(&counts)), Some(counts));
        assert_eq!([decode(&[2, 0]), decode(&[1, 1])], [None, None]);
    }
}
