//! The two ends of a link: its source and its target.

use super::{
    Error, Fields, Outcome,
    codec::{Decode, Encode, List, Symbols, Value, Writer, descriptor},
};

/// Where a link's messages come from.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Source {
    pub address: Option<String>,
    pub durability: Durability,
    pub expiry_policy: ExpiryPolicy,
    pub timeout_s: u32,
    /// Whether the server is to create a temporary destination.
    pub dynamic: bool,
    pub dynamic_node_properties: Fields,
    pub distribution_mode: Option<DistributionMode>,
    /// Filters other than these two are dropped, so the server's `attach` shows that they are not applied.
    pub selector: Option<Selector>,
    pub no_local: Option<NoLocal>,
    pub default_outcome: Option<Outcome>,
    pub outcomes: Vec<String>,
    pub capabilities: Vec<String>,
}

/// Where a link's messages go.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Target {
    /// Whether the link controls transactions. A coordinator has only capabilities.
    pub(crate) is_coordinator: bool,
    pub(crate) address: Option<String>,
    pub(crate) durability: Durability,
    pub(crate) expiry_policy: ExpiryPolicy,
    pub(crate) timeout_s: u32,
    /// Whether the server is to create a temporary destination.
    pub(crate) dynamic: bool,
    pub(crate) dynamic_node_properties: Fields,
    pub(crate) capabilities: Vec<String>,
}

/// The state of a terminus that outlives its link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    #[default]
    None = 0,
    Configuration = 1,
    UnsettledState = 2,
}

/// The event after which a terminus expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpiryPolicy {
    LinkDetach,
    #[default]
    SessionEnd,
    ConnectionClose,
    Never,
}

/// Whether a link consumes the messages of its source, or leaves them to others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DistributionMode {
    Move,
    Copy,
}

/// The filter of a JMS message selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    /// The filter's key, which differs between clients.
    pub(crate) name: String,
    pub(crate) text: String,
}

#[cfg(any(test, feature = "testing"))]
impl Selector {
    pub fn new(text: impl Into<String>) -> Self {
        Self { name: "jms-selector".into(), text: text.into() }
    }
}

/// The filter that excludes the messages of the link's own connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoLocal {
    /// The filter's key, which differs between clients.
    pub(crate) name: String,
}

impl Default for NoLocal {
    fn default() -> Self {
        Self { name: "no-local".into() }
    }
}

impl Source {
    pub(crate) fn has_capability(&self, name: &str) -> bool {
        self.capabilities.iter().any(|capability| capability == name)
    }

    pub(super) fn decode(value: Value<'_>) -> Result<Self, Error> {
        let mut fields = List::described_as(value, descriptor::SOURCE)?;
        let mut source = Self {
            address: fields.optional("address")?,
            durability: fields.or_default("durable")?,
            expiry_policy: fields.or_default("expiry-policy")?,
            timeout_s: fields.or_default("timeout")?,
            dynamic: fields.or_default("dynamic")?,
            dynamic_node_properties: fields.or_default("dynamic-node-properties")?,
            distribution_mode: match fields.optional("distribution-mode")? {
                Some("move") => Some(DistributionMode::Move),
                Some("copy") => Some(DistributionMode::Copy),
                _ => None,
            },
            ..Self::default()
        };
        source.read_filters(&fields.or_default("filter")?)?;
        source.default_outcome = fields.nested(Outcome::decode)?;
        source.outcomes = fields.or_default("outcomes")?;
        source.capabilities = fields.or_default("capabilities")?;
        Ok(source)
    }

    fn read_filters(&mut self, filters: &Fields) -> Result<(), Error> {
        for (name, filter) in filters.iter() {
            let Value::Described(filter) = filter else { continue };
            match filter.descriptor {
                descriptor::SELECTOR_FILTER => {
                    let text = filter.value()?.text().ok_or_else(|| Error::malformed("a selector is not a string"))?;
                    self.selector = Some(Selector { name: name.into(), text: text.into() });
                }
                descriptor::NO_LOCAL_FILTER => self.no_local = Some(NoLocal { name: name.into() }),
                _ => {}
            }
        }
        Ok(())
    }
}

impl Encode for Source {
    fn encode(&self, writer: &mut Writer) {
        let distribution_mode = self.distribution_mode.map(|mode| match mode {
            DistributionMode::Move => Value::Symbol("move"),
            DistributionMode::Copy => Value::Symbol("copy"),
        });
        let has_filters = self.selector.is_some() || self.no_local.is_some();
        writer.composite(
            descriptor::SOURCE,
            &[
                &self.address,
                &(self.durability as u32),
                &self.expiry_policy,
                &self.timeout_s,
                &self.dynamic,
                &self.dynamic_node_properties,
                &distribution_mode,
                &has_filters.then_some(Filters(self)),
                &self.default_outcome,
                &Symbols(&self.outcomes),
                &Symbols(&self.capabilities),
            ],
        );
    }
}

/// The filter set of a source.
struct Filters<'a>(&'a Source);

impl Encode for Filters<'_> {
    fn encode(&self, writer: &mut Writer) {
        let Source { selector, no_local, .. } = self.0;
        writer.map(|writer| {
            if let Some(selector) = selector {
                writer.put(&Value::Symbol(&selector.name));
                writer.descriptor(descriptor::SELECTOR_FILTER);
                writer.put(&selector.text);
            }
            if let Some(no_local) = no_local {
                writer.put(&Value::Symbol(&no_local.name));
                writer.composite(descriptor::NO_LOCAL_FILTER, &[]);
            }
            u32::from(selector.is_some()) + u32::from(no_local.is_some())
        });
    }
}

impl Target {
    pub(super) fn decode(value: Value<'_>) -> Result<Self, Error> {
        if let (descriptor::COORDINATOR, mut fields) = List::described(value)? {
            let capabilities = fields.or_default("capabilities")?;
            return Ok(Self { is_coordinator: true, capabilities, ..Self::default() });
        }

        let mut fields = List::described_as(value, descriptor::TARGET)?;
        Ok(Self {
            is_coordinator: false,
            address: fields.optional("address")?,
            durability: fields.or_default("durable")?,
            expiry_policy: fields.or_default("expiry-policy")?,
            timeout_s: fields.or_default("timeout")?,
            dynamic: fields.or_default("dynamic")?,
            dynamic_node_properties: fields.or_default("dynamic-node-properties")?,
            capabilities: fields.or_default("capabilities")?,
        })
    }
}

impl Encode for Target {
    fn encode(&self, writer: &mut Writer) {
        let capabilities = Symbols(&self.capabilities);
        if self.is_coordinator {
            return writer.composite(descriptor::COORDINATOR, &[&capabilities]);
        }
        writer.composite(
            descriptor::TARGET,
            &[
                &self.address,
                &(self.durability as u32),
                &self.expiry_policy,
                &self.timeout_s,
                &self.dynamic,
                &self.dynamic_node_properties,
                &capabilities,
            ],
        );
    }
}

impl Decode<'_> for Durability {
    fn decode(value: Value<'_>) -> Option<Self> {
        [Self::None, Self::Configuration, Self::UnsettledState].get(usize::from(u8::decode(value)?)).copied()
    }
}

impl ExpiryPolicy {
    fn name(self) -> &'static str {
        match self {
            Self::LinkDetach => "link-detach",
            Self::SessionEnd => "session-end",
            Self::ConnectionClose => "connection-close",
            Self::Never => "never",
        }
    }
}

impl Decode<'_> for ExpiryPolicy {
    fn decode(value: Value<'_>) -> Option<Self> {
        let policies = [Self::LinkDetach, Self::SessionEnd, Self::ConnectionClose, Self::Never];
        policies.into_iter().find(|policy| value.text() == Some(policy.name()))
    }
}

impl Encode for ExpiryPolicy {
    fn encode(&self, writer: &mut Writer) {
        writer.put(&Value::Symbol(self.name()));
    }
}
