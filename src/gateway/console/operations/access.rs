//! Clients, quotas, users and ACLs.

use super::{Error, Operations, Result, check_confirmed, matcher, paginate};
use crate::console::model::*;
use highwater_protocol::types::security::{
    Acl, AclFilter, CLUSTER_NAME, EntityName, Operation, QuotaEntity, QuotaKind, ResourceType, UserName,
};
use highwater_protocol::{
    api::{CloseConnections, StorageQuota},
    construct,
    types::{
        NodeId,
        security::{Quota, QuotaScope},
    },
};
use std::{cmp::Reverse, collections::BTreeMap};

impl Operations {
    pub(crate) async fn identity(&self, _: Nothing) -> Result<Identity> {
        let security = self.admin.security().await?;
        Ok(Identity {
            principal: security.principal.to_string(),
            is_superuser: security.is_superuser,
            security_mode: security.mode.name().into(),
        })
    }

    pub(crate) async fn clients(&self, query: ListQuery) -> Result<ClientList> {
        let mut listing = self.admin.clients(None, None).await?;
        let matches = matcher(query.search.as_deref());
        listing.clients.retain(|it| [&it.user, &it.client_id, &it.host, &it.protocol].iter().any(|text| matches(text)));
        listing.clients.sort_by_key(|it| Reverse(it.produce_bytes_per_s.saturating_add(it.fetch_bytes_per_s)));

        let (page, paging) = paginate(listing.clients, query.page, query.per_page)?;
        let items = page.into_iter().map(|it| ClientView {
            node: it.node.0,
            protocol: it.protocol,
            user: it.user,
            client_id: it.client_id,
            host: it.host,
            connections: it.connections,
            connected_s: it.connected_s,
            produce_bytes_per_s: it.produce_bytes_per_s,
            fetch_bytes_per_s: it.fetch_bytes_per_s,
            requests_per_s: it.requests_per_s,
            throttled_percent: it.throttled_percent,
        });
        let is_partial = listing.omitted > 0 || !listing.failed_nodes.is_empty();
        Ok(ClientList { items: items.collect(), paging, is_partial })
    }

    pub(crate) async fn close_clients(&self, input: CloseClients) -> Result<ClosedClients> {
        check_confirmed(Some(&input.confirm), "close")?;
        if input.unnamed && input.client_id.is_some() {
            return Err(Error::invalid("an unnamed client has no client id", "remove unnamed or client_id"));
        }
        let client_id = input.client_id.or(input.unnamed.then(String::new));
        let selection =
            construct!(CloseConnections { user: input.user, client_id, host: input.host, protocol: input.protocol });

        let mut closed = ClosedClients::default();
        for (node, result) in self.admin.close_connections(input.node.map(NodeId), &selection).await? {
            match result {
                Ok(connections) => closed.connections += connections,
                Err(error) => closed.failures.push(format!("node {node}: {error}")),
            }
        }
        Ok(closed)
    }

    pub(crate) async fn quotas(&self, query: ListQuery) -> Result<QuotaList> {
        let (quotas, mut storage) = tokio::try_join!(self.admin.quotas(), self.admin.storage_quotas())?;
        let name = |name: EntityName| if let EntityName::Named(name) = name { name } else { "*".into() };
        let mut views = Vec::new();
        for Quota { entity, kind, limit } in quotas {
            let (user, client_id) = (entity.user.map(name), entity.client_id.map(name));
            let is_same = |it: &mut StorageQuota| {
                it.kind == kind && Some(&it.scope) == user.clone().map(QuotaScope::User).as_ref()
            };
            let used = storage.extract_if(.., is_same).next().map(|it| it.used);
            views.push(QuotaView { user, client_id, topic_prefix: None, kind: kind.name().into(), limit, used });
        }
        for StorageQuota { scope, kind, limit, used, .. } in storage {
            // The others are users under the default, which is listed once.
            let QuotaScope::TopicPrefix(prefix) = scope else { continue };
            let (topic_prefix, kind) = (Some(prefix), kind.name().into());
            views.push(QuotaView { user: None, client_id: None, topic_prefix, kind, limit, used: Some(used) });
        }

        let text = |it: &QuotaView| {
            let parts = [("user", &it.user), ("client id", &it.client_id), ("topic prefix", &it.topic_prefix)];
            let parts = parts.into_iter().filter_map(|(what, name)| Some(format!("{what} {} ", name.as_ref()?)));
            parts.collect::<String>() + &it.kind
        };
        let (items, paging) = query.select(views, text)?;
        Ok(QuotaList { items, paging, kinds: names(QuotaKind::ALL) })
    }

    pub(crate) async fn set_quota(&self, input: SetQuota) -> Result<Done> {
        if input.limit.is_none() {
            check_confirmed(input.confirm.as_deref(), &input.kind)?;
        }
        let name = |name: String| if name == "*" { EntityName::Default } else { EntityName::Named(name) };
        let entity = QuotaEntity { user: input.user.map(name), client_id: input.client_id.map(name) };
        match input.topic_prefix {
            None => self.admin.set_quota(entity, input.kind.parse()?, input.limit).await?,
            Some(prefix) if entity == QuotaEntity::default() => {
                self.admin.set_prefix_quota(&prefix, input.kind.parse()?, input.limit).await?
            }
            Some(_) => {
                return Err(Error::invalid("a quota of a topic prefix has no user or client id", "remove one of them"));
            }
        }
        Ok(Done {})
    }

    pub(crate) async fn users(&self, query: ListQuery) -> Result<UserList> {
        let (items, paging) = query.select(self.all_users().await?.into_values(), |user| user.name.clone())?;
        Ok(UserList { items, paging })
    }

    /// Returns the users that have a credential of any kind, or are disabled.
    async fn all_users(&self) -> Result<BTreeMap<UserName, UserView>> {
        let list = self.admin.users().await?;
        let mut views = BTreeMap::<_, UserView>::new();
        for user in list.users {
            let view = views.entry(user.name).or_default();
            view.disabled = user.disabled;
            view.has_password = !user.credentials.is_empty();
        }
        list.tokens.into_iter().for_each(|token| views.entry(token.user).or_default().tokens += 1);
        list.access_keys.into_iter().for_each(|key| views.entry(key.user).or_default().access_keys += 1);
        views.iter_mut().for_each(|(name, view)| view.name = name.to_string());
        Ok(views)
    }

    pub(crate) async fn set_user(&self, input: SetUser) -> Result<Done> {
        let user: UserName = input.user.parse()?;
        if input.password.is_none() && input.disabled.is_none() {
            return Err(Error::invalid("the request changes nothing", "give a password, or set disabled"));
        }
        if let Some(password) = &input.password {
            self.admin.set_password(&user, password).await?;
        }
        if let Some(disabled) = input.disabled {
            self.admin.set_user_disabled(&user, disabled).await?;
        }
        Ok(Done {})
    }

    pub(crate) async fn delete_user(&self, input: DeleteUser) -> Result<Done> {
        let user: UserName = input.user.parse()?;
        check_confirmed(Some(&input.confirm), user.as_str())?;
        if !self.all_users().await?.contains_key(&user) {
            return Err(Error::not_found(format!("user {user} does not exist"), "check the name"));
        }
        self.admin.delete_user(&user).await?;
        Ok(Done {})
    }

    pub(crate) async fn acls(&self, query: ListQuery) -> Result<AclList> {
        let acls = self.admin.acls(AclFilter::default()).await?;
        let (page, paging) = query.select(acls, |it| format!("{} {} {}", it.principal, it.resource_type, it.name))?;
        let items = page.into_iter().map(|it| AclView {
            principal: it.principal.to_string(),
            resource_type: it.resource_type.name().into(),
            name: it.name,
            pattern_type: it.pattern_type.name().into(),
            operation: it.operation.name().into(),
            host: it.host.to_string(),
            effect: it.effect.name().into(),
        });
        let (resource_types, operations) = (names(ResourceType::ALL), names(Operation::ALL));
        Ok(AclList { items: items.collect(), paging, resource_types, operations })
    }

    pub(crate) async fn create_acl(&self, input: AclInput) -> Result<Done> {
        self.admin.create_acls([parse_acl(input)?]).await?;
        Ok(Done {})
    }

    pub(crate) async fn delete_acl(&self, input: AclInput) -> Result<Done> {
        check_confirmed(input.confirm.as_deref(), &input.principal)?;
        self.admin.delete_acls([parse_acl(input)?]).await?;
        Ok(Done {})
    }
}

fn names(values: &[impl ToString]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

fn parse_acl(input: AclInput) -> Result<Acl> {
    let resource_type = input.resource_type.parse()?;
    let name = input.name.or_else(|| (resource_type == ResourceType::Cluster).then(|| CLUSTER_NAME.into()));
    let name = name.ok_or_else(|| Error::invalid("missing field \"name\"", "name the resource, or use * for all"))?;
    let pattern_type = input.pattern_type.as_deref().unwrap_or("literal").parse()?;

    let mut acl = Acl::allow(input.principal.parse()?, input.operation.parse()?, resource_type, pattern_type, name);
    acl.host = input.host.as_deref().unwrap_or("*").parse()?;
    acl.effect = input.effect.as_deref().unwrap_or("allow").parse()?;
    Ok(acl)
}
