//! Logins for tools that speak the native protocol themselves.

use super::login::{Authentication, LoginStream};
use crate::{Credentials, Dialer};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    types::NodeId,
    wire::{Connection, FrameStream, StreamClosed},
};
use parking_lot::Mutex;
use std::sync::Arc;

impl Credentials {
    /// Wraps a dialer so that its connections have logged in, and await their `Hello` on the first stream.
    #[doc(hidden)]
    pub fn wrap_dialer(self, dialer: Arc<dyn Dialer>) -> Arc<dyn Dialer> {
        Arc::new(LoginDialer { dialer, authentication: Arc::new(Authentication::new(self)) })
    }
}

struct LoginDialer {
    dialer: Arc<dyn Dialer>,
    authentication: Arc<Authentication>,
}

impl Dialer for LoginDialer {
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let dialled = self.dialer.dial(node, address);
        let authentication = self.authentication.clone();
        let label = address.to_owned();
        Box::pin(async move {
            let connection = dialled.await?;
            let mut stream = connection.open().await?;
            let login = LoginStream { stream: &mut stream, label: &label, client_name: "" };
            authentication.log_in(login).await.map_err(|error| StreamClosed(error.to_string()))?;
            Ok(Arc::new(LoggedInConnection { connection, first_stream: Mutex::new(Some(stream)) })
                as Arc<dyn Connection>)
        })
    }

    fn told(&self) -> BoxFuture<'static, ()> {
        self.dialer.told()
    }
}

struct LoggedInConnection {
    connection: Arc<dyn Connection>,
    first_stream: Mutex<Option<FrameStream>>,
}

impl Connection for LoggedInConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        match self.first_stream.lock().take() {
            Some(stream) => Box::pin(std::future::ready(Ok(stream))),
            None => self.connection.open(),
        }
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        self.connection.accept()
    }

    fn close(&self, reason: &str) {
        self.connection.close(reason);
    }
}
