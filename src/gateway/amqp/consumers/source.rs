//! The source of a link: what an `attach` asks for, in the conventions of Qpid JMS, and the feed that serves it.
//!
//! | Source | Feed |
//! |---|---|
//! | Without the capability `topic` | The address's work queue; with the distribution mode `copy`, a browser of it |
//! | `topic` | A non-durable subscriber |
//! | `topic`, and durable or `shared` | The subscription that the link's name stands for |
//! | Absent | The existing durable subscription of the link's name, which clients attach to in order to delete it |

use super::{browser::Browser, feed::Feed, mailbox::MailboxReader, push::PushConsumer, subscriber::Subscriber};
use crate::amqp::{
    Context, Link, address,
    message::{self, DestinationKind, ORIGIN_HEADER},
    protocol::{Attach, DistributionMode, Durability, Error, ExpiryPolicy, Source, condition},
};
use highwater_broker::operations::on_demand::{JmsAddress, JmsKind, Subscription, SubscriptionId, SubscriptionKind};
use highwater_client::{Client, WorkError};
use highwater_protocol::{
    advice::Advice as _,
    api::ReplyAddress,
    clock,
    filter::{Filter, FilterError},
    types::{GroupName, JMS_QUEUE, Position, TopicName, security::Operation},
};
use highwater_util::{Backoff, retry};
use std::time::Duration;
use tokio::time::timeout;

/// Time for which a new work queue may be missing from the metadata of some nodes.
const NEW_QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
const NEW_QUEUE_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Longest wait of a browser for the connection's earlier acknowledgements; a busy connection always has some.
const VERDICTS_TIMEOUT: Duration = Duration::from_millis(500);

/// The link capability of shared subscriptions.
const SHARED_SUBSCRIPTIONS: &str = "SHARED-SUBS";

pub(super) struct Opened {
    pub(super) feed: Feed,
    pub(super) subscription: Option<Subscription>,
}

/// Opens the feed that a link asks for, and accepts the link.
pub(super) async fn open(context: &Context, client: &Client, link: &Link, attach: Attach) -> Result<Opened, Error> {
    let Attach { name, source, target, mut desired_capabilities, .. } = attach;
    // A browser must list those messages, a new subscription must miss them, and their priorities must count.
    context.sends_stored().await;

    let opener = Opener { context, client, link_name: &name };
    let (opened, source) = match source {
        Some(mut source) => (opener.open(&mut source).await?, source),
        None => opener.resume(desired_capabilities.iter().any(|capability| capability == "global")).await?,
    };

    desired_capabilities.retain(|capability| capability == SHARED_SUBSCRIPTIONS);
    link.accept(Some(source), target, desired_capabilities);
    Ok(opened)
}

struct Opener<'a> {
    context: &'a Context,
    client: &'a Client,
    link_name: &'a str,
}

impl Opener<'_> {
    /// Opens the feed of `source`, from which it removes the filters that do not apply.
    async fn open(&self, source: &mut Source) -> Result<Opened, Error> {
        let Some(address) = source.address.clone() else {
            return Err(Error::new(
                condition::INVALID_FIELD,
                "the link's source has no address; name a queue or topic",
            ));
        };
        if let Ok(address) = address.parse::<ReplyAddress>() {
            return Ok(Opened { feed: Feed::Mailbox(self.open_temporary(address, source).await?), subscription: None });
        }
        if source.has_capability("temporary-queue") || source.has_capability("temporary-topic") {
            let description = "the temporary destination does not exist: this cluster did not create its address";
            return Err(Error::new(condition::NOT_FOUND, description));
        }

        let kind = if source.has_capability("topic") { JmsKind::Topic } else { JmsKind::Queue };
        let address = address::parse(self.context, &address, Some(kind))?;
        self.context.broker.check(Operation::Read, (&address.topic).into())?;
        if kind == JmsKind::Topic {
            self.open_topic(&address, source).await
        } else {
            source.no_local = None;
            Ok(Opened { feed: self.open_queue(&address, source).await?, subscription: None })
        }
    }

    async fn open_queue(&self, address: &JmsAddress, source: &Source) -> Result<Feed, Error> {
        self.context.broker.check(Operation::Read, (&JMS_QUEUE).into())?;
        let filter = self.filter_of(source)?;
        let topic = address::find(self.context, address).await?;
        if source.distribution_mode != Some(DistributionMode::Copy) {
            return self.consume(&JMS_QUEUE, &topic.name, filter).await;
        }

        let _ = timeout(self.context.broker.extend_timeout(VERDICTS_TIMEOUT), self.context.consumers.verdicts.stored())
            .await;
        Ok(Feed::Browser(Box::new(Browser::open(self.client, &topic.name, filter).await?)))
    }

    async fn open_topic(&self, address: &JmsAddress, source: &Source) -> Result<Opened, Error> {
        let kind = subscription_kind(source);
        let id = self.subscription_id(source.has_capability("global"));
        if let Some(kind) = kind {
            self.context.broker.check(Operation::Read, (&id.queue(kind)).into())?;
        }

        let filter = self.filter_of(source)?;
        let topic = address::find(self.context, address).await?;
        let Some(kind) = kind else {
            let feed = Feed::Subscriber(Box::new(Subscriber::open(self.client, &topic.name, filter).await?));
            return Ok(Opened { feed, subscription: None });
        };
        let ends = async {
            let ends = self.client.admin().list_offsets(&topic.name, Position::Latest).await;
            Ok::<_, highwater_protocol::Error>(ends?.into_values().collect())
        };
        let joined = Subscription::join(&self.context.broker, &id, kind, &topic.name, filter, ends).await;
        self.consume_subscription(joined.map_err(Error::from_subscription)?).await
    }

    async fn open_temporary(&self, address: ReplyAddress, source: &mut Source) -> Result<MailboxReader, Error> {
        let Some(temporary) = self.context.temporary(address) else {
            let description = "the temporary destination does not exist, or was created by another connection";
            return Err(Error::new(condition::NOT_FOUND, description));
        };
        let is_topic = matches!(temporary.kind, DestinationKind::TemporaryTopic);
        source.no_local.take_if(|_| !is_topic);
        let filter = self.filter_of(source)?;
        if !is_topic && source.distribution_mode != Some(DistributionMode::Copy) {
            return Ok(MailboxReader::consume(temporary, filter));
        }

        match subscription_kind(source) {
            _ if !is_topic => MailboxReader::browse(temporary, filter),
            None => MailboxReader::subscribe(temporary, None, filter),
            Some(SubscriptionKind::Shared) => {
                MailboxReader::subscribe(temporary, Some(self.subscription_id(false).name.to_owned()), filter)
            }
            Some(SubscriptionKind::Durable | SubscriptionKind::SharedDurable) => {
                let description = "a temporary topic cannot have a durable subscription; use an ordinary topic";
                Err(Error::new(condition::NOT_FOUND, description))
            }
        }
    }

    /// Attaches to an existing durable subscription, and returns its source.
    async fn resume(&self, is_global: bool) -> Result<(Opened, Source), Error> {
        let subscription = Subscription::resume(&self.context.broker, &self.subscription_id(is_global)).await;
        let subscription = subscription.map_err(Error::from_subscription)?;
        let source = Source {
            address: Some(subscription.topic.to_string()),
            durability: Durability::UnsettledState,
            expiry_policy: ExpiryPolicy::Never,
            distribution_mode: Some(DistributionMode::Copy),
            capabilities: vec!["topic".into()],
            ..Source::default()
        };
        Ok((self.consume_subscription(subscription).await?, source))
    }

    async fn consume_subscription(&self, subscription: Subscription) -> Result<Opened, Error> {
        let feed = self.consume(&subscription.queue, &subscription.topic, None).await?;
        Ok(Opened { feed, subscription: Some(subscription) })
    }

    async fn consume(&self, queue: &GroupName, topic: &TopicName, filter: Option<Filter>) -> Result<Feed, Error> {
        let deadline = clock::now() + self.context.broker.extend_timeout(NEW_QUEUE_TIMEOUT);
        let is_retried = |error: &WorkError| matches!(error, WorkError::NoQueue { .. }) && clock::now() < deadline;
        let open = || {
            let mut worker =
                self.client.worker(queue.clone()).topics([topic.clone()]).name(self.context.client_id.as_str());
            if let Some(filter) = &filter {
                worker = worker.filter(filter.clone());
            }
            worker.into_leasing()
        };
        let leasing = retry(Backoff::constant(NEW_QUEUE_RETRY_DELAY), is_retried, open).await?;
        let consumer = Box::new(PushConsumer::new(leasing, self.client, self.context.env()));
        Ok(Feed::Queue { consumer, expects_more: true })
    }

    /// Qpid JMS makes the names of its links unique by a suffix after `|`.
    fn subscription_id(&self, is_global: bool) -> SubscriptionId<'_> {
        let name = self.link_name.split_once('|').map_or(self.link_name, |(name, _)| name);
        SubscriptionId { client_id: (!is_global).then_some(self.context.client_id.as_str()), name }
    }

    /// Combines the selector and the exclusion of the client's own messages.
    fn filter_of(&self, source: &Source) -> Result<Option<Filter>, Error> {
        let selector = source.selector.as_ref().filter(|selector| !selector.text.trim().is_empty());
        let selector = selector.map(|selector| message::selector(&selector.text)).transpose()?;
        if source.no_local.is_none() {
            return Ok(selector);
        }

        let origin = self.context.client_id.replace('\'', "''");
        let mut text = format!("(\"{ORIGIN_HEADER}\" IS NULL OR \"{ORIGIN_HEADER}\" <> '{origin}')");
        if let Some(selector) = selector {
            text = format!("{selector} AND {text}");
        }
        text.parse().map(Some).map_err(|error: FilterError| {
            Error::new(condition::INVALID_FIELD, format!("invalid message selector: {error}; {}", error.advice()))
        })
    }
}

/// Returns the kind of named subscription that the source of a topic asks for.
fn subscription_kind(source: &Source) -> Option<SubscriptionKind> {
    let is_durable = source.durability != Durability::None || source.expiry_policy == ExpiryPolicy::Never;
    match (is_durable, source.has_capability("shared")) {
        (false, false) => None,
        (false, true) => Some(SubscriptionKind::Shared),
        (true, false) => Some(SubscriptionKind::Durable),
        (true, true) => Some(SubscriptionKind::SharedDurable),
    }
}
