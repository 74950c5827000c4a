//! The table of the requests that are served.

use super::{Command, Connection, Response};
use crate::{api::Kind, gateway::rocketmq::Error};
use futures_util::future::LocalBoxFuture;
use std::rc::Rc;

/// Starts a request.
pub(super) type Handler = fn(Rc<Connection>, Command) -> LocalBoxFuture<'static, Result<Response, Error>>;

macro_rules! requests {
    ($($($code:literal)|+ => $kind:ident, $module:ident::$handler:ident;)*) => {
        /// Returns the handler of a request, and the native request whose class it has in metrics. The frames of
        /// `Produce` are reserved in the produce pool, and those of `Fetch` may wait for long.
        pub(super) fn find(code: i32) -> Option<(Kind, Handler)> {
            match code {
                $($($code)|+ => {
                    let handler: Handler = |connection, request| Box::pin(super::$module::$handler(connection, request));
                    Some((Kind::$kind, handler))
                })*
                _ => None,
            }
        }
    };
}

requests! {
    37 => PurgeQueue, transactions::end;
    105 => Metadata, route::route;
    106 => Metadata, route::cluster;
}
