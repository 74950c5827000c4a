//! The steps of a rehearsal, in an order that only the seed and the number of rounds decide.

use highwater_raft::env::{Env, TaskSet};
use std::fmt;

/// The ids of the nodes that found a cluster.
pub(super) const FOUNDERS: [u32; 3] = [1, 2, 3];

/// One of the two clusters. East begins and ends as the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    East,
    West,
}

impl Side {
    pub(super) const BOTH: [Self; 2] = [Self::East, Self::West];

    pub(super) fn name(self) -> &'static str {
        ["east", "west"][self as usize]
    }

    pub(super) fn other(self) -> Self {
        Self::BOTH[1 - self as usize]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Upgrade,
    Finalize,
    Kill,
    Pause,
    Slow,
    Damage,
    ReplaceDisk,
    Grow,
    Shrink,
    Switchover,
}

impl Action {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Upgrade => "upgrade",
            Self::Finalize => "finalize the upgrade",
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Slow => "slow down",
            Self::Damage => "damage",
            Self::ReplaceDisk => "replace the disk",
            Self::Grow => "add",
            Self::Shrink => "remove",
            Self::Switchover => "switch over",
        }
    }
}

/// An action and its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Step {
    pub(super) action: Action,
    /// For a switchover, the new primary.
    pub(super) side: Side,
    /// 0 if the action applies to the whole cluster.
    pub(super) node: u32,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (action, side, node) = (self.action.name(), self.side.name(), self.node);
        match self.action {
            Action::Finalize => write!(f, "{action} of {side}"),
            Action::Switchover => write!(f, "{action} to {side}"),
            Action::ReplaceDisk => write!(f, "{action} of {side} {node}"),
            _ => write!(f, "{action} {side} {node}"),
        }
    }
}

/// The actions of every round. The first round also upgrades both clusters.
const ROUND: [Action; 9] = {
    use Action::*;
    [Kill, Pause, Slow, Damage, ReplaceDisk, Grow, Shrink, Switchover, Switchover]
};

/// Returns the steps of a rehearsal.
pub(super) fn plan(seed: u64, rounds: u32) -> Vec<Step> {
    let old_nodes = Side::BOTH.into_iter().flat_map(|side| FOUNDERS.map(|node| (side, node))).collect();
    let mut planner = Planner {
        random: Env::simulated(seed, 0, TaskSet::default()),
        primary: Side::East,
        old_nodes,
        unfinalized: Side::BOTH.into(),
        added: None,
        last_id: 3,
    };

    let mut pending = [vec![Action::Upgrade; planner.old_nodes.len()], vec![Action::Finalize; 2]].concat();
    let mut steps = Vec::new();
    for _ in 0..rounds {
        pending.extend(ROUND);
        while !pending.is_empty() {
            let index = planner.draw(pending.len());
            if let Some(step) = planner.take(pending[index]) {
                steps.push(step);
                pending.remove(index);
            }
        }
    }
    steps
}

/// The state of the clusters after the steps so far.
struct Planner {
    random: Env,
    primary: Side,
    old_nodes: Vec<(Side, u32)>,
    unfinalized: Vec<Side>,
    /// The node that this round has added and not yet removed.
    added: Option<(Side, u32)>,
    last_id: u32,
}

impl Planner {
    fn draw(&self, count: usize) -> usize {
        usize::try_from(self.random.random_below(count as u64)).unwrap_or(0)
    }

    fn is_upgraded(&self, side: Side) -> bool {
        self.old_nodes.iter().all(|(old, _)| *old != side)
    }

    /// Chooses a target for an action, and applies it. Returns `None` if its preconditions do not hold.
    fn take(&mut self, action: Action) -> Option<Step> {
        let side = if self.draw(4) == 0 { self.primary.other() } else { self.primary };
        let founder = FOUNDERS[self.draw(FOUNDERS.len())];

        let (side, node) = match action {
            Action::Upgrade => self.old_nodes.remove(self.draw(self.old_nodes.len())),
            Action::Finalize => {
                let index = self.unfinalized.iter().position(|side| self.is_upgraded(*side))?;
                (self.unfinalized.remove(index), 0)
            }
            Action::Kill | Action::Pause | Action::Slow => (side, founder),
            // The other actions rely on this release's repairs, moves and mirrors.
            _ if !self.old_nodes.is_empty() => return None,
            // Only without an added node does every founder store every record.
            Action::Damage if self.added.is_some_and(|(grown, _)| grown == side) => return None,
            Action::Damage | Action::ReplaceDisk => (side, founder),
            Action::Grow => {
                self.last_id += 1;
                *self.added.insert((side, self.last_id))
            }
            Action::Shrink => self.added.take()?,
            // It is refused until the start positions that a mirror of 0.1.3 has set can be corrected.
            Action::Switchover if self.unfinalized.contains(&Side::West) => return None,
            Action::Switchover => {
                self.primary = self.primary.other();
                (self.primary, 0)
            }
        };
        Some(Step { action, side, node })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn rehearsal_plan_depends_only_on_the_seed() {
        assert_eq!(plan(1, 3), plan(1, 3));
        assert_eq!((0..50).map(|seed| plan(seed, 1)).collect::<BTreeSet<_>>().len(), 50);
    }

    #[test]
    fn rehearsal_plan_has_every_action_in_every_round() {
        for (seed, rounds) in (0..50).zip([1, 10].into_iter().cycle()) {
            let steps = plan(seed, rounds);
            let count = |action| u32::try_from(steps.iter().filter(|step| step.action == action).count()).unwrap();
            assert_eq!([Action::Upgrade, Action::Finalize, Action::Switchover].map(count), [6, 2, 2 * rounds]);
            assert!(ROUND[..7].iter().all(|action| count(*action) == rounds), "{steps:?}");
        }
    }

    #[test]
    fn rehearsal_plan_meets_the_preconditions_of_every_step_and_ends_as_it_began() {
        for seed in 0..200 {
            let (mut primary, mut upgraded, mut added, mut ids) = (Side::East, BTreeSet::new(), None, BTreeSet::new());
            let mut finalized = BTreeSet::new();
            for step @ Step { action, side, node } in plan(seed, 3) {
                let holds = match action {
                    Action::Upgrade => upgraded.insert((side, node)),
                    Action::Finalize => {
                        finalized.insert(side) && FOUNDERS.iter().all(|node| upgraded.contains(&(side, *node)))
                    }
                    Action::Kill | Action::Pause | Action::Slow => FOUNDERS.contains(&node),
                    _ if upgraded.len() < 6 => false,
                    Action::Damage => added.is_none_or(|(grown, _)| grown != side),
                    Action::ReplaceDisk => FOUNDERS.contains(&node),
                    Action::Grow => node > 3 && ids.insert(node) && added.replace((side, node)).is_none(),
                    Action::Shrink => added.take() == Some((side, node)),
                    Action::Switchover => {
                        finalized.contains(&Side::West) && std::mem::replace(&mut primary, side) != side
                    }
                };
                assert!(holds, "seed {seed}: {step}");
            }
            assert_eq!((primary, added), (Side::East, None));
        }
    }
}
