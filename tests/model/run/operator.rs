//! The steps of operators: moves and backups.

use super::Run;
use crate::{
    clients::native::convert::{parse, refusal},
    script::{Pick, TOPICS},
    spec::{access::User, moves::Move, record::Protocol},
};
use anyhow::Result;
use highwater::{NodeId, client::RestoreOptions};
use std::collections::{BTreeMap, BTreeSet};

impl Run {
    /// Tells every node the addresses of all Kafka listeners, which a simulated node does not open.
    pub(super) fn advertise(&self) {
        let nodes = || self.bed.cluster.nodes();
        for node in nodes().filter_map(|id| self.bed.cluster.node(id)) {
            nodes().for_each(|id| {
                node.controller().replica_health().set_kafka_addresses(id, vec![format!("node-{id}:9092")])
            });
        }
    }

    pub(super) async fn start_moves(&mut self, targets: &[(Pick, Vec<u32>)], throttle: Option<u64>) -> Result<()> {
        let targets: BTreeMap<_, _> =
            targets.iter().filter_map(|(key, to)| Some((key.of(self.partitions())?, to.clone()))).collect();
        let moves: Vec<_> = targets.into_iter().map(|((topic, partition), to)| Move { topic, partition, to }).collect();
        if moves.is_empty() {
            return Ok(());
        }
        let throttle = throttle.filter(|_| self.caller().via == Protocol::Native);
        let answer = call!(self, start_moves(&moves, throttle));
        self.model.start_moves(self.caller(), &moves, throttle, &answer)
    }

    pub(super) async fn alter_moves(&mut self, picks: &[Pick], throttle: Option<u64>) -> Result<()> {
        let selected = Vec::from_iter(BTreeSet::from_iter(
            picks.iter().filter_map(|pick| pick.of(self.model.moves().into_keys())),
        ));
        if selected.is_empty() {
            return Ok(());
        }

        self.use_native_if(throttle.is_some());
        let answer = match throttle {
            Some(rate) => timed!(self, throttle(selected, rate), self.native.throttle_moves(&selected, rate).await),
            None => call!(self, cancel_moves(&selected)),
        };
        self.model.alter_moves(self.caller(), &selected, throttle, &answer)
    }

    pub(super) async fn set_replicas(&mut self, topic: &str, count: u32) -> Result<()> {
        if !self.model.topics.contains_key(topic) || self.model.moves().keys().any(|(moving, _)| moving == topic) {
            return Ok(());
        }
        let answer = timed!(self, set_replicas(topic, count), self.native.set_replicas(topic, count).await);
        self.model.set_replicas(self.caller(), topic, count, &answer)
    }

    pub(super) async fn list_moves(&mut self) -> Result<()> {
        // Other users are shown the moves of the topics that they may describe.
        self.act_as(User::Admin, self.caller().via);
        let before = self.model.moves();
        let answer = call!(self, list_moves());
        self.judge_read(|model, caller| model.list_moves(caller, &before, &answer)).await
    }

    /// A planned change of leader changes nothing that the model has.
    pub(super) async fn transfer_leader(&mut self, partition: Pick, to: Pick) -> Result<()> {
        let Some((topic, number)) = partition.of(self.partitions()) else { return Ok(()) };
        let placement = &self.model.topics[&topic].partitions[number as usize].placement;
        let Some(node) = to.of(placement.replicas.clone()).filter(|_| placement.target.is_none()) else {
            return Ok(());
        };

        self.act_as(User::Admin, Protocol::Native);
        let admin = self.native.admin().await;
        Ok(timed!(
            self,
            transfer_leader(topic, number, node),
            admin.transfer_leader(&parse(&topic), number, NodeId(node)).await
        )?)
    }

    pub(super) async fn back_up(&mut self, topic: &str, restores_groups: Option<bool>) -> Result<()> {
        // A copy would give a subscription a second topic.
        let is_plain =
            |it: &crate::spec::topics::Topic| !it.is_implicit && !it.queues.keys().any(|name| name.starts_with("jms."));
        if !self.model.topics.get(topic).is_some_and(is_plain) {
            return Ok(());
        }
        self.end_transactions(|_| true).await?;
        // The backup of a user who may not describe everything leaves groups out.
        if self.caller().user != User::Eve {
            self.act_as(User::Admin, Protocol::Native);
        }

        let (admin, directory, backup) = (self.native.admin().await, tempfile::tempdir()?, self.model.backup(topic));
        let answer = timed!(
            self,
            back_up(topic),
            admin.backup_topic(&parse(topic), directory.path(), drop).await.map_err(refusal)
        );
        if self.model.on_backup(self.caller(), topic).judge(&answer)?.is_none() {
            return Ok(());
        }
        self.observe().await?;
        if !backup.has_same_content(&self.model.backup(topic)) {
            return Ok(());
        }

        self.backups.push((directory, backup));
        match restores_groups {
            Some(with_groups) => self.restore(self.backups.len() - 1, TOPICS[3], with_groups).await,
            None => Ok(()),
        }
    }

    pub(super) async fn restore_in_place(&mut self, backup: Pick, with_groups: bool) -> Result<()> {
        let Some(index) = backup.of(0..self.backups.len()) else { return Ok(()) };
        let topic = self.backups[index].1.topic().to_owned();
        self.restore(index, &topic, with_groups).await
    }

    /// Restores a backup. Most of the time, it first deletes the topic and its dead-letter topics.
    async fn restore(&mut self, index: usize, name: &str, with_groups: bool) -> Result<()> {
        self.act_as(User::Admin, Protocol::Native);
        self.end_transactions(|_| true).await?;
        let node = self.bed.endpoint().1;
        let is_in_the_way =
            |topic: &&String| (node > 1 && *topic == name) || (node > 2 && topic.starts_with(&format!("{name}.")));
        self.delete_topics(&Vec::from_iter(self.model.topics.keys().filter(is_in_the_way).cloned())).await?;
        self.observe().await?;

        let options = RestoreOptions::default().name(parse(name));
        let options = if with_groups { options } else { options.without_groups() };
        let (admin, directory) = (self.native.admin().await, self.backups[index].0.path().to_owned());
        let answer = timed!(
            self,
            restore(index, name),
            admin.restore_topic(&directory, &options, drop).await.map(drop).map_err(refusal)
        );
        self.model.restore(&self.backups[index].1, name, with_groups, &answer)
    }
}
