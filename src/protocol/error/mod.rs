//! The error type of the public API.
//!
//! The more specific error types convert into it where they are defined: in `convert.rs` here, and in the higher
//! crates.

mod convert;
mod request;

pub use request::{RequestError, advice_for_code, reaction_for_code};

use crate::{
    advice::{Advice, Reaction},
    api::ErrorCode,
};
use std::{error::Error as StdError, fmt, sync::Arc, time::Duration};

/// A `Result` whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The category of an [`Error`]. Later releases add kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The topic, partition, consumer group, queue or other resource does not exist.
    NotFound,
    /// A resource with this name exists.
    AlreadyExists,
    /// The request contradicts the current state, as when a consumer group that must be empty has members.
    Conflict,
    /// An argument, name, record or setting is invalid.
    Invalid,
    /// The login failed, or the client lacks the permission.
    Denied,
    /// The cluster's identity cannot be verified: no CA is known, or a node's certificate is not signed by it.
    Untrusted,
    /// No connection to the node could be established, or the connection was lost.
    Unreachable,
    /// The cluster cannot serve the request at the moment, as during an election or without a quorum.
    Unavailable,
    /// No response arrived in time.
    TimedOut,
    /// A buffer, quota or disk is full.
    Overloaded,
    /// The partition serves no requests until an operator has repaired it.
    Offline,
    /// The offset is below the log start or above the end of the log.
    OutOfRange,
    /// The client lost its lease on a record, its partitions, or its membership of a consumer group.
    Lost,
    /// Stored or received data is corrupt.
    Damaged,
    /// A record's key, value or header does not have the expected format.
    Decode,
    /// A handler of the application failed.
    Handler,
    /// The client, producer, consumer, worker or node is closed.
    Closed,
    /// The cluster's release or this build lacks the feature.
    Unsupported,
    /// An operation on a local file or socket failed.
    Io,
    /// A bug, or a failure that no other kind describes.
    Internal,
    /// No worker or consumer reads the topic of a request that requires one. The request was not sent.
    NoResponders,
}

/// An error of any operation. Every other error type of Highwater converts into it with `?`.
///
/// ```
/// # use highwater_protocol as highwater;
/// use highwater::ErrorKind;
///
/// fn report(published: highwater::Result<u64>) -> highwater::Result<()> {
///     match published {
///         Ok(offset) => println!("stored at offset {offset}"),
///         Err(error) if error.kind() == ErrorKind::NotFound => println!("{error}: {}", error.advice()),
///         Err(error) if error.maybe_done() => println!("sending it again could store it twice"),
///         Err(error) => return Err(error),
///     }
///     Ok(())
/// }
/// ```
///
/// `{}` prints the message, and `{:#}` appends the chain of [sources](StdError::source). `{:?}`, which is how `main`
/// reports an error, adds the advice; `{:#?}` prints the fields.
#[derive(Clone)]
pub struct Error(Box<Details>);

#[derive(Clone, Debug)]
struct Details {
    kind: ErrorKind,
    message: String,
    advice: String,
    code: Option<ErrorCode>,
    reaction: Reaction,
    maybe_done: bool,
    cause: Option<Cause>,
}

#[derive(Clone, Debug)]
enum Cause {
    /// The error that this one was converted from. It has the same message, so the chain of sources omits it.
    Original(Arc<dyn StdError + Send + Sync>),
    Source(Arc<dyn StdError + Send + Sync>),
}

impl Error {
    /// Creates an error without a source. It has the general advice for its kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self(Box::new(Details {
            kind,
            message: message.into(),
            advice: kind.advice().into(),
            code: None,
            reaction: kind.reaction(),
            maybe_done: false,
            cause: None,
        }))
    }

    /// Sets the error that caused this one.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.0.cause = Some(Cause::Source(source.into().into()));
        self
    }

    /// Sets the error that this one was converted from, and whose message it includes.
    #[doc(hidden)]
    pub fn with_original(mut self, original: Option<Arc<dyn StdError + Send + Sync>>) -> Self {
        self.0.cause = original.map(Cause::Original);
        self
    }

    /// Sets the advice: one sentence that begins with a verb and has no full stop.
    #[must_use]
    pub fn with_advice(mut self, advice: impl Into<String>) -> Self {
        self.0.advice = advice.into();
        self
    }

    /// Sets what [`maybe_done`](Self::maybe_done) returns.
    #[must_use]
    pub fn with_maybe_done(mut self, maybe_done: bool) -> Self {
        self.0.maybe_done = maybe_done;
        self
    }

    /// Marks the failure of an operation whose record may be stored, so that repeating it could store it twice.
    #[doc(hidden)]
    pub fn maybe_stored(mut self) -> Self {
        self.0.reaction = Reaction::Reject;
        self.with_maybe_done(true)
    }

    /// Returns the category, which is the same for every operation that can fail in this way.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the broker's exact error code, or `None` if the error did not come from a broker.
    pub fn code(&self) -> Option<ErrorCode> {
        self.0.code
    }

    /// Whether the operation may have taken effect despite the error, as after a timeout. Repeating it could then store
    /// a record twice.
    pub fn maybe_done(&self) -> bool {
        self.0.maybe_done
    }

    /// Returns how long to wait before repeating the operation, or `None` if repeating it unchanged cannot help or
    /// could store a record twice. Check [`maybe_done`](Self::maybe_done) before repeating other changes.
    pub fn retry_after(&self) -> Option<Duration> {
        match self.0.reaction {
            Reaction::Retry { after_ms } => Some(Duration::from_millis(after_ms.into())),
            Reaction::Refresh => Some(LEADER_CHANGE_DELAY),
            Reaction::Reject | Reaction::Stop => None,
        }
    }

    /// Returns the next step for a person: one sentence that begins with a verb and has no full stop.
    pub fn advice(&self) -> &str {
        &self.0.advice
    }

    /// Returns the error of type `E` that this one was converted from or caused by, for access to its fields.
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        let (Cause::Original(first) | Cause::Source(first)) = self.0.cause.as_ref()?;
        let first: &(dyn StdError + 'static) = &**first;
        std::iter::successors(Some(first), |&error| error.source()).find_map(|error| error.downcast_ref())
    }

    /// Wraps a more specific error, and keeps its message and advice.
    #[doc(hidden)]
    pub fn wrap(class: Class, error: impl StdError + Advice + Send + Sync + 'static) -> Self {
        Self(Box::new(Details {
            kind: class.kind,
            message: error.to_string(),
            advice: error.advice(),
            code: class.code,
            reaction: error.reaction(),
            maybe_done: class.maybe_done,
            cause: Some(Cause::Original(Arc::new(error))),
        }))
    }
}

/// Delay before a retry that has to find a new leader first.
const LEADER_CHANGE_DELAY: Duration = Duration::from_millis(50);

/// What an [`Error`] reports about a more specific error, besides its text.
#[derive(Clone, Copy, Debug)]
pub struct Class {
    pub(crate) kind: ErrorKind,
    pub(crate) code: Option<ErrorCode>,
    pub(crate) maybe_done: bool,
}

impl From<ErrorKind> for Class {
    fn from(kind: ErrorKind) -> Self {
        Self { kind, code: None, maybe_done: false }
    }
}

/// An error that [`Error`] can describe.
pub trait Classify {
    /// Returns what the [`Error`] reports about this error.
    fn class(&self) -> Class;
}

/// Returns `class`, stating whether the operation may have taken effect.
pub fn maybe_done(class: impl Into<Class>, maybe_done: bool) -> Class {
    Class { maybe_done, ..class.into() }
}

impl ErrorKind {
    fn reaction(self) -> Reaction {
        match self {
            Self::Unreachable | Self::Unavailable | Self::TimedOut | Self::NoResponders => {
                Reaction::Retry { after_ms: 500 }
            }
            Self::Overloaded => Reaction::Retry { after_ms: 200 },
            Self::Offline => Reaction::Retry { after_ms: 10_000 },
            _ => Reaction::Reject,
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Self::NotFound => "create it, or check its name",
            Self::AlreadyExists => "choose another name, or use the existing one",
            Self::Conflict => "check the current state, then retry",
            Self::Invalid => "correct the reported value",
            Self::Denied => "check the credentials, or request the permission",
            Self::Untrusted => "specify the CA certificate of this cluster",
            Self::Unreachable => "check that a node is running and reachable from this host",
            Self::Unavailable | Self::Offline => "check the cluster (highwater cluster status), then retry",
            Self::TimedOut => "check whether the request took effect before retrying",
            Self::Overloaded => "reduce the load, or retry later",
            Self::OutOfRange => "choose where to resume: earliest, latest or a specific offset",
            Self::Lost => "make the handler idempotent: another client may process the same records",
            Self::Damaged => "check the logs of the nodes",
            Self::Decode => "check that producers and consumers use the same format",
            Self::Handler => "fix the cause of the handler's error",
            Self::Closed => "create a new one",
            Self::Unsupported => "use compatible client and broker versions",
            Self::Io => "check the path or address, and its permissions",
            Self::NoResponders => "start a handler for the topic, then retry",
            Self::Internal => "report this as a bug, and include the node's logs",
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)?;
        if f.alternate() {
            for source in std::iter::successors(self.source(), |&error| error.source()) {
                write!(f, ": {source}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match f.alternate() {
            true => self.0.fmt(f),
            false => write!(f, "{self:#}\nhint: {}", self.0.advice),
        }
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self.0.cause.as_ref()? {
            Cause::Original(original) => original.source(),
            Cause::Source(source) => Some(&**source),
        }
    }
}

impl Advice for Error {
    fn reaction(&self) -> Reaction {
        self.0.reaction
    }

    fn advice(&self) -> String {
        self.0.advice.clone()
    }
}
