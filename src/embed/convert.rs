//! Conversions of the errors of embedded nodes and actors into [`Error`].

use super::PublishError;
use crate::{
    client::Classify,
    config::Problems,
    error::{Error, ErrorKind},
    node::NodeError,
};

impl From<PublishError> for Error {
    fn from(error: PublishError) -> Self {
        let class = match &error {
            PublishError::Full { .. } => ErrorKind::Overloaded.into(),
            PublishError::Send(error) => error.class(),
            PublishError::Produce(error) => error.class(),
            PublishError::Ended => ErrorKind::Closed.into(),
        };
        Self::wrap(class, error)
    }
}

impl From<Problems> for Error {
    fn from(problems: Problems) -> Self {
        Self::wrap(ErrorKind::Invalid.into(), problems)
    }
}

impl From<NodeError> for Error {
    fn from(error: NodeError) -> Self {
        let kind = match error {
            NodeError::Directory(_)
            | NodeError::Log(_)
            | NodeError::Replica(_)
            | NodeError::Storage(_)
            | NodeError::Network(_)
            | NodeError::Listen { .. } => ErrorKind::Io,
            NodeError::Identity(_) => ErrorKind::Invalid,
            NodeError::OtherConfig { .. } | NodeError::OtherCluster { .. } => ErrorKind::Conflict,
            NodeError::Refused { .. } => ErrorKind::Denied,
            NodeError::Threads(_) => ErrorKind::Internal,
        };
        Self::wrap(kind.into(), error)
    }
}
