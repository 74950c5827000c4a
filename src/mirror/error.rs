//! The errors of mirroring.

use highwater_broker::{
    controller::ExecuteError,
    partition::{ProduceError, Unavailable},
};
use highwater_protocol::api::{Code, ErrorCode, Refused};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The most characters of a text from the source that a message repeats.
const QUOTED_CHARS_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// The source cannot serve a request now. It is reported if it lasts.
    #[error("{0}")]
    Unavailable(String),
    /// The config, or a response of the source, needs a person's attention.
    #[error("{0}")]
    Invalid(String),
    /// This cluster has refused a request.
    #[error("{}", .0.message)]
    Local(Refused),
}

impl Error {
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Unavailable(_) => true,
            Self::Invalid(_) => false,
            Self::Local(refused) => refused.code.is_retriable(),
        }
    }

    pub(crate) fn local(error: impl std::fmt::Display) -> Self {
        Self::Local(Refused::new(Code::NotReady, error.to_string()))
    }
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Self {
        Self::Local(refused)
    }
}

impl From<ExecuteError> for Error {
    fn from(error: ExecuteError) -> Self {
        Self::Local(error.to_api_error())
    }
}

impl From<ProduceError> for Error {
    fn from(error: ProduceError) -> Self {
        Self::Local(error.to_error_response())
    }
}

impl From<Unavailable> for Error {
    fn from(error: Unavailable) -> Self {
        Self::Local(error.to_error_response())
    }
}

/// An administrator's client does not retry for a source that is down: it would only delay the message.
impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable(message) | Error::Invalid(message) => {
                Self::with_error_code(ErrorCode::MIRROR_REFUSED, message)
            }
            Error::Local(refused) => refused,
        }
    }
}

/// Makes a text from the source fit for messages: short, and without control characters.
pub(crate) fn printable(text: impl std::fmt::Display) -> String {
    let replace = |character: char| if character.is_control() { char::REPLACEMENT_CHARACTER } else { character };
    text.to_string().chars().take(QUOTED_CHARS_MAX).map(replace).collect()
}

/// Lists the first few of `items`, and counts the others.
pub(crate) fn list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    list_up_to(10, items)
}

/// Lists items of which an administrator must check each.
pub(crate) fn list_all(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    list_up_to(500, items)
}

fn list_up_to(listed_max: usize, items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let mut items = items.into_iter();
    let listed = items.by_ref().take(listed_max).map(printable).collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
