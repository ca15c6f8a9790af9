//! Run-time overrides: validation and writes.
//!
//! Every node holds the whole set, so checks never wait for it. `page` defines how copies merge, and `sync` when.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tidegate_core::{
    ids::{Caller, CallerHasher},
    policy::{
        API_KEY, IpNetwork, IpNetworkError, MAX_RUNTIME_OVERRIDES, PolicySet, Until,
        credential_forms, lower_case, parse_address, split_credential,
    },
    store_guard::StoreFailure,
};

use super::override_set::{Entry, Page};
use crate::{
    callers::{CallerId, UtcTime},
    codec,
    control::LimiterControl,
    peers::Peers,
    service::Limiter,
};

pub use super::override_set::{
    ListedOverride, Override, OverrideChange, OverrideEffect, OverrideList, OverrideRequest,
    OverrideWriteError,
};
use activity::Activity;
use replica::Replica;

pub(crate) mod activity;
mod copy;
mod replica;
pub(crate) mod sync;

/// The largest request that restores overrides, in bytes. Its writes fit in one message to a peer.
pub const MAX_RESTORE_BYTES: usize = 48 << 10;
const MAX_NOTE_CHARS: usize = 256;
/// A longer value is stored only as its hash, so that it leaves room for the note.
const MAX_SHOWN_VALUE_BYTES: usize = 512;
const MAX_OVERRIDE_BYTES: usize = 2_048;
const MICROS_PER_SECOND: u64 = 1_000_000;
/// How far in the future a restored override may be dated, in microseconds.
const MAX_CLOCK_SKEW: u64 = 60 * MICROS_PER_SECOND;

const OTHER_SECRET: &str =
    "its value was hashed with another secret: use the original secret, or set the override again";

/// The ways to write an override.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OverrideWrite {
    /// Replaces the overrides of the same subject that it outlasts, and covers the others until it ends.
    Set,
    /// Removes it.
    Remove,
    /// Keeps its original time, so that later changes and removals win.
    Restore,
}

/// The hashes under which the overrides of one value may be stored.
struct ValueHashes {
    /// Stored overrides may predate escapes and folding, or have a key's scheme, so the value also counts as it is given.
    given: Vec<String>,
    of_block: String,
    of_others: String,
}

impl ValueHashes {
    fn select(&self, entry: &Override) -> bool {
        let is_block = entry.effect == OverrideEffect::Block;
        let selected = if is_block { &self.of_block } else { &self.of_others };
        self.given.contains(&entry.hash) || entry.hash == *selected
    }
}

fn invalid(message: impl Into<String>) -> OverrideWriteError {
    OverrideWriteError::Invalid(message.into())
}

/// Whether `old` would never apply again after `new`.
fn outlasts(new: &Override, old: &Override) -> bool {
    new.expiry().unwrap_or(Until::NEVER) >= old.expiry().unwrap_or(Until::NEVER)
}

/// Overrides refer to a policy by its ID, which survives a rename.
fn policy_id(policies: &PolicySet, name: &str) -> String {
    policies.named(name).map_or(name, |policy| &*policy.id).to_owned()
}

/// Validates, stores and replicates run-time overrides. Clones share state.
#[derive(Clone)]
pub struct Overrides {
    limiter: Limiter,
    control: Arc<LimiterControl>,
    peers: Peers,
    replica: Arc<Mutex<Replica>>,
}

impl Overrides {
    pub(crate) fn new(control: Arc<LimiterControl>, peers: Peers) -> Self {
        Self {
            limiter: control.limiter().clone(),
            control,
            peers,
            replica: Arc::new(Replica::empty()),
        }
    }

    /// Lists the unexpired overrides that this node has loaded, the newest first, with the matches on all nodes.
    pub async fn list(&self) -> OverrideList {
        let mut entries = self.select(|_| true);
        entries.sort_by_key(|entry| Reverse(entry.updated.0));
        let is_block = |entry: &&Override| entry.effect == OverrideEffect::Block;
        let blocks: Vec<_> = entries.iter().filter(is_block).map(|entry| entry.id().0).collect();
        let (activity, missing_regions) = self.activity(&blocks).await;

        let policies = self.control.base_policies();
        let mut overrides = self.with_status(entries);
        for listed in &mut overrides {
            listed.warning = activity.warning(&listed.entry, &policies);
            let (checks, last) = activity.matches.get(&listed.id.0).copied().unzip();
            listed.matches = is_block(&&listed.entry).then(|| checks.unwrap_or(0));
            listed.last_match = last.map(UtcTime);
        }
        OverrideList { overrides, missing_regions }
    }

    /// Whether this node has read the overrides from its store since it started.
    pub fn is_loaded(&self) -> bool {
        self.control.progress.overrides_loaded.is_cancelled()
    }

    /// Loads the latest overrides from the store. Call it before preparing a write.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn refresh(&self) -> Result<(), OverrideWriteError> {
        if !self.limiter.has_started() {
            return Err(OverrideWriteError::Unavailable(StoreFailure::Unreachable.into()));
        }
        self.sync(&[]).await.map_err(OverrideWriteError::Unavailable)
    }

    /// Checks that no overrides are hidden from this node, so that an absent one does not exist.
    ///
    /// # Errors
    ///
    /// If a stored page is unreadable, and the node has no copy of it.
    pub fn require_all(&self) -> Result<(), OverrideWriteError> {
        let replica = self.replica.lock();
        let is_empty = |index: &usize| replica.pages[*index] == Page::default();
        let empty: Vec<_> = (0..replica.pages.len()).filter(is_empty).collect();
        self.require_readable(&empty).map_err(OverrideWriteError::Unreadable)
    }

    /// Returns the unexpired overrides that pass `filter`.
    pub fn select(&self, filter: impl Fn(&Override) -> bool) -> Vec<Override> {
        let now = self.now();
        let replica = self.replica.lock();
        let live = replica.pages.iter().flat_map(|page| page.live(now));
        live.filter(|(_, entry)| filter(entry)).map(|(_, entry)| entry.clone()).collect()
    }

    /// Returns the overrides of an attribute value, under one policy or all.
    pub fn of_value(&self, attribute: &str, value: &str, policy: Option<&str>) -> Vec<Override> {
        let hashes = self.value_hashes(attribute, value);
        let policy = policy.map(|name| policy_id(&self.limiter.policies(), name));
        self.select(|entry| {
            entry.attribute == attribute
                && hashes.select(entry)
                && (policy.is_none() || entry.policy == policy)
        })
    }

    /// Lists the overrides that select the value which `value_of` gives for their attribute, the newest first. That
    /// includes the blocks of networks that contain an address.
    pub fn find<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> Vec<ListedOverride> {
        let mut hashes = BTreeMap::new();
        let mut entries = self.select(|entry| value_of(&entry.attribute).is_some());
        entries.retain(|entry| {
            let value = value_of(&entry.attribute).unwrap_or_default();
            let network = entry.to_rule().and_then(|rule| rule.selector.network);
            let of_value = hashes
                .entry(entry.attribute.clone())
                .or_insert_with(|| self.value_hashes(&entry.attribute, value));
            of_value.select(entry)
                || network.zip(parse_address(value)).is_some_and(|(all, one)| all.contains(one))
        });
        entries.sort_by_key(|entry| Reverse(entry.updated.0));
        self.with_status(entries)
    }

    fn value_hashes(&self, attribute: &str, value: &str) -> ValueHashes {
        let network =
            value.parse::<IpNetwork>().ok().filter(|_| attribute == "ip").map(|it| it.to_string());
        let forms = credential_forms(value).filter(|_| attribute == API_KEY);
        let given = forms.chain([network.as_deref().unwrap_or(value).into()]);
        ValueHashes {
            given: given.map(|value| self.override_hash(attribute, &value)).collect(),
            of_block: self.override_hash(attribute, &selected_value(attribute, value, true)),
            of_others: self.override_hash(attribute, &selected_value(attribute, value, false)),
        }
    }

    /// Turns a request into one override per effect, without writing them.
    ///
    /// # Errors
    ///
    /// If the request is contradictory, has a value that cannot match, or names an unknown policy, limit or tier.
    pub fn prepare(&self, request: OverrideRequest) -> Result<Vec<Override>, OverrideWriteError> {
        let OverrideRequest {
            attribute,
            value,
            policy,
            block,
            tier,
            quotas,
            at_least,
            ttl_seconds,
            note,
        } = request;
        if block == (tier.is_some() || !quotas.is_empty() || !at_least.is_empty()) {
            return Err(invalid("an override either blocks, or sets a tier or quotas"));
        }
        if attribute.is_empty() || value.is_empty() {
            return Err(invalid("the attribute and its value must not be empty"));
        }
        if let Some(limit) = quotas.keys().find(|limit| at_least.contains_key(*limit)) {
            return Err(invalid(format!(
                "limit \"{limit}\" has both a quota and a raise: give only one"
            )));
        }
        let network = self.check_value(&attribute, &value, block)?;
        let value = network.map_or_else(
            || selected_value(&attribute, &value, block),
            |network| network.to_string(),
        );
        if ttl_seconds == Some(0) {
            return Err(invalid("an override must last at least one second"));
        }

        let policies = self.control.base_policies();
        let policy = policy.map(|name| policy_id(&policies, &name));
        let is_label = policies
            .policies
            .iter()
            .filter(|one| policy.as_deref().is_none_or(|id| *id == *one.id))
            .any(|one| one.labels.iter().any(|label| **label == *attribute));
        let is_shown = network.is_some() || (is_label && value.len() <= MAX_SHOWN_VALUE_BYTES);
        let now = self.now();
        let start = now.0.div_ceil(MICROS_PER_SECOND);
        let template = Override {
            hash: self.override_hash(&attribute, &value),
            secret_id: self.override_secret_id(),
            attribute,
            value: is_shown.then_some(value),
            policy,
            effect: OverrideEffect::Block,
            until: ttl_seconds.map(|ttl| UtcTime((start + u64::from(ttl)) * MICROS_PER_SECOND)),
            note,
            updated: now,
        };

        let entries: Vec<_> = quotas
            .into_iter()
            .map(|(limit, quota)| OverrideEffect::Quota { limit, quota })
            .chain(
                at_least.into_iter().map(|(limit, quota)| OverrideEffect::Raise { limit, quota }),
            )
            .chain(tier.map(OverrideEffect::Tier))
            .chain(block.then_some(OverrideEffect::Block))
            .map(|effect| Override { effect, ..template.clone() })
            .collect();
        for rule in entries.iter().filter_map(Override::to_rule) {
            policies.validate_override(&rule).map_err(|error| invalid(error.to_string()))?;
        }
        Ok(entries)
    }

    /// Writes overrides to this node, its store and the other regions.
    ///
    /// # Errors
    ///
    /// Every error but [`OverrideWriteError::Unconfirmed`] leaves the overrides unchanged.
    pub async fn write(
        &self,
        write: OverrideWrite,
        mut overrides: Vec<Override>,
    ) -> Result<OverrideChange, OverrideWriteError> {
        if write != OverrideWrite::Remove {
            overrides.iter().try_for_each(|entry| self.check_storable(write, entry))?;
        }
        let earlier = self.select(|old| overrides.iter().any(|new| old.has_subject_of(new)));
        let warnings = if write == OverrideWrite::Set {
            self.override_warnings(&overrides, &earlier, &Box::pin(self.activity(&[])).await.0)
        } else {
            Vec::new()
        };

        // A write may also remove earlier overrides of its subject, which are in other pages.
        let pages: Vec<_> =
            overrides.iter().chain(&earlier).map(|one| Page::index_of(one.id().0)).collect();
        self.sync(&pages).await.map_err(OverrideWriteError::Unavailable)?;
        self.require_readable(&pages).map_err(OverrideWriteError::Unreadable)?;

        let entries = self.write_replica(write, &mut overrides)?;
        self.sync(&[]).await.map_err(OverrideWriteError::Unconfirmed)?;
        let missing_regions = Box::pin(self.push(entries)).await;
        Ok(OverrideChange { overrides: self.with_status(overrides), missing_regions, warnings })
    }

    /// Moves an override from a backup to this cluster's hash key, if the backup shows its value.
    pub fn rehash(&self, mut entry: Override) -> Override {
        let secret_id = self.override_secret_id();
        if let Some(value) = entry.value.as_deref().filter(|_| entry.secret_id != secret_id) {
            entry.hash = self.override_hash(&entry.attribute, value);
            entry.secret_id = secret_id;
        }
        entry
    }

    /// Returns the entries that were written, and keeps only their overrides.
    fn write_replica(
        &self,
        write: OverrideWrite,
        overrides: &mut Vec<Override>,
    ) -> Result<Vec<(Caller, Entry)>, OverrideWriteError> {
        let now = self.now();
        let mut replica = self.replica.lock();
        let mut entries = Vec::new();
        overrides.retain_mut(|one| {
            let id = one.id().0;
            let live = replica.pages.iter().flat_map(|page| page.live(now));
            let earlier: Vec<_> = live
                .filter(|(_, old)| write == OverrideWrite::Set && old.has_subject_of(one))
                .collect();
            let page = replica.page_of(id);
            if write != OverrideWrite::Restore {
                // The newest takes precedence, whatever the clocks of the nodes that wrote them.
                let after =
                    earlier.iter().map(|(old, _)| replica.page_of(*old).next_version(*old, now).0);
                one.updated = UtcTime(after.fold(page.next_version(id, now).0, u64::max));
            }
            for (old, _) in earlier.iter().filter(|(old, entry)| *old != id && outlasts(one, entry))
            {
                entries.push((*old, Entry::Removed(one.updated)));
            }
            let entry = match write {
                OverrideWrite::Remove => Entry::Removed(one.updated),
                OverrideWrite::Set | OverrideWrite::Restore => Entry::Live(Box::new(one.clone())),
            };
            let is_accepted = !one.has_expired(now) && page.accepts(id, &entry);
            entries.extend(is_accepted.then_some((id, entry)));
            is_accepted
        });

        let written: BTreeMap<_, _> = entries.iter().map(|(id, entry)| (*id, entry)).collect();
        let was_live = |id: Caller| replica.page_of(id).live(now).any(|(live, _)| live == id);
        let replaced = written.keys().filter(|id| was_live(**id)).count();
        let added = written.values().filter(|entry| matches!(entry, Entry::Live(_))).count();
        let before: usize = replica.pages.iter().map(|page| page.live(now).count()).sum();
        // Concurrent writes in several regions can exceed the bound. Existing overrides must stay editable then.
        if before + added - replaced > before.max(MAX_RUNTIME_OVERRIDES) {
            return Err(OverrideWriteError::Full);
        }

        for (id, entry) in &entries {
            replica.update(Page::index_of(*id), |page| {
                page.insert(*id, entry.clone());
                page.compact(now);
            });
        }
        Ok(entries)
    }

    /// Checks that a value can match, and returns it as a network if a block names one.
    fn check_value(
        &self,
        attribute: &str,
        value: &str,
        is_block: bool,
    ) -> Result<Option<IpNetwork>, OverrideWriteError> {
        let has_bare_end =
            value.strip_suffix(char::is_whitespace).is_some_and(|rest| !rest.ends_with('\\'));
        if attribute.trim() != attribute || value.starts_with(char::is_whitespace) || has_bare_end {
            return Err(invalid(
                "remove the whitespace around the attribute and its value. If it is part of the value, write `\\` before it",
            ));
        }
        // A colon is ordinary within a segment, as in `/items:batchGet`.
        let is_unescaped = |(at, found): &(usize, &str)| match *found {
            ":" => value[..*at].ends_with('/'),
            _ => !value[..*at].ends_with('\\'),
        };
        if let Some((_, wildcard)) = value.match_indices(wildcards(attribute)).find(is_unescaped) {
            return Err(invalid(format!(
                "a run-time override matches one exact value: for a wildcard, write a [[policy.override]] in the \
                 policy file, where a quota of 0 blocks, or give `ip` as a network. If the value itself contains `{wildcard}`, write `\\{wildcard}`"
            )));
        }
        if attribute != "ip" && value.contains('/') && value.parse::<IpNetwork>().is_ok() {
            return Err(invalid(
                "only the attribute `ip` can match a network: for another one, write a [[policy.override]] in the \
                 policy file, where a quota of 0 blocks. If checks send this very text, write `\\/` for its slash",
            ));
        }
        if attribute != "ip" || parse_address(value).is_some() {
            return Ok(None);
        }

        // The prefix under which an IPv6 address is counted stands for that address.
        let is_counted = || {
            let (address, _) = value.split_once('/').unwrap_or_default();
            self.override_hash(attribute, address) == self.override_hash(attribute, value)
        };
        match value.parse() {
            Ok(network) if is_block => Ok(Some(network)),
            Ok(_) if is_counted() => Ok(None),
            Ok(_) => Err(invalid(
                "only a block can name a network: for its quotas, use an override in the policy file",
            )),
            Err(IpNetworkError::Form) => {
                Err(invalid("`ip` must be an address, or a network such as 192.0.2.0/24"))
            }
            Err(error) => Err(invalid(format!("`ip` is {error}"))),
        }
    }

    /// Returns warnings about the overrides of one request, given the `earlier` ones of their subjects.
    fn override_warnings(
        &self,
        overrides: &[Override],
        earlier: &[Override],
        activity: &Activity,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for new in overrides {
            for old in earlier.iter().filter(|old| old.has_subject_of(new)) {
                let expiry =
                    old.expiry().map_or_else(|| "never".to_owned(), |until| until.to_string());
                let what = if outlasts(new, old) {
                    "replaced an earlier override"
                } else if matches!(new.effect, OverrideEffect::Raise { .. }) {
                    "an earlier raise stays in force, and the larger one applies"
                } else {
                    "an earlier override applies again when this one ends"
                };
                warnings.push(format!("{what}: {}, expires {expiry}", old.effect));
            }
        }
        let policies = self.control.base_policies();
        warnings.extend(overrides.first().and_then(|entry| activity.warning(entry, &policies)));
        warnings
    }

    fn check_storable(
        &self,
        write: OverrideWrite,
        entry: &Override,
    ) -> Result<(), OverrideWriteError> {
        let problem =
            if entry.note.as_ref().is_some_and(|note| note.chars().count() > MAX_NOTE_CHARS) {
                format!("its note is longer than {MAX_NOTE_CHARS} characters")
            } else if codec::encode(entry).len() > MAX_OVERRIDE_BYTES {
                format!("it is larger than {MAX_OVERRIDE_BYTES} bytes")
            } else if entry.to_rule().is_none() {
                "its `hash` is not 32 hex digits".to_owned()
            } else if entry.updated.0 > self.now().0 + MAX_CLOCK_SKEW {
                "its `updated` time is in the future".to_owned()
            } else if entry.secret_id != self.override_secret_id() {
                OTHER_SECRET.to_owned()
            } else {
                return Ok(());
            };
        // Only a backup shows the ID of an override that is not stored yet.
        Err(invalid(if write == OverrideWrite::Restore {
            format!("cannot store override {}: {problem}", entry.id())
        } else {
            format!("cannot store the override: {problem}")
        }))
    }

    fn with_status(&self, entries: Vec<Override>) -> Vec<ListedOverride> {
        // One pass for all, because validation clones the policies.
        let (rules, entries): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .filter_map(|entry| Some((Arc::new(entry.to_rule()?), entry)))
            .unzip();
        let (_, errors) =
            self.control.base_policies().with_runtime_overrides(&self.limiter.hash_key(), &rules);

        let secret_id = self.override_secret_id();
        let list = |entry: Override| ListedOverride {
            id: entry.id(),
            problem: (entry.secret_id != secret_id).then(|| OTHER_SECRET.to_owned()),
            warning: None,
            matches: None,
            last_match: None,
            entry,
        };
        let mut listed: Vec<_> = entries.into_iter().map(list).collect();
        for (index, error) in errors {
            listed[index].problem = Some(error.to_string());
        }
        listed
    }

    fn override_hash(&self, attribute: &str, value: &str) -> String {
        let limiter = &self.limiter;
        let selector = limiter.policies().selector(&limiter.hash_key(), attribute, value);
        CallerId(Caller(selector.hash)).to_string()
    }

    fn override_secret_id(&self) -> u32 {
        CallerHasher::new(&self.limiter.hash_key()).part("override secret").finish().0[0] as u32
    }

    fn now(&self) -> UtcTime {
        self.limiter.cluster_time().into()
    }
}

/// The characters that begin a wildcard in a pattern for this attribute, here or in web frameworks, other than `?`.
fn wildcards(attribute: &str) -> &'static [char] {
    if attribute == "route" { &['*', '{', '<', ':'] } else { &['*'] }
}

/// The value that an override is stored under. A blocked path is in lower case, where checks in any case find it,
/// and a key has no scheme.
fn selected_value(attribute: &str, value: &str, is_block: bool) -> String {
    let value = if attribute == API_KEY { split_credential(value).1 } else { value };
    let is_escapable = |c: char| c == '/' || c.is_whitespace() || wildcards(attribute).contains(&c);
    let is_escape = |at: usize| {
        value[at..].strip_prefix('\\').is_some_and(|rest| rest.starts_with(is_escapable))
    };
    let value: String =
        value.char_indices().filter(|(at, _)| !is_escape(*at)).map(|(_, c)| c).collect();
    let is_path = attribute == "route" && value.starts_with('/');
    if is_block && is_path { lower_case(&value) } else { value }
}
