//! Tests that the checker's work grows linearly with the history's length. Counts of examined items are asserted; the
//! time of each family of checks is only printed (`--nocapture`).

use super::*;
use crate::chaos::history::Event;
use tokio::time::Instant;

/// Number of records in a history of size 1; the next two constants are its partitions, and the partitions per group
/// member.
const STEPS: u64 = 1_500;
const PARTITIONS: u64 = 50;
const HELD: u64 = 5;

/// Builds a clean history. Its duration, partitions and consumer group grow with `size`, as they do in longer and
/// larger runs.
fn long(size: u64) -> History {
    let partitions = size * PARTITIONS;
    let mut history = History::default();
    let mut logs: Vec<Vec<(u64, Value)>> = vec![Vec::new(); usize::try_from(partitions).unwrap()];

    for n in 0..size * STEPS {
        let partition = u32::try_from(n % partitions).unwrap();
        let value = n + 1;
        let offset = n / partitions;
        let at = 100 * n;
        logs[partition as usize].push((offset, value));
        for (i, what) in
            (0..).zip([sent(partition, offset, value, at), seen(n, partition, offset), group(n, partitions)].concat())
        {
            history.push(at + i, 1, what);
        }
    }

    let end = 100 * size * STEPS;
    for (partition, records) in (0..).zip(logs) {
        history.push(end, 1, What::Final { partition, start: 0, records });
    }
    history.push(end, 1, What::Topics { topics: [].into(), last: true });
    history
}

/// Builds the client events of one record, from send to commit. Their `requested_at` times assume that the caller
/// records the first event at `at` and the others 1 µs apart.
fn sent(partition: u32, offset: u64, value: Value, at: u64) -> Vec<What> {
    vec![
        What::Send { partition, value },
        What::SendOk { partition, value, offset, epoch: 2 },
        What::Latest { partition, asked: at + 2, offset: offset + 1 },
        What::Poll { partition, records: vec![(offset, value)], assigned: true },
        What::Given { group: 1, partition, offset, value, epoch: 2, redelivered: false },
        What::CommitOk { group: 1, partition, asked: at + 5, offset: offset + 1 },
        What::Committed { group: 1, partition, asked: at + 6, offset: offset + 1 },
    ]
}

/// Builds the events that nodes report for record `n`, and a request to create or delete a topic with its response.
fn seen(n: u64, partition: u32, offset: u64) -> Vec<What> {
    let raft = 1024 + u64::from(partition);
    let high_watermark = offset + 1;
    let applied =
        |life| saw(life, Fact::Applied { group: raft, replica: life, index: offset, term: 2, digest: offset });
    let parked = Fact::Parked { group: raft, partition, token: n, by_bytes: false, mark: high_watermark + 1 };
    let fired = Fact::Unparked { group: raft, token: n };

    let facts = [
        Fact::Kept { group: raft, replica: 1, end: offset },
        Fact::Marks {
            group: raft,
            partition,
            replica: 1,
            log_start: 0,
            high_watermark,
            bytes: 10 * offset,
            leads: true,
        },
        parked,
        fired,
        Fact::Granted { session: n % 10, link: 1, fresh: false, records: 1, bytes: 10 },
        Fact::Delivered { session: n % 10, link: 1, records: 1, bytes: 10 },
        Fact::Committed {
            of: "g".into(),
            index: n,
            place: format!("t/{partition}"),
            offset: high_watermark,
            reset: false,
        },
    ];

    let topic = match n % 3 {
        0 => done(create(1)),
        1 => refused(create(1), Because::Exists),
        _ => done(delete()),
    };

    [vec![applied(1), applied(2)], facts.map(|fact| saw(1, fact)).into(), topic].concat()
}

/// Builds the group events of step `n`: a member is assigned its partitions, or all but one; now and then it leaves, to
/// rejoin later.
fn group(n: u64, partitions: u64) -> Vec<What> {
    let members = partitions / HELD;
    let of = "g";
    let turn = n / members;
    let member = format!("m-{}", n % members);
    let first = (n % members) * HELD;
    let named = |count: u64| (first..first + count).map(|p| format!("t/{p}")).collect::<Vec<_>>().join(" ");
    let partitions = named(if turn.is_multiple_of(2) { HELD } else { HELD - 1 });
    let told = Fact::Told { of: of.into(), member: member.clone(), generation: n, partitions: partitions.clone() };
    let said = Fact::Said { of: of.into(), member: member.clone(), generation: n, partitions };
    let gone = Fact::Gone { of: of.into(), member, generation: n, index: n };
    [Some(told), Some(said), (turn % 4 == 3).then_some(gone)].into_iter().flatten().map(|fact| saw(1, fact)).collect()
}

#[test]
fn work_is_linear_in_the_history() {
    type Family = fn(&[Event], &Facts, &mut Vec<Anomaly>);
    let families: [(&str, Family); 11] = [
        ("writes", writes::check),
        ("order", order::check),
        ("watermarks", marks::check),
        ("retention", trims::check),
        ("groups", groups::check),
        ("replicas", |events, _, found| replicas::check(events, found)),
        ("durability", |events, _, found| promises::check(events, found)),
        ("commits", |events, _, found| commits::check(events, found)),
        ("topics", |events, _, found| topics::check(events, found)),
        ("wakeups", |events, _, found| wakes::check(events, found)),
        ("credit", |events, _, found| credit::check(events, found)),
    ];

    let judged = [1, 8].map(|size| {
        let history = long(size);
        let verdict = check(&history);
        assert!(verdict.is_clean(), "{:?}", verdict.lines().collect::<Vec<_>>());

        let events = &history.events;
        let begun = Instant::now();
        let facts = Facts::gather(events);
        let mut took = vec![("index", begun.elapsed())];
        let looked = groups::ownership(events, &mut Vec::new());
        for (name, family) in families {
            let begun = Instant::now();
            family(events, &facts, &mut Vec::new());
            took.push((name, begun.elapsed()));
        }
        (events.len() as u64, looked, took)
    });

    let [(few, looked_few, small), (many, looked_many, large)] = judged;
    println!("{few} and {many} events; partitions examined: {looked_few} and {looked_many}");
    for ((name, small), (_, large)) in small.into_iter().zip(large) {
        let ns = |elapsed: std::time::Duration, events: u64| elapsed.as_nanos() / u128::from(events);
        println!("{name:>10}: {:>5} and {:>5} ns per event", ns(small, few), ns(large, many));
    }

    assert!(many > 7 * few && many < 9 * few, "{few} and {many} events");
    assert!(looked_few * 9 > looked_many && looked_many < 4 * HELD * many, "{looked_few} and {looked_many}");
}
