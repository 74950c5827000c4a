//! The steps that set quotas, and run into them.

use super::Run;
use crate::{
    script::{Action, Draft, Pick, TENANT_PREFIX, Value},
    spec::{
        access::{Acl, Operation, Resource, User},
        logic::Window,
        quotas::{Connection, Entity, Limit, MEASUREMENT_MS, QuotaChange, check_pace},
        reading::{Read, check_records},
        record::Protocol,
        topics::NewTopic,
    },
    testbed::Call,
};
use anyhow::{Result, anyhow};
use std::collections::BTreeMap;

/// A quota that no script reaches.
const AMPLE: u64 = 1 << 30;
/// The topic, the quota and the records with which rates of bytes are measured.
const METERED: &str = "metered";
const BYTES_PER_SECOND: u64 = 5_000;
const RECORD_BYTES: u64 = 4_000;
const RECORDS: u64 = 4;

impl Run {
    /// Sets quotas as the administrator, also in the step of another user.
    pub(super) async fn impose(&mut self, changes: &[QuotaChange]) -> Result<()> {
        let call = self.bed.call.replace(Call::ADMIN);
        let answers = call!(self, set_quotas(changes));
        self.bed.call.set(call);
        self.bed.wait_for_metadata().await;
        self.model.set_quotas(Call::ADMIN.caller, changes, &answers)
    }

    /// Gives the clients of other steps quotas of their own, so that defaults hold only the guests and the tenant.
    async fn exempt_from_defaults(&mut self) -> Result<()> {
        let users = User::ALL.map(|user| Entity::user(user.name()));
        let embedded = ["test", "highwater-mirror"].map(|client_id| Entity::Clients(None, Some(client_id.into())));
        let mut changes = Vec::new();
        for entity in users.iter().chain(&embedded) {
            changes.extend([Limit::Requests, Limit::Connections].map(|limit| (entity.clone(), limit, Some(AMPLE))));
        }
        let others = users.into_iter().filter(|user| *user != Entity::user(User::Tenant.name()));
        changes.extend(others.map(|user| (user, Limit::Partitions, Some(AMPLE))));
        self.impose(&changes).await
    }

    pub(super) async fn set_quotas(&mut self, changes: &[QuotaChange]) -> Result<()> {
        if !self.model.quotas.values().any(|limit| *limit == AMPLE) {
            self.exempt_from_defaults().await?;
        }
        // A Kafka request names each entity once.
        let changes =
            Vec::from_iter(BTreeMap::from_iter(changes.iter().map(|change| (&change.0, change.clone()))).into_values());
        let has_prefix = changes.iter().any(|(entity, ..)| matches!(entity, Entity::Prefix(_)));
        self.use_native_if(self.caller().via == Protocol::Kafka && has_prefix);

        let answers = call!(self, set_quotas(&changes));
        self.judge(&answers, |model, caller| model.set_quotas(caller, &changes, &answers))?;
        self.bed.wait_for_metadata().await;
        self.check_visits().await
    }

    pub(super) async fn list_quotas(&mut self) -> Result<()> {
        let answer = call!(self, list_quotas());
        self.model.list_quotas(self.caller(), &answer)
    }

    /// Returns the entity whose quota applies to a connection, or else its user.
    pub(super) fn deciding_entity(&self, connection: &Connection, limit: Limit) -> Entity {
        self.model.quota_of(connection, limit).map_or(Entity::user(&connection.user), |(entity, _)| entity)
    }

    /// Makes requests as fast as possible, on all connections that share a request quota.
    pub(super) async fn flood(&mut self, visit: Pick, new_rate: Option<u64>) -> Result<()> {
        self.check_visits().await?;
        let lasting = self.visits.iter().filter(|visit| visit.login.credential.expiry_ms.is_none());
        let Some(first) = visit.of(lasting).map(|visit| visit.login.connection.clone()) else { return Ok(()) };
        if new_rate.is_some() {
            self.impose(&[(self.deciding_entity(&first, Limit::Requests), Limit::Requests, new_rate)]).await?;
        }

        let mut visits =
            Vec::from_iter(self.visits.iter_mut().filter(|visit| visit.login.credential.expiry_ms.is_none()));
        let quota = self.model.quota_of(&first, Limit::Requests);
        visits.retain(|visit| {
            let own = &visit.login.connection;
            self.model.quota_of(own, Limit::Requests) == quota
                && quota.iter().all(|(entity, _)| entity.joins(own, &first))
        });

        let rate = quota.map(|(_, rate)| rate);
        let count = rate.map_or(24, |rate| rate * 3 / 2 + 1);
        let began_ms = self.bed.now_ms();
        for (_, index) in (0..count).zip((0..visits.len()).cycle()) {
            let visit = &mut visits[index];
            visit.session.request().await.map_err(|refusal| anyhow!("{:?} got {refusal:?}", visit.login))?;
        }
        let description = format!("flood{:?}", Vec::from_iter(visits.iter().map(|visit| &visit.login.connection)));
        self.finish_request(began_ms, false, &description);
        check_pace(rate, count, Window::at(1), self.bed.now_ms() - began_ms)
    }

    /// Sends or reads records under a quota of bytes.
    pub(super) async fn meter(&mut self, limit: Limit) -> Result<()> {
        let via = self.caller().via;
        self.bed.call.set(Call { node: self.bed.endpoint().1, ..Call::ADMIN });
        self.create_topics(&[NewTopic { name: METERED.into(), partitions: 1, replicas: 1, settings: Vec::new() }])
            .await?;
        self.observe().await?;

        let quota = |rate| [(Entity::user(User::Admin.name()), limit, rate)];
        let drafts = [Draft { value: Value::Binary(RECORD_BYTES.try_into()?), ..Draft::with_key(METERED, 0, "a") }];
        self.act_as(User::Admin, via);
        self.impose(&quota(Some(BYTES_PER_SECOND))).await?;
        let mut began_ms = self.bed.now_ms();
        for _ in 0..RECORDS {
            self.send(&drafts).await?;
        }

        let mut records = Vec::new();
        if limit == Limit::Fetch {
            began_ms = self.bed.now_ms();
            // A throttled fetch can be empty.
            while let missing @ 1.. = RECORDS - records.len() as u64 {
                let read = Read { starts: [(0, RECORDS - missing)].into(), ..self.model.whole(METERED) };
                self.bed.expected_records.set(missing.try_into()?);
                records.extend(call!(self, read(&read)).map_err(|refusal| anyhow!("{refusal:?}"))?);
            }
        }
        let cost = Window { earliest: RECORD_BYTES, latest: RECORD_BYTES + 300 };
        check_pace(Some(BYTES_PER_SECOND), RECORDS, cost, self.bed.now_ms() - began_ms)?;

        self.impose(&quota(None)).await?;
        self.observe().await?;
        check_records(via, &records, &[], &self.model.visible(&self.model.whole(METERED)))?;
        self.act_as(User::Admin, Protocol::Native);
        self.delete_topics(&[METERED.into()]).await
    }

    /// Performs an action on the tenant's topics, which alone have quotas of storage.
    pub(super) async fn act_as_tenant(&mut self, action: &Action) -> Result<()> {
        // A mirror does not copy who has created a topic.
        if self.mirror.is_some() {
            return Ok(());
        }

        let call = self.bed.call.replace(Call::ADMIN);
        let acl =
            Acl { is_prefix: true, ..Acl::allow(Some(User::Tenant), Operation::All, Resource::Topic, TENANT_PREFIX) };
        if !self.model.acls.contains(&acl) {
            self.create_acls(&[acl]).await?;
            let created = self.native.admin().await.create_token(&User::Tenant.name().parse()?, None, "").await?;
            self.http.tokens.insert(User::Tenant, created.token);
            self.bed.wait_for_metadata().await;
        }

        let mut action = action.clone();
        if let Action::Send(drafts) = &mut action {
            drafts.retain(|draft| self.model.topics.contains_key(&draft.topic));
            if drafts.is_empty() {
                return Ok(());
            }
            self.wait_until(self.bed.now_ms() + MEASUREMENT_MS).await?;
        }
        // A repeated request could meet the quota that its first copy has filled.
        self.bed.call.set(Call { loses_response: false, ..call });
        self.act_as(User::Tenant, call.caller.via);
        Box::pin(self.perform(&action)).await?;
        self.observe().await
    }
}
