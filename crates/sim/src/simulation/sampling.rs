//! Samples the nodes' views of counts for the checkers, without changing anything.

use tidegate_core::{
    store::Counts,
    time::{Micros, WindowId},
};

use super::{SimEvent, Simulation};
use crate::{checker::Observation, queue::SimTime};

/// Keys whose views are compared, at most; with more, the first stand for all.
const WATCHED_MAX: usize = 64;
/// How many of these keys are sampled at a time while there is load.
const VIEWED_UNDER_LOAD: usize = 4;
/// How often views are compared once the load has ended, until they agree.
const QUIET_SAMPLE: Micros = Micros::from_millis(1);

impl Simulation<'_> {
    /// Samples nodes' counts: a few keys now and then under load, all that are compared often in quiet.
    pub(super) fn sample(&mut self, now: SimTime) {
        let schedule = self.scenario.schedule;
        let watched =
            self.subjects.keys.len().min(WATCHED_MAX).min(self.panel.book().facts.followed);
        self.look_at_clocks(now);
        if self.quiet {
            for key in 0..watched {
                // Counts are merged into a window only until the next one ends: a short one is over before they
                // converge.
                if self.subjects.keys[key].window.usual_length() >= schedule.converge_within() {
                    self.view_the_last(now, key);
                }
            }
        } else {
            for _ in 0..watched.min(VIEWED_UNDER_LOAD) {
                self.next_view = (self.next_view + 1) % watched;
                self.view(now, self.next_view, None);
            }
        }
        let unfit = self.unfit(now);
        self.panel.observe(now, &Observation::Sampled { unfit });
        // Once they agree it is enough to check now and then that they still do.
        let impatient = self.quiet && self.panel.converged_after().is_none();
        let pause = if impatient { QUIET_SAMPLE } else { self.scenario.gossip };
        if self.quiet || now + pause < schedule.load_end {
            self.queue.push(now + pause, SimEvent::Sample);
        }
    }

    /// The number of nodes that are down, paused or not ready, and of links that are down.
    /// Nodes that never come back do not count.
    fn unfit(&mut self, now: SimTime) -> usize {
        let peers = self.nodes.len() - 1;
        let faults = &self.scenario.faults;
        let mut unfit = 0;
        for (at, node) in self.nodes.iter_mut().enumerate() {
            let fit = node
                .life
                .as_mut()
                .is_some_and(|life| life.paused_until <= now && life.is_ready(now, peers));
            unfit += usize::from(!fit && !faults.is_gone(at, now));
        }
        for at in 0..self.network.len() {
            let link = self.network.link(at);
            let missed = !link.up && !link.ends.iter().any(|end| faults.is_gone(*end, now));
            unfit += usize::from(missed);
        }
        unfit
    }

    /// Samples every node's clock.
    fn look_at_clocks(&mut self, now: SimTime) {
        for life in self.nodes.iter_mut().filter_map(|node| node.life.as_mut()) {
            let shows = life.engine.cluster_time(life.mono(now));
            self.panel.observe(now, &Observation::Clock { life: life.number, shows });
        }
    }

    /// Samples a key in the last window that had load, if all clocks agreed on it.
    fn view_the_last(&mut self, now: SimTime, key: usize) {
        let (schedule, book) = (self.scenario.schedule, self.panel.book());
        let end = SimTime(schedule.load_end.0 - 1);
        let window = self.subjects.keys[key].window;
        let window_id = window.id_at(book.clocks.middle(&book.alive, &schedule, end));
        if !book.is_open(key, window_id) {
            return; // nobody's to judge any more
        }
        let used = book.window(key, window_id).and_then(|window| window.used);
        if book.clocks.agree(window, used.map_or(end, |(first, _)| first), now) {
            self.view(now, key, Some(window_id));
        }
    }

    /// Samples every node's counts of a key in a window, or in the current one by its own clock.
    fn view(&mut self, now: SimTime, key: usize, window_id: Option<WindowId>) {
        let Self { nodes, panel, subjects, scenario, .. } = self;
        let facts = &subjects.keys[key];
        for node in nodes.iter().filter(|node| facts.region.is_none_or(|only| only == node.region))
        {
            let Some(life) = &node.life else { continue };
            let shows = life.engine.cluster_time(life.mono(now));
            // A clock whose windows are not in use yet may be set back: the node has dropped its counts.
            if window_id.is_none() && shows < life.shown {
                continue;
            }
            let window_id = window_id.unwrap_or_else(|| facts.window.id_at(shows));
            let mut regions = vec![Counts::default(); scenario.topology.regions.len()];
            for (name, tally) in life.engine.regions_of(facts.key, window_id) {
                if let Some(region) = scenario.topology.region(name.as_str()) {
                    regions[region] = regions[region].plus(tally.counts);
                }
            }
            // False counts from lying nodes are not its fault.
            let lies = |region: usize| {
                let mut nodes = nodes.iter().enumerate();
                nodes.any(|(at, node)| node.region == region && scenario.faults.is_liar(at, now))
            };
            let book = panel.book();
            for (region, counts) in regions.iter_mut().enumerate().filter(|(r, _)| lies(*r)) {
                let truth =
                    book.window(key, window_id).map(|window| book.counts_in(window, region));
                let truth = truth.unwrap_or_default();
                let (used, refunded) =
                    (counts.used.min(truth.used), counts.refunded.min(truth.refunded));
                *counts = Counts { used, refunded };
            }
            let seen = Observation::Viewed { life: life.number, key, window_id, regions: &regions };
            panel.observe(now, &seen);
        }
    }
}
