//! The means to say "may" and "must": three-valued truth, times that are known approximately, and refusals.

use anyhow::{Result, bail};
use std::{
    fmt::{self, Debug, Display, Formatter},
    ops::{BitAnd, BitOr, Not},
};

/// A truth value that may be unknown, because it depends on timing or because the manual leaves it open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Truth {
    No,
    Maybe,
    Yes,
}

impl Truth {
    pub fn is_certain(self) -> bool {
        self == Self::Yes
    }

    pub fn is_possible(self) -> bool {
        self != Self::No
    }

    pub fn maybe_if(condition: bool) -> Self {
        Self::Maybe & condition
    }

    pub fn any(truths: impl IntoIterator<Item = Self>) -> Self {
        truths.into_iter().max().unwrap_or(Self::No)
    }

    /// Whether an observed value agrees with this one.
    pub fn allows(self, observed: bool) -> bool {
        self == Self::Maybe || self == observed.into()
    }
}

impl From<bool> for Truth {
    fn from(value: bool) -> Self {
        if value { Self::Yes } else { Self::No }
    }
}

impl<T: Into<Truth>> BitAnd<T> for Truth {
    type Output = Self;

    fn bitand(self, other: T) -> Self {
        self.min(other.into())
    }
}

impl<T: Into<Truth>> BitOr<T> for Truth {
    type Output = Self;

    fn bitor(self, other: T) -> Self {
        self.max(other.into())
    }
}

impl Not for Truth {
    type Output = Self;

    fn not(self) -> Self {
        match self {
            Self::No => Self::Yes,
            Self::Maybe => Self::Maybe,
            Self::Yes => Self::No,
        }
    }
}

/// The inclusive bounds of a time in milliseconds since 1970, or of an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Window {
    pub earliest: u64,
    pub latest: u64,
}

impl Window {
    pub fn at(value: u64) -> Self {
        Self { earliest: value, latest: value }
    }

    pub fn plus(self, amount: u64) -> Self {
        Self { earliest: self.earliest.saturating_add(amount), latest: self.latest.saturating_add(amount) }
    }

    pub fn union(self, other: Self) -> Self {
        Self { earliest: self.earliest.min(other.earliest), latest: self.latest.max(other.latest) }
    }

    pub fn contains(self, value: u64) -> bool {
        (self.earliest..=self.latest).contains(&value)
    }

    pub fn is_before(self, other: Self) -> Truth {
        Truth::from(self.latest < other.earliest) | Truth::maybe_if(self.earliest <= other.latest)
    }
}

/// Why a request has failed, whatever its protocol calls that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    NotFound,
    Exists,
    Denied,
    /// The request breaks a rule or a limit.
    Invalid,
    /// What RocketMQ's clients are told at a quota.
    Busy,
    OutOfRange,
    /// The lease has ended.
    Lost,
    /// The request is bound to a node that no longer leads.
    NotLeader,
    /// A failure that a healthy cluster never reports.
    Unexpected,
}

#[derive(Clone, Debug)]
pub struct Refusal {
    pub reason: Reason,
    pub message: String,
}

impl Reason {
    pub fn because(self, message: impl ToString) -> Refusal {
        Refusal { reason: self, message: message.to_string() }
    }
}

/// Ends a script without a failure: the answer is allowed, but does not tell the model the cluster's state.
#[derive(Debug)]
pub struct Undecidable;

impl Display for Undecidable {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str("the model cannot follow the cluster")
    }
}

/// The cluster's response to a request, or to one of its items.
pub type Answer<T = ()> = Result<T, Refusal>;

/// The reasons for which a request may or must be refused. If several apply, the cluster can give any of them.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Objections(Vec<(Reason, Truth)>);

impl Objections {
    pub fn add(mut self, reason: Reason, applies: impl Into<Truth>) -> Self {
        self.0.extend(Some((reason, applies.into())).filter(|(_, applies)| applies.is_possible()));
        self
    }

    pub fn and(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// Makes every refusal optional.
    pub fn optional(self) -> Self {
        Self(self.0.into_iter().map(|(reason, _)| (reason, Truth::Maybe)).collect())
    }

    pub fn refuses(&self) -> Truth {
        Truth::any(self.0.iter().map(|(_, applies)| *applies))
    }

    /// Fails unless the answer is allowed. Returns its value, or `None` if it is a rightful refusal.
    pub fn judge<'a, T: Debug>(&self, answer: &'a Answer<T>) -> Result<Option<&'a T>> {
        match answer {
            Ok(value) if !self.refuses().is_certain() => Ok(Some(value)),
            Ok(_) => bail!("the request succeeded, but must be refused: {:?}", self.0),
            Err(refusal) if self.0.iter().any(|(reason, _)| *reason == refusal.reason) => Ok(None),
            Err(refusal) => bail!("the request got {refusal:?}, but the possible reasons are {:?}", self.0),
        }
    }
}
