//! The values in generated steps. There are few names, so that steps meet, and most numbers lie at a boundary.

use super::{Attempt, Demand, Draft, Flaw, GROUPS, GRPC_GROUPS, Pick, Place, QUEUES, TOPICS, UserEdit, Value};
use crate::spec::{
    DAY, HOUR, MINUTE, SECOND,
    access::{Acl, AclQuery, CLUSTER, Operation, Resource, User},
    leases::Verdict,
    logins::{GUESSES_MAX, GUESTS, Proof},
    quotas::{DEFAULT, Entity, Limit, QuotaChange},
    record::Filter,
    settings::Change,
    topics::NewTopic,
};
use proptest::{collection::vec, option, prelude::*, sample::select};

/// Returns one of some texts. List a text twice to make it more likely.
pub fn one_of(texts: &'static [&'static str]) -> impl Strategy<Value = String> + Clone {
    select(texts).prop_map(str::to_owned)
}

pub fn rarely<T: Strategy>(strategy: T) -> impl Strategy<Value = Option<T::Value>> {
    option::weighted(0.2, strategy)
}

pub fn pick() -> impl Strategy<Value = Pick> + Clone {
    any::<u8>().prop_map(Pick)
}

pub fn topic() -> impl Strategy<Value = String> + Clone {
    select(&[0, 0, 0, 0, 0, 0, 1, 1, 2, 2, 2, 2, 2, 3][..]).prop_map(|index| TOPICS[index].into())
}

pub fn group() -> impl Strategy<Value = String> + Clone {
    one_of(&GROUPS)
}

pub fn filter() -> impl Strategy<Value = Option<Filter>> {
    rarely(select(&Filter::ALL[..]))
}

pub fn place() -> impl Strategy<Value = Place> {
    prop_oneof![
        1 => Just(Place::Earliest),
        1 => Just(Place::Latest),
        1 => select(&[0, 1, 3, 1_000][..]).prop_map(Place::Offset),
        3 => (pick(), -1..=1_i64).prop_map(|(record, shift)| Place::Time(record, shift)),
    ]
}

pub fn drafts(delay_probability: f64) -> impl Strategy<Value = Vec<Draft>> {
    let key = option::weighted(0.85, one_of(&["a", "a", "a", "b", "b", "third", ""]));
    let value = prop_oneof![
        12 => Just(Value::Text),
        3 => Just(Value::Empty),
        3 => Just(Value::Null),
        2 => select(&[7, 500, 1_100, 6_000][..]).prop_map(Value::Binary),
    ];
    let header =
        |name: &'static str, values| option::of(one_of(values).prop_map(move |value| (name.to_owned(), value)));
    let headers = [
        header("region", &["eu", "eu", "us"]),
        header("amount", &["9", "10", "11"]),
        header("TAGS", &["red", "blue", "green"]),
        header("priority", &["0", "3", "5", "9"]),
    ];
    let delays = &[
        0,
        SECOND,
        5 * SECOND,
        5 * SECOND,
        30 * SECOND,
        90 * SECOND,
        90_500,
        9 * MINUTE,
        20 * MINUTE,
        HOUR,
        2 * HOUR,
        DAY,
        DAY + MINUTE,
        3_653 * DAY - MINUTE,
        3_653 * DAY + MINUTE,
    ];
    let times = (
        option::weighted(delay_probability, select(&delays[..])),
        option::weighted(0.1, select(&[3 * SECOND, MINUTE, HOUR][..])),
        option::weighted(0.15, select(&[-7_200_000, -5, 7, 3_599_000, 3_602_000][..])),
    );

    let draft = (topic(), option::of(pick()), key, value, headers, times).prop_map(
        |(topic, partition, key, value, headers, (delay_ms, ttl_ms, timestamp_ms))| {
            let headers = headers.into_iter().flatten().collect();
            Draft { topic, partition, key, value, headers, delay_ms, ttl_ms, timestamp_ms }
        },
    );
    vec(draft, 1..=6)
}

pub fn verdict() -> impl Strategy<Value = Verdict> {
    prop_oneof![
        5 => Just(Verdict::Accept),
        4 => Just(Verdict::Fail(None)),
        4 => select(&[0, 0, 20 * SECOND][..]).prop_map(|ms| Verdict::Fail(Some(ms))),
        3 => Just(Verdict::Reject),
        1 => Just(Verdict::GiveBack),
        1 => Just(Verdict::Interrupt),
        1 => select(&[SECOND, 3 * SECOND, HOUR][..]).prop_map(Verdict::Renew),
    ]
}

pub fn demand() -> impl Strategy<Value = Demand> {
    (pick(), select(&[1, 2, 3, 8, 20][..]), filter(), option::of(select(&[SECOND, 2 * SECOND, HOUR][..])))
        .prop_map(|(queue, max, filter, lease_ms)| Demand { queue, max, filter, lease_ms })
}

/// Returns an option that can be changed on an existing queue. It may be invalid.
pub fn queue_option() -> impl Strategy<Value = String> {
    one_of(&[
        "mode=any",
        "mode=keyed",
        "mode=exclusive",
        "attempts=0",
        "attempts=1",
        "attempts=2",
        "attempts=1000",
        "attempts=1001",
        "backoff=0",
        "backoff=20s",
        "backoff=8m",
        "backoff=1h",
        "backoff=3600001",
        "lease=999ms",
        "lease=1s",
        "lease=12h",
        "lease=43200001",
        "ttl=999ms",
        "ttl=1m",
        "dead=failures",
        "dead=orders",
        "dead=orders-eu",
        "dead=prices",
    ])
}

fn queue_options() -> impl Strategy<Value = String> {
    let options = [
        one_of(&["", "", "", "", "mode=keyed", "mode=keyed", "mode=exclusive"]),
        one_of(&["attempts=1", "attempts=2", "attempts=2", "attempts=3", ""]),
        one_of(&["backoff=0", "backoff=0", "backoff=10s", "backoff=6m", ""]),
        one_of(&["", "lease=2s", "lease=10m"]),
        one_of(&["", "", "", "", "", "ttl=30s", "ttl=2h"]),
        one_of(&["", "", "", "", "start=latest", "start=2"]),
        one_of(&["", "", "", "", "dead=failures", "dead=failures", "dead=failures"]),
        one_of(&["", "", "priorities=on"]),
        one_of(&["", "", "", "", "", "", "isolation=uncommitted"]),
    ];
    (options, filter()).prop_map(|(options, filter)| {
        let options = options.into_iter().chain(filter.map(|filter| format!("filter={}", filter.text())));
        Vec::from_iter(options.filter(|option| !option.is_empty())).join(" ")
    })
}

fn set(name: &str, value: &str) -> Change {
    (name.into(), Some(value.into()))
}

/// Returns a change of a setting. It may be invalid. No record is removed within 5 s of its arrival, so that the
/// observations see every record.
pub fn change() -> impl Strategy<Value = Change> {
    let setting =
        |name: &'static str, values| option::weighted(0.85, one_of(values)).prop_map(move |it| (name.to_owned(), it));
    prop_oneof![
        3 => setting("retention.ms", &["5000", "60000", "86400000", "unlimited", "soon"]),
        1 => setting("retention.bytes", &["16384", "unlimited"]),
        1 => setting("retention.hold", &["none", "groups"]),
        1 => setting("retention.hold.bytes", &["16384", "unlimited"]),
        2 => setting("cleanup.policy", &["delete", "compact", "compact,delete", ""]),
        1 => setting("delete.retention.ms", &["20000", "3600000"]),
        1 => one_of(&["5000", "10000", "10001"]).prop_map(|ms| set("min.compaction.lag.ms", &ms)),
        1 => one_of(&["4999", "5000", "60000"]).prop_map(|ms| set("max.compaction.lag.ms", &ms)),
        1 => setting("max.batch.bytes", &["1023", "1024", "4096", "33554432", "33554433"]),
        1 => setting("message.timestamp.type", &["LogAppendTime", "CreateTime"]),
        1 => setting("message.timestamp.after.max.ms", &["0", "unlimited"]),
        1 => setting("compression", &["lz4", "zstd", "gzip"]),
        5 => (one_of(&QUEUES), option::weighted(0.7, queue_options()))
            .prop_map(|(name, it)| (format!("queue.{name}"), it)),
    ]
}

/// Returns a valid topic with so many queues. `prices` is compacted.
pub fn new_topic(name: String, queues: usize) -> impl Strategy<Value = NewTopic> {
    let policies: &[_] = if name == "prices" { &["compact", "compact", "compact,delete"] } else { &["delete"] };
    let values = [
        one_of(policies),
        one_of(&["30000", "3600000", "604800000", "unlimited"]),
        one_of(&["20000", "20000", "86400000"]),
        one_of(&["groups", "groups", "groups", "none"]),
        one_of(&["CreateTime", "CreateTime", "CreateTime", "LogAppendTime"]),
    ];
    let sizes = (select(&[1, 2, 2][..]), select(&[1, 1, 1, 2, 3][..]));

    (sizes, values, vec(queue_options(), queues)).prop_map(move |((partitions, replicas), values, queues)| {
        let names =
            ["cleanup.policy", "retention.ms", "delete.retention.ms", "retention.hold", "message.timestamp.type"];
        let mut settings: Vec<_> = names.iter().zip(values).map(|(name, value)| set(name, &value)).collect();
        // Kafka's clients can create a topic without queues.
        settings.retain(|(name, _)| !queues.is_empty() || name != "retention.hold");
        settings.extend([set("min.compaction.lag.ms", "5000"), set("max.compaction.lag.ms", "10000")]);
        settings.extend(QUEUES.iter().zip(queues).map(|(name, options)| set(&format!("queue.{name}"), &options)));
        NewTopic { name: name.clone(), partitions: if name == "orders" { 2 } else { partitions }, replicas, settings }
    })
}

/// Returns an ACL of a user without the rights of an administrator, or one that allows something to all users.
pub fn acl() -> impl Strategy<Value = Acl> {
    use Operation::*;
    let named = |resource, names: &[&'static str]| (Just(resource), select(names.to_vec()), prop::bool::weighted(0.4));
    let resource = prop_oneof![
        6 => named(Resource::Topic, &["orders", "orders", "orders-eu", "prices", "orders.", "*"]),
        4 => named(Resource::Group, &[GROUPS[0], GROUPS[1], QUEUES[0], QUEUES[1], QUEUES[2], GRPC_GROUPS[0], "s", "*"]),
        1 => (Just(Resource::Cluster), Just(CLUSTER), Just(false)),
    ];
    let operation = select(
        &[All, Read, Read, Read, Write, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs][..],
    );
    let user = select(&[Some(User::Ada), Some(User::Ada), Some(User::Bob), Some(User::Bob), None][..]);

    (user, any::<bool>(), operation, resource).prop_map(|(user, allows, operation, (resource, name, is_prefix))| {
        // No other user may change the cluster, so that none can lock itself out.
        let operation =
            if resource == Resource::Cluster && [All, Alter].contains(&operation) { Describe } else { operation };
        let is_prefix = name != "*" && (is_prefix || name.ends_with('.'));
        Acl { user, allows: allows || user.is_none(), operation, resource, name: name.into(), is_prefix }
    })
}

pub fn acl_query() -> impl Strategy<Value = AclQuery> {
    (acl(), prop::array::uniform6(prop::bool::weighted(0.4))).prop_map(|(acl, has)| AclQuery {
        user: acl.user.filter(|_| has[0]),
        allows: has[1].then_some(acl.allows),
        operation: has[2].then_some(acl.operation),
        resource: has[3].then_some(acl.resource),
        name: has[4].then_some(acl.name),
        matches_patterns: has[5],
    })
}

/// Returns plain records for one partition. Mostly it is the last of several, which a faulty loop would miss.
pub fn drafts_for_one_partition() -> impl Strategy<Value = Vec<Draft>> {
    /// Picks the last of up to six items.
    const LAST: u8 = 59;
    (topic(), any::<u8>(), 1..=3_usize).prop_map(|(topic, partition, count)| {
        let (topic, partition) = if partition < 64 { (topic.as_str(), partition) } else { (TOPICS[0], LAST) };
        vec![Draft::with_key(topic, partition, "a"); count]
    })
}

pub fn guest() -> impl Strategy<Value = String> + Clone {
    one_of(&GUESTS)
}

pub fn proof() -> impl Strategy<Value = Proof> {
    select(&[Proof::Password, Proof::Token, Proof::Key][..])
}

pub fn user_edit() -> impl Strategy<Value = UserEdit> {
    let lifetime = option::of(select(&[SECOND / 2, 2 * SECOND, HOUR][..]));
    prop_oneof![
        6 => (guest(), proof(), lifetime).prop_map(|(user, proof, ms)| UserEdit::Add(user, proof, ms)),
        2 => (pick(), proof()).prop_map(|(pick, proof)| UserEdit::Revoke(pick, proof)),
        4 => (pick(), proof()).prop_map(|(pick, proof)| UserEdit::Rotate(pick, proof)),
        4 => (guest(), prop::bool::weighted(0.3)).prop_map(|(user, is_off)| UserEdit::SetDisabled(user, is_off)),
        1 => guest().prop_map(UserEdit::Delete),
    ]
}

pub fn attempt() -> impl Strategy<Value = Attempt> {
    let flaw = prop_oneof![
        3 => Just(Flaw::WrongSecret),
        4 => Just(Flaw::OtherName),
        1 => select(&[GUESSES_MAX - 1, GUESSES_MAX + 1, GUESSES_MAX + 1][..]).prop_map(Flaw::AfterGuesses),
    ];
    // Most connections meet at one node, where they share quotas.
    (select(&[1, 2, 2, 2, 2, 3][..]), pick(), pick(), one_of(&["shop", "shop", "batch"]), option::weighted(0.3, flaw))
        .prop_map(|(node, credential, mechanism, client_id, flaw)| Attempt {
            node,
            credential,
            mechanism,
            client_id,
            flaw,
        })
}

/// Returns a quota that can apply to the guests. It may be invalid.
pub fn client_quota() -> impl Strategy<Value = QuotaChange> {
    use Limit::*;
    let user = option::weighted(0.7, one_of(&[GUESTS[0], GUESTS[1], DEFAULT]));
    let client_id = option::weighted(0.6, one_of(&["shop", "rocketmq", DEFAULT]));
    let limit = prop_oneof![
        (Just(Connections), option::weighted(0.8, select(&[0, 1, 1, 2, 3, 5, 9, 9][..]))),
        (Just(Requests), option::weighted(0.8, select(&[0, 8, 8, 8, 24, 24][..]))),
    ];
    (user, client_id, limit)
        .prop_map(|(user, client_id, (limit, value))| (Entity::Clients(user, client_id), limit, value))
}

/// Returns a quota that can apply to the tenant's topics.
pub fn storage_quota(limit: Limit) -> impl Strategy<Value = QuotaChange> {
    let mut entities = vec![Entity::user(User::Tenant.name())];
    entities.extend(["team", "team-a", "team-b"].map(|prefix| Entity::Prefix(prefix.into())));
    entities.extend((limit == Limit::Partitions).then(|| Entity::user(DEFAULT)));
    let values: &[u64] = if limit == Limit::Partitions { &[2, 3, 4, 9] } else { &[5_000, 10_000, 90_000, 90_000] };
    (select(entities), Just(limit), option::weighted(0.85, select(values)))
}

pub fn tenant_topic() -> impl Strategy<Value = String> {
    one_of(&["team-a", "team-a2", "team-b"])
}

pub fn new_tenant_topic() -> impl Strategy<Value = NewTopic> {
    let settings = || vec![set("retention.ms", "unlimited")];
    (tenant_topic(), 1..=2_u32, 1..=2_u32).prop_map(move |(name, partitions, replicas)| NewTopic {
        name,
        partitions,
        replicas,
        settings: settings(),
    })
}

pub fn tenant_draft() -> impl Strategy<Value = Draft> {
    (tenant_topic(), any::<u8>())
        .prop_map(|(topic, partition)| Draft { value: Value::Binary(6_000), ..Draft::with_key(&topic, partition, "a") })
}
