//! The Rust client and `Admin`.

pub mod convert;
pub mod link;
mod members;
pub mod requests;
pub mod security;

use super::{Client, QUIET_TIME, by_topic, for_each_item, transaction_ids};
use crate::{
    spec::{
        NODES,
        access::{Acl, AclQuery, User},
        dead_letters::{Audience, Disposal, OTHER_TOPIC},
        groups::{Commit, Consume, TopicPartition},
        leases::{Acquire, Delivery, LeaseId, Verdict},
        logic::{Answer, Reason},
        logins::{Account, UserChange},
        moves::{Move, Moves},
        producing::{Message, Receipt},
        queues::{FIGURES, Figures},
        quotas::{QuotaChange, Quotas},
        reading::{Offsets, Position, Read},
        record::{Filter, Stored},
        settings::{Change, Settings},
        topics::{Description, NewTopic},
        transactions::{Ending, TransactionId, Work},
    },
    testbed::Testbed,
};
use convert::{from_acl, from_message, from_position, parse, refusal, spelling, to_acl, to_stored};
use futures_util::future::join_all;
use highwater::{Admin, Compression, Consumer, Failure, Job, NodeId, Transaction};
use highwater_client::{Browse, ClusterChange, consumer};
use highwater_protocol::{
    api,
    types::{
        TopicId,
        security::{AclFilter, PatternFilter},
    },
};
use link::{Network, UserDialer};
use requests::Requester;
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// The time in which a consumer finds its leaders and gets its records, also after a restart. The member of a join
/// whose response was lost keeps its partitions for 10 s.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Native {
    bed: Rc<Testbed>,
    pub network: Arc<Network>,
    clients: BTreeMap<User, highwater::Client>,
    jobs: BTreeMap<LeaseId, Job>,
    /// The open transactions, with the leases of their jobs.
    transactions: BTreeMap<TransactionId, (Transaction, Vec<LeaseId>)>,
    subscriber: Option<Consumer>,
}

impl Native {
    pub fn new(bed: &Rc<Testbed>) -> Self {
        let network = Arc::new(Network { requests: bed.requests.clone(), ..Network::default() });
        let (clients, jobs, transactions) = Default::default();
        let mut native = Self { bed: bed.clone(), network, clients, jobs, transactions, subscriber: None };
        native.disconnect();
        native
    }

    /// Returns the current user's client, which outlives restarts of the nodes.
    pub async fn client(&mut self) -> highwater::Client {
        let user = self.bed.user();
        if !self.clients.contains_key(&user) {
            let dialer = Arc::new(UserDialer(self.network.clone(), user));
            let builder = highwater::Client::builder().dialer(dialer).host(self.bed.cluster.client_host());
            let builder = (1..=NODES).fold(builder, |builder, node| builder.bootstrap(format!("node-{node}")));
            self.clients.insert(user, builder.connect().await.unwrap());
        }
        self.network.loses_response.store(self.bed.call.get().loses_response, Relaxed);
        self.clients[&user].clone()
    }

    /// Replaces the clients, which may have cached a topic that a mirror has since created again.
    pub fn reconnect(&mut self) {
        self.clients.clear();
    }

    pub async fn admin(&mut self) -> Admin {
        self.client().await.admin()
    }

    async fn topic_id(&mut self, topic: &str) -> Answer<TopicId> {
        Ok(self.admin().await.describe_topic(&parse(topic)).await.map_err(refusal)?.id)
    }

    async fn request(&mut self, message: impl Into<api::Message>) -> Answer<api::Message> {
        Ok(Requester::new(&self.network, self.bed.user()).request_any(message).await.map_err(refusal)?.message)
    }

    /// Sends items in one request. If that is refused as a whole, it sends each by itself.
    async fn change_offsets<T: Clone>(
        &mut self,
        items: &[Answer<T>],
        request: &dyn Fn(Vec<T>) -> api::Message,
    ) -> Vec<Answer> {
        if items.is_empty() {
            return Vec::new();
        }
        let response = async { self.request(request(items.iter().cloned().collect::<Answer<_>>()?)).await }.await;

        let mut answers = vec![Ok(()); items.len()];
        match response {
            Ok(api::Message::Committed(response)) => {
                response
                    .errors
                    .into_iter()
                    .for_each(|(index, refused)| answers[index as usize] = Err(refusal(refused)));
            }
            Ok(_) => {}
            Err(refusal) if items.len() == 1 => answers[0] = Err(refusal),
            Err(_) => {
                for (item, answer) in items.chunks(1).zip(&mut answers) {
                    *answer = Box::pin(self.change_offsets(item, request)).await.remove(0);
                }
            }
        }
        answers
    }

    async fn record(&mut self, message: &Message) -> Answer<highwater::Record> {
        let record = from_message(message);
        let Some(due_ms) = message.due_ms else { return Ok(record) };
        let schedule = self.admin().await.ensure_schedule(&record.topic).await.map_err(refusal)?;
        Ok(record.deliver_at(&schedule, due_ms))
    }

    async fn consumer(&mut self, filter: Option<Filter>) -> consumer::Builder {
        filter.into_iter().fold(self.client().await.consumer(), |builder, filter| builder.filter(parse(filter.text())))
    }

    /// Returns how long a consumer that has some records waits for another.
    fn wait_after(&self, received: usize) -> Duration {
        if received < self.bed.expected_records.get() { READ_TIMEOUT } else { QUIET_TIME }
    }

    async fn drain(&self, mut consumer: Consumer) -> Answer<Vec<Stored>> {
        let mut records = Vec::new();
        loop {
            match consumer.poll(self.wait_after(records.len())).await.map_err(refusal)? {
                polled if polled.is_empty() => return Ok(records),
                polled => records.extend(polled.iter().map(to_stored)),
            }
        }
    }

    pub async fn throttle_moves(&mut self, partitions: &[TopicPartition], throttle: u64) -> Answer {
        let moves = self.select_moves(partitions).await?;
        self.admin().await.throttle_moves(Some(&moves), throttle).await.map(drop).map_err(refusal)
    }

    /// Changes a topic's replication factor, and returns the moves for that.
    pub async fn set_replicas(&mut self, topic: &str, replicas: u32) -> Answer<Vec<Move>> {
        let admin = self.admin().await;
        let plan = admin
            .plan_change(ClusterChange::ReplicationFactor { topic: parse(topic), replicas })
            .await
            .map_err(refusal)?;
        admin.apply_plan(&plan, None).await.map_err(refusal)?;
        Ok(plan
            .moves
            .iter()
            .filter_map(to_move)
            .map(|((topic, partition), to)| Move { topic, partition, to })
            .collect())
    }

    /// Returns the running moves of some partitions.
    async fn select_moves(&mut self, partitions: &[TopicPartition]) -> Answer<Vec<api::ReplicaMove>> {
        let mut moves = self.admin().await.moves().await.map_err(refusal)?.moves;
        moves.retain(|it| {
            it.topic.as_ref().is_some_and(|topic| partitions.contains(&(topic.to_string(), it.partition)))
        });
        Ok(moves)
    }
}

pub async fn read_browser(mut browse: Browse) -> Answer<Vec<Stored>> {
    let mut records = Vec::new();
    while let Some(page) = browse.next().await.map_err(refusal)? {
        records.extend(page.iter().map(to_stored));
    }
    Ok(records)
}

/// Returns the partition and the target of a move, unless it is that of a controller or a coordinator.
pub fn to_move(it: &api::ReplicaMove) -> Option<(TopicPartition, Vec<u32>)> {
    Some(((it.topic.as_ref()?.to_string(), it.partition), it.to.iter().map(|node| node.0).collect()))
}

fn failure(verdict: Verdict) -> Failure {
    match (verdict, verdict.reason().unwrap_or_default()) {
        (Verdict::Fail(None), reason) => Failure::again(reason),
        (Verdict::Fail(Some(ms)), reason) => Failure::again(reason).after(Duration::from_millis(ms)),
        (Verdict::Reject, reason) => Failure::dead(reason),
        _ => Failure::interrupted(),
    }
}

impl Client for Native {
    fn disconnect(&mut self) {
        *self.network.gateways.lock() = (1..=NODES).map(|node| (node, self.bed.gateway(node))).collect();
    }

    async fn create_topics(&mut self, topics: &[NewTopic]) -> Vec<Answer> {
        let admin = self.admin().await;
        let mut answers = Vec::new();
        for NewTopic { name, partitions, replicas, settings } in topics {
            let topic = highwater::NewTopic::new(parse(name)).partitions(*partitions).replication_factor(*replicas);
            let topic = settings.iter().fold(topic, |topic, (name, value)| topic.setting(name, value.clone().unwrap()));
            answers.push(admin.create_topic(topic).await.map(drop).map_err(refusal));
        }
        answers
    }

    async fn alter_topic(&mut self, topic: &str, changes: &[Change]) -> Answer {
        let (admin, topic) = (self.admin().await, parse(topic));
        match self.bed.endpoint().1 {
            1 => admin.alter_topic(&topic, changes.to_vec(), 0).await.map_err(refusal),
            _ => admin.patch_topic(&topic, changes.to_vec(), 0).await.map_err(refusal),
        }
    }

    async fn add_partitions(&mut self, topic: &str, total: u32) -> Answer {
        self.admin().await.alter_topic(&parse(topic), Vec::new(), total).await.map_err(refusal)
    }

    async fn delete_topics(&mut self, topics: &[String]) -> Vec<Answer> {
        let admin = self.admin().await;
        join_all(topics.iter().map(async |topic| admin.delete_topic(&parse(topic)).await.map_err(refusal))).await
    }

    async fn list_topics(&mut self) -> Answer<BTreeSet<String>> {
        Ok(self.admin().await.topics().await.map_err(refusal)?.iter().map(|topic| topic.name.to_string()).collect())
    }

    async fn describe_topic(&mut self, topic: &str) -> Answer<Description> {
        let topic = self.admin().await.describe_topic(&parse(topic)).await.map_err(refusal)?;
        let settings = Settings::parse(topic.settings).0.into_iter().map(|(name, value)| (name, Some(value))).collect();
        Ok(Description { partitions: topic.partitions.len().try_into().unwrap(), settings })
    }

    async fn delete_records(&mut self, topic: &str, offsets: &Offsets) -> Vec<Answer> {
        let answers = async {
            let topic = self.topic_id(topic).await?;
            let mut answers = Vec::new();
            for (&partition, &offset) in offsets {
                answers.push(self.request(api::DeleteRecords { topic, partition, offset }).await.map(drop));
            }
            Ok(answers)
        };
        for_each_item(offsets.len(), answers.await)
    }

    async fn send(&mut self, messages: &[Message]) -> Vec<Answer<Receipt>> {
        let mut records = Vec::new();
        for message in messages {
            records.push(self.record(message).await);
        }

        let compression =
            [None, Some(Compression::Lz4), Some(Compression::Zstd)][self.bed.call.get().node as usize - 1];
        let producer =
            compression.into_iter().fold(self.client().await.producer(), |builder, it| builder.compression(it)).build();
        let mut receipts = Vec::new();
        for record in records {
            receipts.push(async { producer.send(record?).await.map_err(refusal) }.await);
        }
        let acknowledge = async |receipt: Answer<highwater::Receipt>| {
            let acked = receipt?.await.map_err(refusal)?;
            Ok(Receipt { partition: Some(acked.partition), offset: acked.offset, handle: None })
        };
        join_all(receipts.into_iter().map(acknowledge)).await
    }

    async fn cancel(&mut self, topic: &str, receipt: &Receipt) -> Answer<bool> {
        let (partition, offset) = receipt.partition.zip(receipt.offset).unwrap();
        self.admin().await.cancel(&parse(&format!("{topic}.later")), partition, offset).await.map_err(refusal)
    }

    async fn read(&mut self, read: &Read) -> Answer<Vec<Stored>> {
        let starts = read
            .starts
            .iter()
            .map(|(number, start)| (parse(&read.topic), *number, highwater::Position::Offset(*start)));
        let consumer = self.consumer(read.filter).await.assign(starts).await.map_err(refusal)?;
        self.drain(consumer).await
    }

    async fn find(&mut self, topic: &str, key: &str) -> Answer<Vec<Stored>> {
        let found = self.client().await.find_records(&parse(topic), key.to_owned(), 10_000).await.map_err(refusal)?;
        let mut records = Vec::from_iter(found.iter().map(to_stored));
        records.sort_by_key(|record| record.position);
        Ok(records)
    }

    async fn offsets(&mut self, topic: &str, position: Position) -> Answer<Offsets> {
        self.admin().await.list_offsets(&parse(topic), from_position(position)).await.map_err(refusal)
    }

    async fn subscribe(&mut self, topic: &str, filter: Option<Filter>) -> Answer {
        let consumer = self.consumer(filter).await.follow([parse(topic)], highwater::Position::Latest).await;
        let wait = self.wait_after(0);
        let consumer = self.subscriber.insert(consumer.map_err(refusal)?);
        // The first poll looks up the start, and finds out whether the user may read.
        consumer.poll(wait).await.map(drop).map_err(refusal)
    }

    async fn collect(&mut self) -> Answer<Vec<Stored>> {
        let consumer = self.subscriber.take().unwrap();
        self.drain(consumer).await
    }

    async fn consume(&mut self, requests: &[Consume]) -> Answer<Vec<BTreeMap<String, Vec<Stored>>>> {
        self.run_members(requests).await
    }

    async fn committed(&mut self, group: &str, topic: &str) -> Answer<Offsets> {
        self.admin().await.committed(&parse(group), &parse(topic)).await.map_err(refusal)
    }

    async fn commit(&mut self, group: &str, commits: &[Commit]) -> Vec<Answer> {
        let mut offsets = Vec::new();
        for Commit { topic, partition, offset, metadata } in commits.iter().cloned() {
            let id = self.topic_id(&topic).await;
            offsets.push(id.map(|topic| api::CommitOffset { topic, partition, offset, leader_epoch: 0, metadata }));
        }
        let commit = |offsets| api::Commit {
            group: parse(group),
            member: None,
            generation: Default::default(),
            sequence: 0,
            offsets,
        };
        self.change_offsets(&offsets, &|offsets| commit(offsets).into()).await
    }

    async fn lag(&mut self, group: &str, topic: &str) -> Answer<Offsets> {
        let partitions = self.admin().await.describe_group(&parse(group)).await.map_err(refusal)?.partitions;
        Ok(partitions.iter().filter(|it| it.topic == topic).filter_map(|it| Some((it.partition, it.lag?))).collect())
    }

    async fn list_groups(&mut self) -> Answer<BTreeSet<String>> {
        let admin = self.admin().await;
        loop {
            let listing = admin.groups().await.map_err(refusal)?;
            // After a restart, the listing says that it lacks the nodes to which the client has yet to reconnect.
            if listing.missing.is_empty() {
                return Ok(listing.groups.iter().map(|summary| summary.group.to_string()).collect());
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn reset(
        &mut self,
        group: &str,
        topic: Option<&str>,
        position: Position,
    ) -> Answer<BTreeMap<String, Offsets>> {
        let offsets = self
            .admin()
            .await
            .reset_group(&parse(group), &Vec::from_iter(topic.map(parse)), from_position(position))
            .await;
        Ok(by_topic(
            offsets
                .map_err(refusal)?
                .into_iter()
                .map(|(topic, partition, offset)| (topic.to_string(), partition, offset)),
        ))
    }

    async fn delete_offsets(&mut self, group: &str, partitions: &[TopicPartition]) -> Vec<Answer> {
        let mut ids = Vec::new();
        for (topic, partition) in partitions {
            ids.push(self.topic_id(topic).await.map(|id| (id, *partition)));
        }
        self.change_offsets(&ids, &|partitions| api::DeleteOffsets { group: parse(group), partitions }.into()).await
    }

    async fn delete_group(&mut self, group: &str) -> Answer {
        self.admin().await.delete_group(&parse(group)).await.map_err(refusal)
    }

    async fn acquire(&mut self, request: &Acquire) -> Answer<Vec<Delivery>> {
        let worker = self.client().await.worker(parse(&request.queue)).topics([parse(&request.topic)]);
        let worker = worker.concurrency(request.max).keep_leases_on_disconnect();
        let worker = request.filter.into_iter().fold(worker, |worker, filter| worker.filter(parse(filter.text())));
        let mut jobs = worker.jobs().await.map_err(refusal)?;

        let mut deliveries = Vec::new();
        while deliveries.len() < request.max
            && let Ok(Some(job)) = timeout(self.wait_after(deliveries.len()), jobs.next()).await
        {
            let (job, lease) = (job.map_err(refusal)?, self.bed.next_number());
            let (attempt, failures) = (Some(job.record.attempt.into()), Some(job.failures().into()));
            if job.record.redelivered != (job.record.attempt > 1) {
                return Err(Reason::Unexpected.because(format!("exactly the repeated deliveries are marked: {job:?}")));
            }
            deliveries.push(Delivery { lease, stored: to_stored(&job.record), attempt, failures });
            self.jobs.insert(lease, job);
        }

        // The worker keeps renewing the leases of its jobs, and asks for no more.
        drop(jobs.close());
        sleep(Duration::from_millis(5)).await;
        Ok(deliveries)
    }

    async fn settle(&mut self, leases: &[LeaseId], verdict: Verdict) -> Vec<Answer> {
        let (client, call) = (self.client().await, self.bed.call.get());
        let settle = async |job: Job| match verdict {
            Verdict::GiveBack => job.give_back().await,
            Verdict::Accept if call.node == 1 => client.settle_job(&job.detach(), Ok(())).await,
            Verdict::Accept => job.done().await,
            Verdict::Fail(Some(0)) if call.node > 1 => (drop(job), sleep(QUIET_TIME).await, Ok(())).2,
            _ if call.node == 1 => client.settle_job(&job.detach(), Err(failure(verdict))).await,
            _ => job.fail(failure(verdict)).await,
        };
        let results = join_all(leases.iter().map(|lease| settle(self.jobs.remove(lease).unwrap()))).await;
        results.into_iter().map(|result| result.map_err(refusal)).collect()
    }

    async fn browse(&mut self, topic: &str, queue: &str, _: Option<Filter>) -> Answer<Vec<Stored>> {
        read_browser(self.client().await.browse(&parse(queue), &parse(topic)).await.map_err(refusal)?).await
    }

    async fn figures(&mut self, topic: &str, queue: &str) -> Answer<Figures> {
        let mut sums = [0; 4];
        for it in self.admin().await.describe_queue(&parse(queue), &[parse(topic)], None).await.map_err(refusal)? {
            it.state.refused.map_or(Ok(()), |refused| Err(refusal(refused)))?;
            let figures = [it.state.unsettled, it.state.leased, it.state.accepted, it.state.dead];
            sums.iter_mut().zip(figures).for_each(|(sum, figure)| *sum += figure);
        }
        Ok(FIGURES.into_iter().zip(sums).collect())
    }

    async fn purge(&mut self, topic: &str, queue: &str, positions: Option<&[(u32, u64)]>) -> Answer<Option<u64>> {
        let mut ranges = BTreeMap::<_, Vec<_>>::new();
        positions
            .unwrap()
            .iter()
            .for_each(|(number, offset)| ranges.entry(*number).or_default().push((*offset, offset + 1)));

        let mut count = 0;
        for (number, ranges) in ranges {
            count +=
                self.admin().await.purge_queue(&parse(queue), &parse(topic), number, ranges).await.map_err(refusal)?;
        }
        // A purge that is resent does not count what its first copy has removed.
        Ok((self.bed.sends() == 1).then_some(count))
    }

    async fn dead_letters(&mut self, topic: &str, queue: &str) -> Answer<Vec<Stored>> {
        let mut pages = self.admin().await.dead_letters(&parse(topic), &parse(queue)).await.map_err(refusal)?;
        let mut letters = Vec::new();
        while let Some(page) = pages.next().await.map_err(refusal)? {
            letters.extend(page.iter().map(|letter| to_stored(&letter.record)));
        }
        Ok(letters)
    }

    async fn dispose(&mut self, Disposal { topic, queue, numbers, reason, key, replay }: &Disposal) -> Answer<u64> {
        let client = self.client().await;
        let letters = client.admin().dead_letters(&parse(topic), &parse(queue)).await.map_err(refusal)?;
        let letters = if numbers.is_empty() { letters } else { letters.numbers(numbers.iter().copied()) };
        let letters = reason.iter().fold(letters, |letters, reason| letters.reason(reason));
        let mut letters = key.iter().fold(letters, |letters, key| letters.key(key.clone()));
        let count = match replay {
            None => letters.purge().await,
            Some(Audience::All) => letters.replay().await,
            Some(Audience::OtherTopic) => letters.replay_with(&client.replay(parse(OTHER_TOPIC))).await,
            Some(Audience::FailedQueue) => {
                letters.replay_with(&client.replay(parse(topic)).only_queue(parse(queue))).await
            }
        };
        count.map_err(refusal)
    }

    async fn begin(&mut self, id: TransactionId, work: &Work) -> Answer {
        let mut transaction = self.client().await.transaction();
        for message in &work.messages {
            transaction.send(self.record(message).await?).await.map_err(refusal)?;
        }
        for (lease, verdict) in &work.verdicts {
            match (self.jobs.remove(lease).unwrap(), verdict) {
                (job, Verdict::Accept) => transaction.done(job),
                (job, _) => transaction.fail(job, failure(*verdict)),
            }
        }
        self.transactions.insert(id, (transaction, work.verdicts.iter().map(|(lease, _)| *lease).collect()));
        Ok(())
    }

    async fn end(&mut self, id: TransactionId, ending: Ending) -> Answer {
        self.client().await;
        let (transaction, leases) = self.transactions.remove(&id).unwrap();
        let result = match ending {
            Ending::Commit => transaction.commit().await.map_err(refusal),
            Ending::Abort => {
                self.jobs.extend(leases.into_iter().zip(transaction.abort()));
                Ok(())
            }
            Ending::Abandon => {
                drop(transaction);
                Ok(())
            }
        };
        // The jobs of a transaction that has failed return in the background.
        sleep(QUIET_TIME).await;
        result
    }

    async fn create_acls(&mut self, acls: &[Acl]) -> Answer {
        self.admin().await.create_acls(acls.iter().map(from_acl)).await.map_err(refusal)
    }

    async fn delete_acls(&mut self, acls: &[Acl]) -> Answer {
        self.admin().await.delete_acls(acls.iter().map(from_acl)).await.map_err(refusal)
    }

    async fn list_acls(&mut self, query: &AclQuery) -> Answer<BTreeSet<Acl>> {
        let filter = AclFilter {
            principal: query.user.map(|user| parse(user.name())),
            effect: query.allows.map(|allows| parse(if allows { "allow" } else { "deny" })),
            operation: query.operation.map(|operation| parse(spelling(&convert::OPERATIONS, &operation).0)),
            resource_type: query.resource.map(|resource| parse(spelling(&convert::RESOURCES, &resource).0)),
            name: query.name.clone(),
            pattern: if query.matches_patterns { PatternFilter::Match } else { PatternFilter::Any },
            ..AclFilter::default()
        };
        Ok(self.admin().await.acls(filter).await.map_err(refusal)?.iter().map(to_acl).collect())
    }

    async fn list_transactions(&mut self) -> Answer<Vec<TransactionId>> {
        let listed = self.admin().await.transactions(false).await.map_err(refusal)?.transactions;
        Ok(transaction_ids(listed.iter().map(|it| it.id.as_str())))
    }

    async fn alter_users(&mut self, changes: &[UserChange]) -> Answer {
        self.admin()
            .await
            .alter_security(changes.iter().flat_map(security::from_user_change).collect())
            .await
            .map_err(refusal)
    }

    async fn list_users(&mut self) -> Answer<BTreeMap<String, Account>> {
        Ok(security::to_accounts(&self.admin().await.users().await.map_err(refusal)?))
    }

    async fn set_quotas(&mut self, changes: &[QuotaChange]) -> Vec<Answer> {
        let answer = self.admin().await.alter_security(changes.iter().map(security::from_quota_change).collect()).await;
        vec![answer.map_err(refusal); changes.len()]
    }

    async fn list_quotas(&mut self) -> Answer<Quotas> {
        let admin = self.admin().await;
        Ok(security::to_quotas(admin.quotas().await.map_err(refusal)?, admin.storage_quotas().await.map_err(refusal)?))
    }

    async fn start_moves(&mut self, moves: &[Move], throttle: Option<u64>) -> Answer {
        let mut targets = Vec::new();
        for Move { topic, partition, to } in moves {
            let (topic, nodes) = (self.topic_id(topic).await?, to.iter().copied().map(NodeId).collect());
            targets.push(api::PartitionTarget { topic, partition: *partition, nodes });
        }

        let admin = self.admin().await;
        let plan = admin.plan_change(ClusterChange::Move(targets)).await.map_err(refusal)?;
        admin.apply_plan(&plan, throttle).await.map(drop).map_err(refusal)
    }

    async fn cancel_moves(&mut self, partitions: &[TopicPartition]) -> Answer {
        let moves = self.select_moves(partitions).await?;
        self.admin().await.cancel_moves(Some(&moves)).await.map(drop).map_err(refusal)
    }

    async fn list_moves(&mut self) -> Answer<Moves> {
        Ok(self.admin().await.moves().await.map_err(refusal)?.moves.iter().filter_map(to_move).collect())
    }
}
