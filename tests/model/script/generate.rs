//! Generates the script of a seed.
//!
//! Every script sets up several topics, queues, users and running moves, and then draws from all [kinds](super::kinds)
//! of step. Each seed favours one [`Theme`], so that it reaches states which take many related steps.

use super::{
    Action, Step, TOPICS,
    kinds::{self, Kind},
    values::{drafts, new_topic},
};
use crate::{
    spec::{
        NODES,
        access::{Acl, Operation, Resource, User},
        record::Protocol,
    },
    testbed::Manner,
};
use proptest::{
    collection::vec,
    prelude::*,
    sample::select,
    strategy::{Union, ValueTree},
    test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
};
use std::collections::BTreeSet;

/// The number of steps after the set-up.
const STEPS: usize = 50;
/// One step of so many is not left to chance.
const TURN_INTERVAL: usize = 5;
/// The factor by which a theme favours its steps.
const THEME_FACTOR: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Theme {
    Queues,
    Cleanup,
    Groups,
    Transactions,
    Schedules,
    RocketMq,
    Jms,
    Access,
    Backup,
    Operations,
}

impl Theme {
    fn of(seed: u64) -> Self {
        use Theme::*;
        let all = [Queues, Cleanup, Groups, Transactions, Schedules, RocketMq, Jms, Access, Backup, Operations];
        all[usize::try_from(seed).unwrap() % all.len()]
    }
}

/// Returns the source of a seed's random values.
pub fn runner_for(seed: u64) -> TestRunner {
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
    TestRunner::new_with_rng(Config::default(), rng)
}

/// Returns the steps of a seed, each as a tree of its simpler variants.
pub fn generate(seed: u64) -> Vec<Box<dyn ValueTree<Value = Step>>> {
    let theme = Theme::of(seed);
    let inspect = vec(any_of(kinds::inspections(), theme), 4..=8).prop_map(|steps| by_admin(Action::Inspect(steps)));
    let step = prop_oneof![6 => any_of(kinds::changes(), theme), 1 => inspect].boxed();

    let mut runner = runner_for(seed);
    let mut turns = in_turn(usize::try_from(seed).unwrap() * STEPS / TURN_INTERVAL);
    let steps =
        (1..=STEPS).map(|number| if number % TURN_INTERVAL == 0 { turns.next().unwrap() } else { step.clone() });
    let strategies = set_up(theme).into_iter().chain(steps);
    strategies.map(|strategy| strategy.new_tree(&mut runner).unwrap()).collect()
}

/// Returns a step of one of some kinds, by any user and in any manner.
fn any_of(kinds: Vec<Kind>, theme: Theme) -> BoxedStrategy<Step> {
    let others = if theme == Theme::Access { 8 } else { 1 };
    let caller = prop_oneof![
        10 => Just((User::Admin, Manner::Plain)),
        2 * others => select(&[User::Ada, User::Bob][..]).prop_map(|user| (user, Manner::Plain)),
        others => Just((User::Eve, Manner::FewestRights)),
    ];
    let trial = prop_oneof![6 => Just(None), 1 => Just(Some(Manner::DryRun)), 2 => Just(Some(Manner::Unconfirmed))];

    let steps = kinds.into_iter().map(|Kind(weight, themes, protocols, action)| {
        let parts = (caller.clone(), trial.clone(), select(protocols), 1..=NODES, prop::bool::weighted(0.25), action);
        let step = parts.prop_map(|((user, manner), trial, via, node, loses_response, action)| {
            let manner = trial.filter(|trial| can_be_made(*trial, via, &action)).unwrap_or(manner);
            Step { user, via, node, loses_response, manner, action }
        });
        (if themes.contains(&theme) { weight * THEME_FACTOR } else { weight }, step.boxed())
    });
    Union::new_weighted(steps.collect()).boxed()
}

/// Returns every kind of change by each of its protocols and at each node, from some turn on. Consecutive seeds thus
/// have also the rare ones.
fn in_turn(first: usize) -> impl Iterator<Item = BoxedStrategy<Step>> {
    let mut pairs = Vec::new();
    for Kind(_, _, protocols, action) in kinds::changes() {
        pairs.extend(BTreeSet::from_iter(protocols).into_iter().map(|via| (*via, action.clone())));
    }
    // A stride that is a prime mixes the subjects within a script.
    (first..).map(move |turn| {
        let (via, action) = pairs[turn * 127 % pairs.len()].clone();
        let node = u32::try_from(turn / pairs.len()).unwrap() % NODES + 1;
        action.prop_map(move |action| Step { via, node, ..by_admin(action) }).boxed()
    })
}

fn can_be_made(manner: Manner, via: Protocol, action: &Action) -> bool {
    use {Action::*, Manner::*, Protocol::*};
    matches!(
        (manner, via, action),
        (DryRun, Kafka, CreateTopics(_) | AlterTopic { .. } | AddPartitions { .. })
            | (_, Http, Reset { .. })
            | (
                Unconfirmed,
                Http,
                DeleteTopics(_) | DeleteGroup(_) | Purge { .. } | Dispose { replay: None, .. } | DeleteAcls(_)
            )
    )
}

fn by_admin(action: Action) -> Step {
    Step { user: User::Admin, via: Protocol::Native, node: 1, loses_response: false, manner: Manner::Plain, action }
}

/// Returns the first steps of every script.
fn set_up(theme: Theme) -> [BoxedStrategy<Step>; 4] {
    let acls = vec![
        Acl { is_prefix: true, ..Acl::allow(Some(User::Ada), Operation::All, Resource::Topic, "orders") },
        Acl::allow(Some(User::Ada), Operation::All, Resource::Group, "*"),
        Acl::allow(Some(User::Bob), Operation::Read, Resource::Topic, "*"),
        Acl::allow(Some(User::Bob), Operation::Write, Resource::Topic, "*"),
        Acl::allow(Some(User::Bob), Operation::Read, Resource::Group, "*"),
    ];
    let with_queues =
        |counts: [usize; 3]| Vec::from_iter(TOPICS.iter().zip(counts).map(|(name, it)| new_topic((*name).into(), it)));
    // Queues hold retention and compaction back.
    let topics = match theme {
        Theme::Cleanup => prop_oneof![with_queues([2, 0, 2]), with_queues([0, 1, 0])].boxed(),
        _ => with_queues([2, 0, 2]).boxed(),
    };

    let actions = [
        topics.prop_map(Action::CreateTopics).boxed(),
        Just(Action::CreateAcls(acls)).boxed(),
        vec(drafts(0.01), 4).prop_map(|drafts| Action::Send(drafts.concat())).boxed(),
        kinds::targets().prop_map(|targets| Action::Move { targets, throttle: Some(1) }).boxed(),
    ];
    actions.map(|action| action.prop_map(by_admin).boxed())
}
