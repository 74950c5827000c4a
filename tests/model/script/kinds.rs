//! The kinds of step that scripts have, with their weights and the protocols that can perform them.

use super::{
    Action, GRPC_GROUPS, Pick,
    generate::Theme::{self, *},
    values::*,
};
use crate::spec::{
    DAY, HOUR, MINUTE, NODES, SECOND,
    dead_letters::Audience,
    gateway_queues::ShareConfig,
    leases::Verdict,
    reading::Search,
    record::Protocol::{self, *},
    rocketmq::{GroupConfig, Way},
    transactions::Ending,
};
use proptest::{
    collection::{btree_set, vec},
    option,
    prelude::*,
    sample::select,
};

/// A kind of step: its weight, the themes that favour it, and the protocols that can perform it. A protocol that is
/// listed twice is twice as likely.
pub struct Kind(pub u32, pub &'static [Theme], pub &'static [Protocol], pub BoxedStrategy<Action>);

/// Lists kinds. After the protocols of each come a strategy for each variable, and the action.
macro_rules! kinds {
    ($($weight:literal [$($theme:ident)*] by $($via:ident)+: $($name:ident in $strategy:expr),* => $action:expr;)*) => {
        vec![$({
            let action = ($($strategy,)* Just(()),).prop_map(|($($name,)* (),)| $action);
            Kind($weight, &[$($theme),*], &[$($via),+], action.boxed())
        }),*]
    };
}

/// Returns the steps that can change something.
pub fn changes() -> Vec<Kind> {
    [topics(), records(), groups(), queues(), transactions(), operations()].into_iter().flatten().collect()
}

/// Returns the steps that only read.
pub fn inspections() -> Vec<Kind> {
    let searches = [Search::KeyIsA, Search::KeyStartsWithTh, Search::ValueHasOne, Search::HasRegion];
    kinds! {
        1 [Access] by Native Kafka Remoting Http: => Action::ListTopics;
        2 [Operations] by Native Kafka Remoting Grpc Http: it in topic() => Action::DescribeTopic(it);
        7 [Transactions Cleanup] by Native Kafka Remoting Http:
            topic in pick(), from in option::of((pick(), pick())), filter in filter(),
            search in option::weighted(0.3, select(searches.to_vec())),
            includes_uncommitted in prop::bool::weighted(0.3)
            => Action::Read { topic, from, filter, search, includes_uncommitted };
        5 [Groups] by Native Kafka Remoting: topic in pick(), place in place() => Action::Offsets { topic, place };
        1 [Schedules] by Native: it in topic() => Action::ListScheduled(it);
        3 [Groups] by Native Kafka Remoting Http: group in group(), topic in topic()
            => Action::Committed { group, topic };
        2 [Groups] by Native Remoting Http: group in group(), topic in topic() => Action::Lag { group, topic };
        1 [Groups] by Native Kafka Http: => Action::ListGroups;
        3 [Jms] by Native Amqp: queue in pick(), filter in filter() => Action::Browse(queue, filter);
        3 [Queues] by Native Remoting Http: it in pick() => Action::DescribeQueue(it);
        2 [Queues] by Native: queue in pick(), record in pick() => Action::Explain(queue, record);
        1 [Transactions] by Native Kafka: => Action::ListTransactions;
        2 [Access] by Native Kafka Http: it in acl_query() => Action::ListAcls(it);
        1 [Operations] by Native Kafka Http: => Action::ListMoves;
    }
}

fn topics() -> Vec<Kind> {
    let names = || btree_set(topic(), 1..=2).prop_map(Vec::from_iter);
    let new_topics = |queues| {
        names().prop_flat_map(move |names| Vec::from_iter(names.into_iter().map(|name| new_topic(name, queues))))
    };
    kinds! {
        2 [Operations] by Native Http: it in new_topics(2) => Action::CreateTopics(it);
        1 [Operations] by Kafka: it in new_topics(0) => Action::CreateTopics(it);
        6 [Cleanup Access] by Native Kafka Http: topic in topic(), changes in vec(change(), 1..=2)
            => Action::AlterTopic { topic, changes };
        3 [Queues Access] by Native Http: queue in pick(), option in queue_option()
            => Action::AlterQueue { queue, option };
        2 [Operations Groups Schedules] by Native Kafka Remoting Remoting Http:
            topic in topic(), added in select(&[1, 1, 1, 0, -1, 999][..]) => Action::AddPartitions { topic, added };
        1 [Operations] by Native Kafka Remoting Http: it in names() => Action::DeleteTopics(it);
        2 [Cleanup Backup Groups] by Native Kafka: topic in topic(), offsets in vec(pick(), 1..=2)
            => Action::DeleteRecords { topic, offsets };
    }
}

fn records() -> Vec<Kind> {
    kinds! {
        12 [Queues Cleanup Groups Backup] by Native Kafka Remoting Grpc Amqp Http: it in drafts(0.1)
            => Action::Send(it);
        3 [RocketMq] by Remoting Grpc: it in drafts(0.2) => Action::Send(it);
        4 [Jms] by Amqp Amqp Native: it in drafts(0.2) => Action::Send(it);
        3 [Schedules] by Native Native Remoting Grpc Amqp Http: it in drafts(0.8) => Action::Send(it);
        2 [Schedules] by Native: it in pick() => Action::Cancel(it);
        2 [Jms] by Native Amqp Amqp: topic in topic(), filter in filter(), drafts in drafts(0.01)
            => Action::Subscribe { topic, filter, drafts };
    }
}

fn groups() -> Vec<Kind> {
    const WAYS: [Way; 6] = [Way::Request(0), Way::Request(0), Way::Request(2), Way::Resend, Way::Resend, Way::GiveUp];
    kinds! {
        4 [Groups Access] by Native Native Kafka Remoting:
            group in group(), topics in btree_set(topic(), 1..=2).prop_map(Vec::from_iter), filter in filter(),
            skips_every in select(&[u64::MAX, u64::MAX, 3, 7][..]),
            transaction in option::weighted(0.35, prop::bool::weighted(0.7))
            => Action::Consume { group, topics, filter, skips_every, transaction };
        3 [Groups Backup] by Native Kafka Remoting: group in group(), offsets in vec((pick(), pick()), 2..=4)
            => Action::Commit { group, offsets };
        3 [Groups] by Native Remoting Http Http: group in group(), topic in option::weighted(0.7, topic()),
            place in place()
            => Action::Reset { group, topic, place };
        1 [Groups] by Native Kafka: group in group(), partitions in vec(pick(), 1..=3)
            => Action::DeleteOffsets { group, partitions };
        1 [Groups] by Native Kafka Remoting Http: it in group() => Action::DeleteGroup(it);
        1 [RocketMq] by Remoting: it in one_of(&GRPC_GROUPS) => Action::DeleteGroup(it);
        2 [RocketMq] by Remoting:
            group in prop_oneof![group(), one_of(&GRPC_GROUPS)], retries_max in 0..=2_u64,
            is_fifo in prop::bool::weighted(0.3)
            => Action::ConfigureGroup(group, GroupConfig { retries_max, is_fifo });
        3 [RocketMq] by Remoting:
            group in group(), message in pick(), retries_max in option::weighted(0.7, 0..=2_u64), times in 1..=3_usize,
            way in select(&WAYS[..])
            => Action::SendBack { group, message, way, retries_max, times };
    }
}

fn queues() -> Vec<Kind> {
    let often = || option::weighted(0.7, verdict());
    let audiences = vec![Audience::All, Audience::All, Audience::FailedQueue, Audience::OtherTopic];
    kinds! {
        12 [Queues Cleanup Access] by Native Native Native Http Http Kafka: demand in demand(), verdict in often()
            => Action::Acquire(demand, verdict);
        4 [RocketMq] by Grpc: demand in demand(), verdict in often() => Action::Acquire(demand, verdict);
        7 [Jms] by Amqp: demand in demand(), verdict in often() => Action::Acquire(demand, verdict);
        4 [Backup] by Native Native Http Grpc Amqp Kafka: demand in demand()
            => Action::Acquire(demand, Some(Verdict::Reject));
        4 [Queues Jms RocketMq] by Native: lease in pick(), count in 1..=4_usize, verdict in verdict()
            => Action::Settle { lease, count, verdict };
        2 [Queues Cleanup] by Native Native Http: queue in pick(), records in vec(pick(), 1..=4)
            => Action::Purge { queue, records };
        4 [Queues RocketMq Backup] by Native Http:
            queue in pick(), letters in vec(pick(), 0..=3), reason in rarely(one_of(&["failed", "rejected"])),
            key in rarely(one_of(&["a", "b"])), replay in option::weighted(0.7, select(audiences))
            => Action::Dispose { queue, letters, reason, key, replay };
        1 [Jms] by Amqp: it in pick() => Action::Unsubscribe(it);
        2 [Queues] by Kafka: delivery_limit in 1..=3_u64, starts_at_earliest in prop::bool::weighted(0.8),
            reads_uncommitted in any::<bool>()
            => Action::ConfigureShareGroup(ShareConfig { delivery_limit, starts_at_earliest, reads_uncommitted });
    }
}

fn transactions() -> Vec<Kind> {
    let ending = || select(&[Ending::Commit, Ending::Commit, Ending::Commit, Ending::Abort, Ending::Abandon][..]);
    let begin = || {
        let parts =
            (drafts(0.25), option::of((demand(), verdict())), vec((pick(), pick()), 0..=4), option::of(ending()));
        parts.prop_map(|(drafts, jobs, offsets, ending)| Action::Begin { drafts, jobs, offsets, ending })
    };
    kinds! {
        6 [Transactions] by Native Kafka: it in begin() => it;
        1 [Transactions Cleanup] by Kafka: it in vec(drafts(0.01), 2) => Action::Abort(it);
        2 [Transactions Jms Schedules] by Amqp: it in begin() => it;
        2 [Transactions RocketMq] by Remoting Grpc: it in begin() => it;
        2 [Transactions] by Native: transaction in pick(), ending in ending() => Action::End(transaction, ending);
    }
}

/// Returns partitions and the nodes to which they move.
pub fn targets() -> impl Strategy<Value = Vec<(Pick, Vec<u32>)>> {
    let nodes: &[&[u32]] = &[&[1], &[2], &[3], &[1], &[2], &[3], &[2, 1], &[3, 2], &[1, 3], &[3, 1, 2]];
    vec((pick(), select(nodes).prop_map(<[u32]>::to_vec)), 3..=4)
}

fn operations() -> Vec<Kind> {
    let times = vec![5 * SECOND, 11 * SECOND, 11 * SECOND, MINUTE, HOUR, DAY, 8 * DAY, 31 * DAY];
    kinds! {
        3 [Access] by Native Kafka Http: it in vec(acl(), 1..=3) => Action::CreateAcls(it);
        1 [Access] by Native Kafka Http: it in vec(pick(), 1..=2) => Action::DeleteAcls(it);
        2 [Operations] by Native Kafka: targets in targets(), throttle in option::of(1..=2_u64)
            => Action::Move { targets, throttle };
        1 [] by Native Kafka: partition in pick(), to in select(vec![vec![1, 1], vec![NODES + 1]])
            => Action::Move { targets: vec![(partition, to)], throttle: None };
        2 [Operations] by Native Kafka: moves in vec(pick(), 1..=2), throttle in option::of(select(&[0, 3, 3][..]))
            => Action::AlterMoves { moves, throttle };
        1 [Operations] by Native: topic in topic(), replicas in 1..=NODES + 1 => Action::SetReplicas(topic, replicas);
        1 [Operations] by Native: partition in pick(), to in pick() => Action::TransferLeader { partition, to };
        2 [Backup] by Native: topic in topic(), groups in option::weighted(0.8, prop::bool::weighted(0.8))
            => Action::Backup(topic, groups);
        1 [Backup] by Native: backup in pick(), with_groups in any::<bool>() => Action::Restore { backup, with_groups };
        2 [Operations] by Native: all in prop::bool::weighted(0.3), loses_power in any::<bool>()
            => Action::Restart { all, loses_power };
        3 [Cleanup] by Native: it in select(times) => Action::Skip(it);
        3 [Cleanup Transactions] by Native: it in one_of(&["prices", "prices", "orders"]) => Action::Age(it);
        6 [Queues Cleanup Schedules] by Native: kind in pick(), deadline in pick() => Action::Cross(kind, deadline);
    }
}
