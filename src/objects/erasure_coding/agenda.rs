//! Selects the chunks or packs that a worker visits, and totals the results (decision 0148).
//!
//! A key is visited when it has changed or its timer has expired. For the totals, the key space is
//! divided into a bounded number of *spans*, each of which caches the sum over its keys. Recounting
//! a span visits all its keys, and is limited to a budget per run unless the span is due. The
//! cost of a *deferred* span is unknown, so its recount stops at the page that exhausts the budget.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use tokio::time::Instant;

/// Number of spans to which an agenda is reduced after each run. Takes up to about 8 MiB.
const SPANS_MAX: usize = 16 * 1024;
/// Maximum number of timers, and of queued keys. Any further key makes its whole span due.
const KEYS_MAX: usize = 256 * 1024;
/// Ratio between the budgets for changed spans and for waiting spans.
const CHANGED_BUDGET_FACTOR: f64 = 16.0;
/// Longest timer, which keeps an [`Instant`] from overflowing.
const DELAY_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Statistics that can be summed over keys.
pub(super) trait Summary: Default {
    fn add(&mut self, other: &Self);
}

/// The result of visiting one key.
#[derive(Default)]
pub(super) struct Visit<S> {
    pub(super) summary: S,
    /// Cost of the visit in the unit of the budgets. Counts as at least 1.
    pub(super) cost: u64,
    /// Time until the key must be visited again.
    pub(super) delay: Option<Duration>,
    /// Whether the key depends on a condition that causes no hint, and must be polled.
    pub(super) is_waiting: bool,
}

impl<S> Visit<S> {
    pub(super) fn repeat_after(&mut self, delay: Duration) {
        self.delay = earliest(self.delay, Some(delay));
    }

    /// Repeats the visit in the next run.
    pub(super) fn repeat(&mut self) {
        self.repeat_after(Duration::ZERO);
    }
}

fn earliest<T: Ord>(first: Option<T>, second: Option<T>) -> Option<T> {
    first.into_iter().chain(second).min()
}

/// The limits on the visits that are not due.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// Cost per run of polling the keys that are waiting.
    pub(super) polling: f64,
    /// Minimum cost per run of the patrol, which visits all keys in turn.
    pub(super) patrol_min: u32,
    /// Time in which the patrol visits all keys.
    pub(super) period: Duration,
}

/// The next part of a run.
pub(super) enum Step<K> {
    /// Visits these keys.
    Keys(Vec<K>),
    /// Lists the page after this cursor, and visits the [selected](Agenda::is_selected) keys.
    Page(Option<K>),
}

struct Span<K, S> {
    summary: S,
    /// The key that the summary counts, if there is exactly one.
    sole_key: Option<K>,
    cost: u64,
    due: Option<Instant>,
    is_changed: bool,
    is_waiting: bool,
    is_deferred: bool,
}

impl<K, S: Default> Default for Span<K, S> {
    fn default() -> Self {
        Self {
            summary: S::default(),
            sole_key: None,
            cost: 0,
            due: None,
            is_changed: false,
            is_waiting: false,
            is_deferred: false,
        }
    }
}

/// Spans by their exclusive lower bound. The first bound is always `None`.
type Spans<K, S> = BTreeMap<Option<K>, Span<K, S>>;

/// Selects spans in round-robin order at a limited rate.
struct Rotation<K> {
    last: Option<K>,
    /// Cost by which earlier runs have exceeded their budgets.
    debt: f64,
}

impl<K: Ord + Copy> Rotation<K> {
    fn select<S>(
        &mut self,
        spans: &Spans<K, S>,
        budget: f64,
        filter: fn(&Span<K, S>) -> bool,
    ) -> Vec<Option<K>> {
        self.debt -= budget;
        let following = spans.range((Bound::Excluded(self.last), Bound::Unbounded));
        let mut selected = Vec::new();
        for (start, span) in following.chain(spans.range(..=self.last)) {
            if self.debt >= 0.0 {
                break;
            }
            if filter(span) {
                self.debt += span.cost.max(1) as f64;
                self.last = *start;
                selected.push(*start);
            }
        }
        self.debt = self.debt.max(0.0);
        selected
    }
}

/// The pending visits of one worker. The first run visits all keys, and a run that fails leaves its
/// remaining steps to the next run.
pub(super) struct Agenda<K, S> {
    pace: Pace,
    spans: Spans<K, S>,
    /// The spans that the current run has yet to recount.
    selected: BTreeSet<Option<K>>,
    queue: BTreeSet<K>,
    timers: BTreeMap<K, Instant>,
    /// The rotations over the changed spans, the waiting spans and all spans.
    rotations: [Rotation<K>; 3],
    /// The rotation over the deferred spans, which advances by pages.
    backlog: Rotation<K>,
    /// Whether the current run has reached the deferred spans.
    is_resumed: bool,
    started_at: Instant,
}

impl<K: Ord + Copy, S: Summary> Agenda<K, S> {
    pub(super) fn new(pace: Pace) -> Self {
        Self {
            pace,
            spans: BTreeMap::from([(None, Span::default())]),
            selected: BTreeSet::from([None]),
            queue: BTreeSet::new(),
            timers: BTreeMap::new(),
            rotations: std::array::from_fn(|_| Rotation {
                last: None,
                debt: 0.0,
            }),
            backlog: Rotation {
                last: None,
                debt: 0.0,
            },
            is_resumed: false,
            started_at: Instant::now(),
        }
    }

    fn start_of(&self, key: K) -> Option<K> {
        let preceding = self.spans.range(..Some(key)).next_back();
        preceding.and_then(|(start, _)| *start)
    }

    fn span_of(&mut self, key: K) -> &mut Span<K, S> {
        let start = self.start_of(key);
        self.spans.entry(start).or_default()
    }

    /// Splits a span that counts one key other than `key`, so that a recount skips that neighbor.
    fn separate(&mut self, key: K) {
        if self.spans.len() >= 2 * SPANS_MAX || self.is_selected(key) {
            return;
        }
        let lower = self.span_of(key);
        let Some(neighbor) = lower.sole_key.filter(|neighbor| *neighbor != key) else {
            return;
        };
        let mut upper = Span {
            due: lower.due,
            is_changed: lower.is_changed,
            is_waiting: lower.is_waiting,
            is_deferred: lower.is_deferred,
            ..Span::default()
        };
        if key < neighbor {
            std::mem::swap(lower, &mut upper);
        }
        self.spans.insert(Some(key.min(neighbor)), upper);
    }

    /// Visits a changed key in the next run.
    pub(super) fn push(&mut self, key: K) {
        if self.queue.len() < KEYS_MAX {
            self.queue.insert(key);
            self.separate(key);
            self.span_of(key).is_changed = true;
        } else {
            self.recount(key);
        }
    }

    /// Like [`Self::push`], but updates the total regardless of the budget.
    pub(super) fn recount(&mut self, key: K) {
        self.separate(key);
        self.selected.insert(self.start_of(key));
    }

    /// Recounts the spans that overlap `first..=last` in the next run.
    pub(super) fn recount_range(&mut self, first: K, last: K) {
        self.separate(last);
        self.recount(first);
        let following = self.spans.range(Some(first)..Some(last));
        self.selected.extend(following.map(|(start, _)| *start));
    }

    /// Visits a key after `delay`, unless it has an earlier timer.
    pub(super) fn schedule(&mut self, key: K, delay: Duration) {
        let due = Instant::now() + delay.min(DELAY_MAX);
        if self.timers.len() < KEYS_MAX {
            let timer = self.timers.entry(key).or_insert(due);
            *timer = due.min(*timer);
        } else {
            let span = self.span_of(key);
            span.due = earliest(span.due, Some(due));
        }
    }

    /// Visits all keys in the next run.
    pub(super) fn recount_all(&mut self) {
        self.selected.extend(self.spans.keys().copied());
    }

    /// Visits all keys once, within the budget for changed spans.
    pub(super) fn refresh_all(&mut self) {
        for span in self.spans.values_mut() {
            span.is_changed = true;
        }
    }

    /// Visits all keys once, within the budget for polling.
    pub(super) fn poll_all(&mut self) {
        for span in self.spans.values_mut() {
            span.is_waiting = true;
        }
    }

    /// Recounts the spans whose summaries match `filter` in the next run.
    pub(super) fn recount_if(&mut self, filter: impl Fn(&S) -> bool) {
        let matching = self.spans.iter().filter(|(_, span)| filter(&span.summary));
        self.selected.extend(matching.map(|(start, _)| *start));
    }

    /// Creates an agenda whose first pass is deferred, and starts after the key `origin`.
    pub(super) fn deferred(pace: Pace, origin: K) -> Self {
        let mut agenda = Self::new(pace);
        agenda.selected.insert(Some(origin));
        agenda.backlog.last = Some(origin);
        agenda.defer_recounts();
        agenda
    }

    /// Leaves the pending recounts to [`Self::resume`]. Queued keys and timers are not delayed.
    pub(super) fn defer_recounts(&mut self) {
        for start in std::mem::take(&mut self.selected) {
            self.spans.entry(start).or_default().is_deferred = true;
        }
    }

    /// Returns whether the total is incomplete.
    pub(super) fn has_deferred(&self) -> bool {
        self.spans.values().any(|span| span.is_deferred)
    }

    /// Extends a run that has no steps left with deferred spans. Returns whether it added steps.
    pub(super) fn resume(&mut self, ignores_budget: bool) -> bool {
        if ignores_budget {
            self.backlog.debt = -self.pace.polling * CHANGED_BUDGET_FACTOR;
        }
        for first in [self.backlog.last, None] {
            if self.selected.is_empty() && self.backlog.debt < 0.0 {
                let deferred = self.spans.range(first..).filter(|(_, span)| span.is_deferred);
                self.selected.extend(deferred.map(|(start, _)| *start));
            }
        }
        self.is_resumed = true;
        !self.selected.is_empty()
    }

    fn total_cost(&self) -> u64 {
        self.spans.values().map(|span| span.cost).sum()
    }

    /// Selects the work of a run.
    pub(super) fn start_run(&mut self) {
        let now = Instant::now();
        let expired = self.timers.iter().filter(|(_, due)| **due <= now);
        let expired: Vec<K> = expired.map(|(key, _)| *key).collect();
        for key in expired {
            self.timers.remove(&key);
            self.push(key);
        }
        let elapsed = now - std::mem::replace(&mut self.started_at, now);
        let share = self.total_cost().max(1) as f64 * elapsed.div_duration_f64(self.pace.period);
        let patrol_budget = share.max(f64::from(self.pace.patrol_min));
        let budget = self.pace.polling;
        let [changed, waiting, patrol] = &mut self.rotations;
        let spans = &self.spans;
        let due = spans
            .iter()
            .filter(|(_, span)| span.due.is_some_and(|due| due <= now));
        self.selected.extend(due.map(|(start, _)| *start));
        self.selected
            .extend(changed.select(spans, budget * CHANGED_BUDGET_FACTOR, |span| span.is_changed));
        self.selected
            .extend(waiting.select(spans, budget, |span| span.is_waiting));
        self.selected
            .extend(patrol.select(spans, patrol_budget, |_| true));
        self.selected
            .retain(|start| spans.get(start).is_none_or(|span| !span.is_deferred));
        self.backlog.debt = self.backlog.debt.max(0.0) - budget * CHANGED_BUDGET_FACTOR;
        self.is_resumed = false;
        let mut queue = std::mem::take(&mut self.queue);
        queue.retain(|key| !self.is_selected(*key));
        self.queue = queue;
    }

    /// Returns the next step, which has at most `keys_max` keys, until it has been recorded.
    pub(super) fn next_step(&self, keys_max: usize) -> Option<Step<K>> {
        if self.queue.is_empty() {
            self.selected.first().copied().map(Step::Page)
        } else {
            Some(Step::Keys(self.queue.iter().copied().take(keys_max).collect()))
        }
    }

    pub(super) fn is_selected(&self, key: K) -> bool {
        self.selected.contains(&self.start_of(key))
    }

    /// Completes a step. `next` is the cursor after a page, or `None` after the last page. Keys
    /// without a visit no longer count.
    pub(super) fn record(&mut self, step: &Step<K>, next: Option<K>, visits: BTreeMap<K, Visit<S>>) {
        match step {
            Step::Keys(keys) => {
                for key in keys {
                    self.queue.remove(key);
                }
            }
            Step::Page(_) => self.clear_selected(next),
        }
        if self.is_resumed {
            self.backlog.last = next;
            self.backlog.debt += visits.values().map(|visit| visit.cost.max(1)).sum::<u64>() as f64;
            if self.backlog.debt >= 0.0 {
                self.defer_recounts();
            }
        }
        for (key, visit) in visits {
            let span = self.span_of(key);
            span.is_waiting |= visit.is_waiting;
            if matches!(step, Step::Page(_)) {
                span.summary = visit.summary;
                span.sole_key = Some(key);
                span.cost = visit.cost.max(1);
                self.spans.entry(Some(key)).or_default();
            }
            if let Some(delay) = visit.delay {
                self.schedule(key, delay);
            }
        }
        if self.spans.len() > 2 * (SPANS_MAX + self.selected.len()) {
            self.merge_spans();
        }
    }

    /// Empties the selected spans up to and including the key `end`.
    fn clear_selected(&mut self, end: Option<K>) {
        if let Some(key) = end
            && self.is_selected(key)
            && !self.spans.contains_key(&end)
        {
            let is_deferred = self.span_of(key).is_deferred;
            self.spans.entry(end).or_default().is_deferred = is_deferred;
            self.selected.insert(end);
        }
        while let Some(&start) = self.selected.first()
            && (end.is_none() || start < end)
        {
            self.selected.remove(&start);
            self.spans.insert(start, Span::default());
        }
    }

    /// Merges neighbors until any two of them together exceed twice the average cost of a span.
    fn merge_spans(&mut self) {
        let cost_max = 2 * self.total_cost() / SPANS_MAX as u64;
        let mut merged: Vec<(Option<K>, Span<K, S>)> = Vec::new();
        for (start, span) in std::mem::take(&mut self.spans) {
            if let Some((previous_start, previous)) = merged.last_mut()
                && (previous.cost.min(span.cost) == 0 || previous.cost + span.cost <= cost_max)
                && previous.is_deferred == span.is_deferred
                && !self.selected.contains(&start)
                && !self.selected.contains(&*previous_start)
            {
                previous.summary.add(&span.summary);
                previous.sole_key = match (previous.cost, span.cost) {
                    (0, _) => span.sole_key,
                    (_, 0) => previous.sole_key,
                    _ => None,
                };
                previous.cost += span.cost;
                previous.due = earliest(previous.due, span.due);
                previous.is_changed |= span.is_changed;
                previous.is_waiting |= span.is_waiting;
            } else {
                merged.push((start, span));
            }
        }
        self.spans = merged.into_iter().collect();
    }

    /// Ends a run whose steps have all been recorded, and returns the sum over all keys.
    pub(super) fn finish_run(&mut self) -> S {
        self.merge_spans();
        let mut total = S::default();
        for span in self.spans.values() {
            total.add(&span.summary);
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(1000);
    const PACE: Pace = Pace {
        polling: 4.0,
        patrol_min: 0,
        period: PERIOD,
    };

    impl Summary for usize {
        fn add(&mut self, other: &Self) {
            *self += other;
        }
    }

    /// Returns the keys that a run visits, and the number of keys according to the agenda.
    fn run(agenda: &mut Agenda<u32, usize>, stored: &BTreeSet<u32>) -> (BTreeSet<u32>, usize) {
        let mut visited = BTreeSet::new();
        agenda.start_run();
        while agenda.next_step(50).is_some() || agenda.resume(false) {
            let step = agenda.next_step(50).unwrap();
            let (mut keys, next) = match &step {
                Step::Keys(keys) => (keys.clone(), None),
                Step::Page(after) => {
                    let first = after.map_or(0, |after| after + 1);
                    let mut page: Vec<u32> = stored.range(first..).copied().take(50).collect();
                    let next = page.last().copied();
                    page.retain(|key| agenda.is_selected(*key));
                    (page, next)
                }
            };
            keys.retain(|key| stored.contains(key));
            visited.extend(keys.iter().copied());
            let visit = || Visit {
                summary: 1_usize,
                ..Visit::default()
            };
            agenda.record(&step, next, keys.into_iter().map(|key| (key, visit())).collect());
        }
        (visited, agenda.finish_run())
    }

    #[tokio::test(start_paused = true)]
    async fn work_follows_changes_and_memory_is_bounded() {
        let mut stored: BTreeSet<u32> = (0..40_000).map(|key| key * 2).collect();
        let mut agenda = Agenda::new(PACE);
        assert_eq!(run(&mut agenda, &stored).1, 40_000);
        assert!(agenda.spans.len() <= SPANS_MAX);
        assert_eq!(run(&mut agenda, &stored), (BTreeSet::new(), 40_000));

        stored.remove(&500);
        agenda.push(500);
        let (visited, total) = run(&mut agenda, &stored);
        assert!(visited.len() < 5);
        assert_eq!(total, 39_999);

        // New keys are visited at once, even if their spans exceed the budget.
        let added: BTreeSet<u32> = (0..30).map(|key| key * 1000 + 1).collect();
        for key in &added {
            stored.insert(*key);
            agenda.push(*key);
        }
        assert!(run(&mut agenda, &stored).0.is_superset(&added));
        assert_eq!(run(&mut agenda, &stored).1, stored.len());
    }

    #[tokio::test(start_paused = true)]
    async fn deferred_pass_keeps_to_its_budget_without_delaying_changed_keys() {
        let stored: BTreeSet<u32> = (0..1000).collect();
        let mut agenda = Agenda::deferred(PACE, 499);
        for round in 1..=15_usize {
            agenda.push(490);
            agenda.poll_all();
            let (visited, total) = run(&mut agenda, &stored);
            assert!(visited.contains(&490) && (round > 1 || visited.contains(&500)));
            assert_eq!(total, (round * 64).next_multiple_of(50));
            assert_eq!(agenda.has_deferred(), total < 1000);
        }

        // Only space pressure continues a run that has exhausted its budget.
        agenda.recount_all();
        agenda.defer_recounts();
        assert_eq!(run(&mut agenda, &stored).0.len(), 50);
        assert!(!agenda.resume(false) && agenda.resume(true));
    }

    #[tokio::test(start_paused = true)]
    async fn new_keys_do_not_cause_visits_of_their_neighbors() {
        let mut stored: BTreeSet<u32> = BTreeSet::from([10, 20]);
        let mut agenda = Agenda::new(PACE);
        run(&mut agenda, &stored);
        for added in [[5, 7], [15, 12], [25, 30]] {
            for key in added {
                stored.insert(key);
                agenda.push(key);
            }
            assert_eq!(run(&mut agenda, &stored), (BTreeSet::from(added), stored.len()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn removed_range_is_recounted_without_visiting_other_keys() {
        let mut stored: BTreeSet<u32> = BTreeSet::from([10, 20, 30, 40]);
        let mut agenda = Agenda::new(PACE);
        run(&mut agenda, &stored);
        stored.retain(|key| !(15..=35).contains(key));
        agenda.recount_range(15, 35);
        assert_eq!(run(&mut agenda, &stored), (BTreeSet::new(), 2));
    }

    #[tokio::test(start_paused = true)]
    async fn patrol_finds_unreported_changes_within_one_period() {
        let mut stored: BTreeSet<u32> = (0..800).collect();
        let mut agenda = Agenda::new(PACE);
        run(&mut agenda, &stored);
        stored.insert(900);
        agenda.schedule(700, PERIOD / 8);
        let mut all = BTreeSet::new();
        for round in 0..8 {
            tokio::time::advance(PERIOD / 8).await;
            let (visited, _) = run(&mut agenda, &stored);
            assert!(visited.len() <= 102);
            assert!(round > 0 || visited.contains(&700));
            all.extend(visited);
        }
        assert_eq!(all, stored);
    }
}
