//! Resets of callers: an operator requests one from any node, and gossip announces it to all nodes of all regions.
//!
//! A region that is cut off learns of it when the cut heals, as long as the node that received the request runs.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tidegate_cluster::membership::Member;
use tidegate_core::{
    engine::CallerReset,
    ids::{Caller, LimitId},
    time::{Anchor, ClusterTime, Micros, MonoTime},
};
use tokio::sync::watch::Receiver;

use crate::service::Limiter;

/// The most resets that a node announces at a time: the newest.
const ANNOUNCED_MAX: usize = 16;
/// How long a reset is announced at least. All connected nodes learn of it in this time.
pub(crate) const ANNOUNCED_FOR: Micros = Micros::from_secs(5);

/// The resets that this node announces, the oldest first, each with the time of its request.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedResets(Mutex<VecDeque<(MonoTime, String)>>);

impl AnnouncedResets {
    /// Adds resets. Returns the text to announce, or `None` if older ones would have to make room too soon.
    pub(crate) fn add(&self, now: MonoTime, resets: &[CallerReset]) -> Option<String> {
        let mut announced = self.0.lock();
        let excess = (announced.len() + resets.len()).saturating_sub(ANNOUNCED_MAX);
        let is_old = |(since, _): &(MonoTime, String)| now.since(*since) >= ANNOUNCED_FOR;
        if resets.len() > ANNOUNCED_MAX || !announced.iter().take(excess).all(is_old) {
            return None;
        }
        announced.drain(..excess);
        announced.extend(resets.iter().map(|reset| (now, written(reset))));
        let texts: Vec<_> = announced.iter().map(|(_, text)| text.as_str()).collect();
        Some(texts.join(","))
    }
}

/// Carries out the resets that other nodes announce.
pub(crate) async fn follow(limiter: &Limiter, mut members: Receiver<Vec<Member>>) {
    loop {
        let announced: Vec<_> = members
            .borrow_and_update()
            .iter()
            .flat_map(|member| member.facts.resets.split(',').take(ANNOUNCED_MAX))
            .filter_map(parsed)
            .collect();
        for reset in announced {
            limiter.engine().reset_caller(limiter.clock().now(), reset, false);
        }
        limiter.wake_store_calls();
        if members.changed().await.is_err() {
            return;
        }
    }
}

/// 72 hexadecimal digits: the number, the time with the anchor, the caller, the limit.
fn written(reset: &CallerReset) -> String {
    let CallerReset { id, at, caller: Caller([low, high]), limit, anchor } = reset;
    format!("{id:016x}{:016x}{low:016x}{high:016x}{:08x}", Anchor::pack(*anchor, at.0), limit.0)
}

/// Reads what [`written`] writes. A peer may announce any text.
fn parsed(text: &str) -> Option<CallerReset> {
    let is_plain = text.len() == 72 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    let number = |from: usize| u64::from_str_radix(text.get(from..from + 16)?, 16).ok();
    let limit = u32::from_str_radix(text.get(64..)?, 16).ok().filter(|_| is_plain)?;
    let (anchor, at) = Anchor::unpack(number(16)?);
    let (at, caller) = (ClusterTime(at), Caller([number(32)?, number(48)?]));
    Some(CallerReset { id: number(0)?, at, caller, limit: LimitId(limit), anchor })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_survives_its_text() {
        let reset = CallerReset {
            id: 7,
            at: ClusterTime(8),
            caller: Caller([1, u64::MAX]),
            limit: LimitId(9),
            anchor: Anchor::new(2, 29),
        };
        assert_eq!(parsed(&written(&reset)), Some(reset));
        for wrong in ["", "x", &"g".repeat(72), &"é".repeat(36), &"0".repeat(73)] {
            assert_eq!(parsed(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_reset_makes_room_for_others_after_five_seconds() {
        let announced = AnnouncedResets::default();
        let add = |seconds: u64, id: u64| {
            let reset = CallerReset {
                id,
                at: ClusterTime(0),
                caller: Caller([1, 2]),
                limit: LimitId(3),
                anchor: None,
            };
            let text = announced.add(MonoTime(seconds * 1_000_000), &[reset])?;
            Some(text.split(',').filter_map(parsed).map(|reset| reset.id).collect::<Vec<_>>())
        };
        for id in 0..16 {
            assert!(add(0, id).is_some());
        }
        assert_eq!(add(4, 16), None);
        assert_eq!(add(5, 16), Some((1..=16).collect()));
    }
}
