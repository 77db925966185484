//! Linearizability search for a single register (Wing and Gong, 1993), with Lowe's memoization
//! (2017). It looks for an order in which each operation takes effect between its start and end and
//! is consistent with the register's state.
//!
//! The search operates on abstract operations and gives up after a fixed number of steps.

use std::collections::HashSet;

use crate::evidence::Moment;

/// A register value, numbered by the caller.
pub(crate) type Value = u32;

/// An operation's effect on, or observation of, the register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Sets the value, or deletes it if `None`. The requirement must hold.
    Write {
        value: Option<Value>,
        requirement: Requirement,
    },
    /// Observes the given value.
    Read(Option<Value>),
    /// Observes that the requirement does not hold.
    Rejection(Requirement),
}

/// A precondition on the register's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requirement {
    Any,
    Absent,
    Present,
    Exactly(Value),
}

impl Requirement {
    fn holds(self, state: Option<Value>) -> bool {
        match self {
            Self::Any => true,
            Self::Absent => state.is_none(),
            Self::Present => state.is_some(),
            Self::Exactly(value) => state == Some(value),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) started: Moment,
    /// `None` if the operation may take effect at any time after it starts, or never.
    pub(crate) ended: Option<Moment>,
    /// Index of the same client's previous completed attempt.
    pub(crate) after: Option<usize>,
    /// A write's rank, if known (at least 1). Writes take effect in increasing rank order.
    pub(crate) rank: Option<u64>,
    pub(crate) step: Step,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Linearizable,
    /// No linearization exists. The longest valid prefix had `placed` attempts, and `stuck` is the
    /// first completed attempt that could not follow it.
    NotLinearizable {
        placed: usize,
        stuck: usize,
    },
    /// The search exceeded its step limit.
    GaveUp,
}

/// Searches for a linearization. `attempts` must be sorted by start time.
pub(crate) fn search(attempts: &[Attempt], steps_max: usize) -> Verdict {
    let search = Search {
        attempts,
        placed: vec![0; attempts.len().div_ceil(64)],
        choices: Vec::new(),
        completed_remaining: attempts.iter().filter(|attempt| attempt.ended.is_some()).count(),
        state: None,
        rank: 0,
        tried: HashSet::new(),
        furthest: (0, 0),
    };
    search.run(steps_max)
}

/// A decision that backtracking may undo.
#[derive(Debug)]
struct Choice {
    attempt: usize,
    state_before: Option<Value>,
    rank_before: u64,
    /// Whether the decision has no alternatives to try. Read-only operations are placed as soon as
    /// they match.
    is_forced: bool,
}

struct Search<'a> {
    attempts: &'a [Attempt],
    placed: Vec<u64>,
    choices: Vec<Choice>,
    /// Number of completed attempts not yet placed.
    completed_remaining: usize,
    state: Option<Value>,
    rank: u64,
    tried: HashSet<(Vec<u64>, Option<Value>)>,
    furthest: (usize, usize),
}

impl Search<'_> {
    fn run(mut self, steps_max: usize) -> Verdict {
        let mut from = 0;
        for _ in 0..steps_max {
            if self.completed_remaining == 0 {
                return Verdict::Linearizable;
            }
            let read = self.first_matching_read();
            if let Some(attempt) = read.or_else(|| self.next_write(from)) {
                self.place(attempt, read.is_some());
                from = 0;
                continue;
            }
            self.record_dead_end();
            let Some(attempt) = self.backtrack() else {
                let (placed, stuck) = self.furthest;
                return Verdict::NotLinearizable { placed, stuck };
            };
            from = attempt + 1;
        }
        Verdict::GaveUp
    }

    fn is_placed(&self, attempt: usize) -> bool {
        self.placed[attempt / 64] >> (attempt % 64) & 1 == 1
    }

    fn remaining(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.attempts.len()).filter(|attempt| !self.is_placed(*attempt))
    }

    /// Returns the attempts that may come next: those that started before any remaining attempt
    /// finished.
    fn candidates(&self) -> impl Iterator<Item = usize> + '_ {
        let first_end = self
            .remaining()
            .filter_map(|attempt| self.attempts[attempt].ended)
            .min();
        self.remaining().filter(move |attempt| {
            let attempt = &self.attempts[*attempt];
            // Events at equal times are unordered, unless they belong to the same client.
            let has_started = first_end.is_none_or(|end| attempt.started <= end);
            has_started && attempt.after.is_none_or(|before| self.is_placed(before))
        })
    }

    /// Returns a read-only candidate that matches the current state. Placing it immediately never
    /// rules out a solution.
    fn first_matching_read(&self) -> Option<usize> {
        self.candidates()
            .find(|attempt| match &self.attempts[*attempt].step {
                Step::Read(value) => *value == self.state,
                Step::Rejection(requirement) => !requirement.holds(self.state),
                Step::Write { .. } => false,
            })
    }

    /// Returns the first eligible write at or after index `from` that leads to an unvisited search
    /// state.
    fn next_write(&mut self, from: usize) -> Option<usize> {
        let writes: Vec<usize> = self
            .candidates()
            .filter(|attempt| *attempt >= from)
            .filter(|attempt| {
                let attempt = &self.attempts[*attempt];
                let is_in_order = attempt.rank.is_none_or(|rank| rank > self.rank);
                is_in_order && matches!(attempt.step, Step::Write { requirement, .. } if requirement.holds(self.state))
            })
            .collect();
        writes.into_iter().find(|attempt| {
            let Step::Write { value, .. } = self.attempts[*attempt].step else {
                return false;
            };
            let mut placed = self.placed.clone();
            placed[attempt / 64] |= 1 << (attempt % 64);
            self.tried.insert((placed, value))
        })
    }

    fn place(&mut self, attempt: usize, is_forced: bool) {
        self.choices.push(Choice {
            attempt,
            state_before: self.state,
            rank_before: self.rank,
            is_forced,
        });
        self.placed[attempt / 64] |= 1 << (attempt % 64);
        let facts = &self.attempts[attempt];
        self.completed_remaining -= usize::from(facts.ended.is_some());
        if let Step::Write { value, .. } = facts.step {
            self.state = value;
            self.rank = self.rank.max(facts.rank.unwrap_or(0));
        }
    }

    /// Undoes decisions through the most recent unforced one and returns its attempt.
    fn backtrack(&mut self) -> Option<usize> {
        while let Some(choice) = self.choices.pop() {
            self.placed[choice.attempt / 64] &= !(1 << (choice.attempt % 64));
            self.completed_remaining += usize::from(self.attempts[choice.attempt].ended.is_some());
            self.state = choice.state_before;
            self.rank = choice.rank_before;
            if !choice.is_forced {
                return Some(choice.attempt);
            }
        }
        None
    }

    fn record_dead_end(&mut self) {
        let stuck = self
            .remaining()
            .find(|attempt| self.attempts[*attempt].ended.is_some());
        // Keep the first dead end found at the greatest depth.
        if let Some(stuck) = stuck
            && (self.choices.len() > self.furthest.0 || self.furthest == (0, 0))
        {
            self.furthest = (self.choices.len(), stuck);
        }
    }
}
