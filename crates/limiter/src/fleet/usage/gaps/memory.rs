//! What a process remembers of the ledger, so that a store that loses data neither forgets a gap nor revives one.

use std::collections::VecDeque;

use super::Ledger;
use crate::fleet::peers::messages::Process;

/// The number of removed gaps beyond which the oldest are forgotten.
const MAX_REMOVED: usize = 256;

#[derive(Debug, Default)]
pub(super) struct LedgerMemory {
    /// The ledger as this process last wrote it, and the identity of that store.
    last: Option<(Ledger, String)>,
    /// The processes whose gaps it has seen removed.
    removed: VecDeque<Process>,
}

impl LedgerMemory {
    /// Whether the store has restarted or been replaced since this process last wrote the ledger.
    pub(super) fn is_of_another(&self, store: &str) -> bool {
        self.last.as_ref().is_some_and(|(_, identity)| identity != store)
    }

    /// Undoes what a loss of data may have done to the ledger of the store with the identity `store`.
    pub(super) fn repair(&self, ledger: &mut Ledger, store: &str) {
        let Some((last, _)) = self.last.as_ref().filter(|_| self.is_of_another(store)) else {
            return;
        };
        ledger.0.retain(|gap| !self.removed.contains(&gap.process));

        // An open gap may have been removed since. If it was lost, its process or a witness writes it again.
        for gap in last.0.iter().filter(|gap| gap.until.is_some()) {
            ledger.put(gap.clone());
        }
    }

    pub(super) fn remember(&mut self, ledger: Ledger, store: String) {
        let has_gap = |process: &Process| ledger.0.iter().any(|gap| gap.process == *process);
        if let Some((last, _)) = self.last.take().filter(|(_, identity)| *identity == store) {
            self.removed.extend(last.0.into_iter().map(|gap| gap.process));
        }
        self.removed.retain(|process| !has_gap(process));
        self.removed.drain(..self.removed.len().saturating_sub(MAX_REMOVED));

        self.last = Some((ledger, store));
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::time::ClusterTime;

    use super::{super::Gap, *};

    fn gap(boot: u64, until: Option<u64>) -> Gap {
        let process = Process { node: "eu/eu-0".into(), boot };
        Gap {
            process,
            from: ClusterTime(1),
            until: until.map(ClusterTime),
            store: None,
            has_store_changed: false,
        }
    }

    #[test]
    fn a_store_that_goes_back_in_time_gets_the_later_verdicts() {
        let mut memory = LedgerMemory::default();
        memory.remember(Ledger(vec![gap(1, None), gap(2, None), gap(3, None)]), "first".into());
        memory.remember(Ledger(vec![gap(2, Some(5)), gap(3, None)]), "first".into());

        let repaired = |gaps, store| {
            let mut ledger = Ledger(gaps);
            memory.repair(&mut ledger, store);
            ledger.0
        };
        assert_eq!(repaired(vec![], "wiped"), [gap(2, Some(5))]);
        assert_eq!(
            repaired(vec![gap(1, None), gap(2, None), gap(4, None)], "restored"),
            [gap(4, None), gap(2, Some(5))]
        );
        // In the same store, another node has had a reason for every change.
        assert_eq!(repaired(vec![gap(1, None)], "first"), [gap(1, None)]);
    }
}
