//! A regional store with one key and one window, which runs the real [`step`].

use tidegate_core::{
    ids::{Caller, ConfigEpoch, Key, LimitId, RegionNumber, StoreEpoch},
    store::{
        Access, AllocationRequest, Entries, Entry, IdempotencyRecord, Inherited, LimitKind, Merge,
        OpKind, Operation, OperationReply, Record, Records, RequestId, ShardState, StoreCommand,
        StoreReply, step,
    },
    time::{ClusterTime, Micros, StoreTime, WindowId},
};

pub(crate) const WINDOW: WindowId = WindowId(1);
pub(crate) const NOW: StoreTime = StoreTime(1);
pub(crate) const CHARGE: OpKind = OpKind::Charge { cost: 1, hold: None };
const KEY: Key = Key { caller: Caller([1, 0]), limit: LimitId(1) };

pub(crate) fn region_number(index: usize) -> RegionNumber {
    RegionNumber(index as u32 + 10)
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Store {
    region: RegionNumber,
    allocation: AllocationRequest,
    pub(crate) epoch: StoreEpoch,
    pub(crate) record: Option<Record>,
    pub(crate) shard: ShardState,
}

impl Store {
    /// The open, empty store of region `index`. The quota is the sum of `bases`.
    pub(crate) fn new(index: usize, bases: &[u64]) -> Self {
        Self {
            region: region_number(index),
            allocation: AllocationRequest {
                quota: bases.iter().sum(),
                base: bases[index],
                inherited: Inherited::NONE,
                config: ConfigEpoch(0),
                window_start: ClusterTime(0),
            },
            epoch: StoreEpoch(1),
            record: None,
            shard: ShardState::default(),
        }
    }

    /// Starts an epoch, and with it a recovery.
    pub(crate) fn begin_epoch(&mut self, last_write: Option<StoreTime>) {
        self.epoch.0 += 1;
        self.shard.begin_epoch(NOW, last_write);
    }

    /// Applies an operation on the `strict` limit.
    pub(crate) fn apply(&mut self, work: OpKind) -> OperationReply {
        self.run(self.operation(work), NOW)
    }

    /// Tries to give one more unit to region `to`, and returns whether it did.
    pub(crate) fn give(&mut self, to: usize) -> bool {
        let to = region_number(to);
        let total = self.entries().given(self.region, to, WINDOW) + 1;
        let reply = self.apply(OpKind::Transfer { to, total });
        reply.entries.given(RegionNumber::LOCAL, to, WINDOW) == total
    }

    /// Whether a check would be served after `delay`, if nothing else happened until then.
    pub(crate) fn is_open_after(&self, delay: Micros) -> bool {
        let reply = self.clone().run(self.operation(CHARGE), NOW + delay);
        reply.allocation.is_some_and(|state| state.access == Access::Open)
    }

    /// All entries of the record, with regions named as on the wire.
    pub(crate) fn entries(&self) -> Entries {
        let Some(record) = &self.record else { return Entries::new() };
        let entries = record.entries.all().iter().copied().chain(record.local_entries());
        entries.map(|entry| rename(entry, RegionNumber::LOCAL, self.region)).collect()
    }

    /// Merges entries whose regions are named as on the wire.
    pub(crate) fn merge<'a>(&mut self, entries: impl IntoIterator<Item = &'a Entry>) {
        let localize = |entry: &Entry| rename(*entry, self.region, RegionNumber::LOCAL);
        let entries: Vec<_> = entries.into_iter().map(localize).collect();
        if !entries.is_empty() {
            let operation = Operation::new(KEY, WINDOW, LimitKind::Count, OpKind::Merge);
            self.run(operation.merging(Merge { entries, ..Merge::default() }), NOW);
        }
    }

    fn operation(&self, work: OpKind) -> Operation {
        Operation::new(KEY, WINDOW, LimitKind::Strict(self.allocation), work)
    }

    fn run(&mut self, operation: Operation, now: StoreTime) -> OperationReply {
        let operation = Operation { expires: StoreTime(u64::MAX), ..operation };
        match step(self, &StoreCommand::new(vec![operation]), now) {
            Ok(StoreReply::Done { mut operations, .. }) => operations.remove(0),
            other => panic!("unexpected reply: {other:?}"),
        }
    }
}

fn rename(entry: Entry, from: RegionNumber, to: RegionNumber) -> Entry {
    let renamed = |region| if region == from { to } else { region };
    Entry { region: renamed(entry.region), recipient: renamed(entry.recipient), ..entry }
}

impl Records for Store {
    fn get(&self, _: &Key, _: StoreTime) -> Option<Record> {
        self.record.clone()
    }

    fn epoch(&self) -> StoreEpoch {
        self.epoch
    }

    fn shard_state(&self) -> &ShardState {
        &self.shard
    }

    fn ensure_capacity(&mut self, _: usize, _: StoreTime) -> bool {
        true
    }

    fn put(&mut self, _: &Key, record: Record) {
        self.record = Some(record);
    }

    fn change<T>(
        &mut self,
        _: &Key,
        _: StoreTime,
        change: impl FnOnce(&mut Record) -> T,
    ) -> Option<T> {
        self.record.as_mut().map(change)
    }

    fn recall(&self, _: &Key, _: &RequestId, _: StoreTime) -> Option<IdempotencyRecord> {
        None
    }

    fn remember(&mut self, _: &Key, _: RequestId, _: StoreTime, _: IdempotencyRecord) {}
}
