//! The steps that concern ACLs.

use super::Run;
use crate::{
    clients::native::{
        convert::{OPERATIONS, RESOURCES, from_acl, parse},
        requests::Requester,
    },
    script::{Action, GROUPS, Pick, Step, TOPICS},
    spec::{
        access::{Acl, AclQuery, CLUSTER, Operation, Resource, User},
        record::Protocol,
    },
    testbed::Call,
};
use anyhow::{Result, ensure};
use highwater_protocol::types::security::{SecurityChange, SecurityMode};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

/// The number of rights without each of which a step is tried.
const WITHHELD_RIGHTS_MAX: usize = 4;

impl Run {
    /// Creates the ACLs that never change and a token for each user but the tenant, and enforces ACLs.
    pub(super) async fn set_up_security(&mut self) {
        self.advertise();
        let allow_all = |user, resource, name| Acl::allow(user, Operation::All, resource, name);
        self.model.acls.extend([
            allow_all(Some(User::Admin), Resource::Topic, "*"),
            allow_all(Some(User::Admin), Resource::Group, "*"),
            allow_all(Some(User::Admin), Resource::Cluster, CLUSTER),
            allow_all(None, Resource::TransactionalId, "*"),
            Acl::allow(Some(User::Eve), Operation::Describe, Resource::Topic, "*"),
            Acl::allow(Some(User::Eve), Operation::Describe, Resource::Group, "*"),
        ]);

        // ACLs need a feature level, which the nodes report by gossip.
        let admin = self.bed.cluster.client().await.admin();
        while admin.create_acls(self.model.acls.iter().map(from_acl)).await.is_err() {
            sleep(Duration::from_millis(200)).await;
        }
        for user in [User::Admin, User::Ada, User::Bob, User::Eve] {
            self.http.tokens.insert(user, admin.create_token(&parse(user.name()), None, "").await.unwrap().token);
        }
        admin.set_security_mode(SecurityMode::Enforce).await.unwrap();
        self.bed.wait_for_metadata().await;
    }

    /// Lets the users whose rights may change finish their work. Most changes are made by the administrator.
    async fn prepare_acl_change(&mut self) -> Result<()> {
        self.end_transactions(|transaction| transaction.owner.user != User::Admin).await?;
        self.release(|lease| lease.holder.user != User::Admin).await?;
        if self.bed.endpoint().1 != 1 || self.caller().user == User::Eve {
            self.act_as(User::Admin, self.caller().via);
        }
        Ok(())
    }

    pub(super) async fn create_acls(&mut self, acls: &[Acl]) -> Result<()> {
        self.prepare_acl_change().await?;
        let answer = call!(self, create_acls(acls));
        self.model.create_acls(self.caller(), acls, &answer)
    }

    pub(super) async fn delete_acls(&mut self, picks: &[Pick]) -> Result<()> {
        let changeable =
            self.model.acls.iter().filter(|it| {
                !matches!(it.user, Some(User::Admin | User::Eve)) && it.resource != Resource::TransactionalId
            });
        let acls =
            Vec::from_iter(BTreeSet::from_iter(picks.iter().filter_map(|pick| pick.of(changeable.clone()).cloned())));
        if acls.is_empty() {
            return Ok(());
        }
        self.prepare_acl_change().await?;
        let answer = call!(self, delete_acls(&acls));
        self.judge(&answer, |model, caller| model.delete_acls(caller, &acls, &answer))
    }

    pub(super) async fn list_acls(&mut self, query: &AclQuery) -> Result<()> {
        let answer = call!(self, list_acls(query));
        self.model.list_acls(self.caller(), query, &answer)?;

        // An administrator asks what the query's user may do with its resource.
        let (Some(user), Some(name)) = (query.user, &query.name) else { return Ok(()) };
        self.act_as(User::Admin, Protocol::Native);
        let admin = self.native.admin().await;
        for ((operation, ..), (resource, ..)) in
            OPERATIONS.into_iter().flat_map(|it| [(it, RESOURCES[0]), (it, RESOURCES[1])])
        {
            let acl = from_acl(&Acl::allow(Some(user), operation, resource, name));
            let host = parse("127.0.0.1");
            let explained = async {
                match self.bed.endpoint().1 {
                    1 => admin.explain_access(acl.principal, host, acl.operation, acl.resource_type, name).await,
                    _ => admin
                        .trace_access((acl.principal, Vec::new()), host, acl.operation, acl.resource_type, name)
                        .await
                        .map(|it| it.explanation),
                }
            };
            let is_allowed = match resource {
                Resource::Topic => self.model.allows_topic(user, operation, name),
                _ => self.model.allows(user, operation, resource, name),
            };
            let agrees = operation == Operation::All || explained.await?.is_allowed == is_allowed;
            ensure!(agrees, "{user:?} may {operation:?} {resource:?} {name}: {is_allowed}");
        }
        Ok(())
    }

    /// Tries a step without each of the rights that the model consults for it, and then takes it with exactly those.
    pub(super) async fn take_with_fewest_rights(&mut self, step: &Step) -> Result<()> {
        self.model.consulted_rights.take();
        self.try_as_eve(step).await?;

        // Eve may describe all topics and groups, so that clients do not wait for them.
        let is_needed = |right: &(User, Operation, Resource, String)| {
            right.0 == User::Eve
                && !right.3.is_empty()
                && (right.1 != Operation::Describe || right.2 == Resource::Cluster)
        };
        let consulted = self.model.consulted_rights.take().into_iter().filter(is_needed);
        let mut needed: Vec<_> = consulted
            .map(|(user, operation, resource, name)| Acl::allow(Some(user), operation, resource, &name))
            .collect();
        // The right to create a topic can be on the cluster instead, and one that may change ACLs could lock itself
        // out.
        needed.retain(|acl| acl.resource != Resource::Cluster || acl.operation != Operation::Create);
        if needed.is_empty() || matches!(step.action, Action::CreateAcls(_) | Action::DeleteAcls(_)) {
            return Ok(());
        }

        for withheld in needed.iter().rev().take(WITHHELD_RIGHTS_MAX).filter(|_| needed.len() > 1) {
            self.grant_eve(needed.iter().filter(|acl| *acl != withheld)).await?;
            self.try_as_eve(step).await?;
        }
        self.grant_eve(&needed).await?;
        self.take_once(step).await
    }

    /// Takes a step with all rights on the groups and on the topics, but for the topic that its node selects.
    pub(super) async fn take_partly_forbidden(&mut self, step: &Step) -> Result<()> {
        let allow = |resource, name| Acl::allow(Some(User::Eve), Operation::All, resource, name);
        let mut acls = Vec::from(TOPICS.map(|topic| allow(Resource::Topic, topic)));
        acls.remove(step.node as usize - 1);
        acls.extend(GROUPS.map(|group| allow(Resource::Group, group)));
        self.grant_eve(&acls).await?;
        self.take_once(step).await
    }

    /// Names all topics in one request of each kind. Exactly those on which the user lacks the right are denied.
    pub(super) async fn try_all_topics(&mut self, first: Pick) -> Result<()> {
        use Operation::*;
        let (user, node) = self.bed.endpoint();
        let mut names = Vec::from_iter(self.model.topics.keys().cloned());
        let Some(first) = first.of(0..names.len()) else { return Ok(()) };
        names.rotate_left(first);

        for right in [Read, Describe, DescribeConfigs, AlterConfigs, Alter, Delete] {
            let topics =
                Vec::from_iter(names.iter().map(|name| (name.clone(), !self.model.allows_topic(user, right, name))));
            let denied =
                timed!(self, try_topics(right, topics), anyhow::Ok(self.kafka.try_topics(right, &topics).await))?;
            for (name, is_forbidden) in topics {
                let is_hidden = !self.model.allows_topic(user, Describe, &name);
                ensure!(
                    denied[&name] == is_forbidden || (denied[&name] && is_hidden),
                    "{name} must be denied: {is_forbidden}"
                );
            }
        }

        let reader = Requester::new(&self.native.network, user);
        let served = timed!(self, fetch_all(), self.observer.readable_topics(reader, node).await);
        for name in served.iter().flatten().filter(|name| names.contains(name)) {
            ensure!(self.model.allows_topic(user, Read, name), "{name} must be denied");
        }
        Ok(())
    }

    async fn try_as_eve(&mut self, step: &Step) -> Result<()> {
        self.may_have_changed = false;
        self.take_once(step).await?;
        if self.may_have_changed && !self.observer.is_current { self.observe().await } else { Ok(()) }
    }

    /// Replaces the rights of Eve.
    pub(super) async fn grant_eve(&mut self, acls: impl IntoIterator<Item = &Acl>) -> Result<()> {
        self.bed.call.set(Call::ADMIN);
        self.end_transactions(|transaction| transaction.owner.user == User::Eve).await?;
        self.release(|lease| lease.holder.user == User::Eve).await?;

        let old: BTreeSet<_> =
            self.model.acls.iter().filter(|acl| acl.user == Some(User::Eve) && acl.name != "*").cloned().collect();
        let new: BTreeSet<_> = acls.into_iter().cloned().collect();
        self.trace.push(format!("  Eve gets {new:?}"));
        let deleted = old.difference(&new).map(|acl| SecurityChange::DeleteAcl(from_acl(acl)));
        let changes = deleted.chain(new.iter().map(|acl| SecurityChange::CreateAcl(from_acl(acl))));
        self.native.admin().await.alter_security(changes.collect()).await?;
        self.bed.wait_for_metadata().await;

        self.model.acls.retain(|acl| !old.contains(acl));
        self.model.acls.extend(new);
        Ok(())
    }
}
