//! The web console and the JSON API.
//!
//! ```text
//!  request ─ guards ─ login ─┬─ pages (HTML) ─┬─ Operations ─ the caller's Client ─ any node
//!                            └─ api (JSON) ───┘
//! ```
//! **Invariants**
//! - Every operation is a request of the caller's own client, so the nodes authorize and meter it like any other.
//!   Recorded figures are shown only after such a request about their resource has succeeded.
//! - A node's console serves nothing but its login page and static files without a login. The console of
//!   `highwater dev` has no login; it runs in the supervisor, on loopback, and only it can kill nodes.
//! - A console has a thread of its own, so that rendering delays no actor.

mod activity;
mod api;
mod dev;
mod error;
mod guards;
mod history;
#[cfg(any(test, feature = "testing"))]
mod in_process;
mod login;
mod model;
mod operations;
mod pages;
mod schema;
mod sessions;

pub use dev::serve_dev;

use super::{Gateway, ListenError, tcp::Tls};
use crate::http::incoming::{BoundedListener, Peer, RequestLimits};
use axum::{
    Router,
    extract::DefaultBodyLimit,
    middleware::from_fn_with_state,
    routing::{get, post},
};
use error::Error;
use highwater_broker::{config::Listener, runtime::Env};
use history::Recorder;
use login::Logins;
use operations::Operations;
use std::{
    io,
    net::{SocketAddr, TcpListener},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{OnceCell, Semaphore};

/// Maximum size of a request's body.
const BODY_BYTES_MAX: usize = 2 << 20;
/// Maximum size of all large responses that their clients have not read yet.
const UNSENT_BYTES_MAX: u32 = 128 << 20;
/// The time for a handler. It exceeds the longest wait of a long poll.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(45);
/// That time for a live update: shorter than the page's script waits, so that the page can show the reason.
const LIVE_UPDATE_TIMEOUT: Duration = Duration::from_secs(8);
/// The limits at which a connection is closed without a response; they leave room for the errors about those above.
const REQUEST_LIMITS: RequestLimits = RequestLimits { timeout: Duration::from_secs(60), bytes_max: 8 * BODY_BYTES_MAX };

/// The state of one listener's console.
struct Console {
    access: Access,
    /// The names that a request's `Host` may have, besides `localhost` and IP addresses.
    hosts: Vec<String>,
    cluster_name: OnceCell<String>,
    /// What is left of [`UNSENT_BYTES_MAX`].
    unsent_bytes: Arc<Semaphore>,
}

/// How a request gets its client.
enum Access {
    Login(Box<Logins>),
    Dev(Arc<dev::Dev>),
}

/// The context of a request that has passed the guards; handlers get it as an `Extension`.
#[derive(Clone)]
struct Visit {
    /// The operations, with the caller's rights.
    operations: Operations,
    /// The user that has logged in; `None` in `highwater dev`.
    user: Option<String>,
    /// The value for the field `csrf` of every form that is posted.
    csrf_token: String,
    is_dev: bool,
    cluster_name: String,
    /// The node that serves the request; `None` in `highwater dev`.
    node: Option<u32>,
}

impl Gateway {
    /// Serves the console and the routes of `monitoring` until `shutdown` resolves. Returns the bound address.
    pub(super) fn listen_console(
        &self,
        listener: &Listener,
        tls: Tls,
        monitoring: Router,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Result<SocketAddr, ListenError> {
        let bind_error = |error: io::Error| ListenError::Bind { bind: listener.bind, reason: error.to_string() };
        let socket = TcpListener::bind(listener.bind).map_err(bind_error)?;
        let address = socket.local_addr().map_err(bind_error)?;

        let recorder = Arc::new(Recorder::default());
        let logins = Logins::new(self.clone(), listener, recorder.clone());
        let clients = logins.clients.clone();
        let mut hosts = listener.console_hosts.clone();
        hosts.push(listener.advertised().host().to_owned());
        let router = Console::router(Access::Login(Box::new(logins)), hosts).merge(monitoring);

        let gateway = self.clone();
        let run = async move {
            let broker = &gateway.0.broker;
            let close_idle_clients = async {
                loop {
                    tokio::time::sleep(Duration::from_secs(10)).await;
                    clients.lock().close_idle(highwater_protocol::clock::now());
                }
            };
            tokio::select! {
                biased;
                () = shutdown => {}
                () = close_idle_clients => {}
                () = recorder.run(|timeout| broker.sample_statistics(timeout), gateway.0.env.clone()) => {}
                () = recorder.activity.run(|timeout| broker.sample_activity(timeout), gateway.0.env.clone()) => {}
            }
        };
        serve_on_thread(&self.0.env, socket, tls, router, run).map_err(bind_error)?;
        Ok(address)
    }
}

impl Console {
    fn router(access: Access, hosts: Vec<String>) -> Router {
        let is_dev = matches!(access, Access::Dev(_));
        let unsent_bytes = Arc::new(Semaphore::new(UNSENT_BYTES_MAX as usize));
        let console = Arc::new(Self { access, hosts, cluster_name: OnceCell::new(), unsent_bytes });

        let logout = Router::new().route("/logout", post(login::log_out)).with_state(console.clone());
        let private = pages::routes().merge(api::routes(is_dev)).merge(logout);
        let login = Router::new().route("/login", get(login::show_form).post(login::log_in));

        private
            .route_layer(from_fn_with_state(console.clone(), login::require))
            .merge(login.with_state(console.clone()))
            .merge(pages::assets())
            .merge(api::description(is_dev))
            .fallback(guards::not_found)
            .method_not_allowed_fallback(guards::method_not_allowed)
            .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
            .layer(from_fn_with_state(console, guards::protect))
    }
}

/// Serves `router` on a new thread for as long as `run` runs there.
fn serve_on_thread(
    env: &Env,
    socket: TcpListener,
    tls: Tls,
    router: Router,
    run: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let serve = async move {
        let mut listener = BoundedListener::new(tokio::net::TcpListener::from_std(socket)?, tls);
        listener.limits = REQUEST_LIMITS;
        tokio::select! {
            biased;
            () = run => Ok(()),
            result = axum::serve(listener, router.into_make_service_with_connect_info::<Peer>()).into_future() => result,
        }
    };

    env.spawn_socket_thread("hw-console", move || {
        Box::pin(async move {
            if let Err(error) = serve.await {
                tracing::error!(%error, "console listener failed");
            }
        })
    })
}
