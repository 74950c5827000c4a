//! HTTP endpoints for monitoring. Any path not in this table is 404, and none may be added: existing configs leave
//! these listeners open to any client that can reach them.
//!
//! | path | response |
//! |---|---|
//! | `/` | an index of the pages |
//! | `/health` | a line for each of the two checks below; 200 when both pass, else 503 |
//! | `/health/live` | 503 with the reason when the process cannot continue and must be restarted |
//! | `/health/ready` | 503 with the reason when the node does not serve clients now |
//! | `/metrics` | for Prometheus: OpenMetrics if the client accepts it, else the classic text format, which browsers show |

use super::{ListenError, incoming::Incoming};
use crate::{
    auth::{Admission, admission},
    config::Listener,
    metrics,
    runtime::{Env, run_critical},
};
use axum::{
    Router,
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::{Html, IntoResponse, Response},
    routing::{MethodRouter, get},
};
use std::{net::SocketAddr, sync::Arc};
use tokio::net::TcpListener;

/// The source of the node's health and metrics; queried for each HTTP request.
pub trait Health: Send + Sync + 'static {
    /// Checks whether the process can keep running without a restart; the error says why not.
    fn live(&self) -> Result<(), String>;
    /// Whether the node serves clients; the error says why not.
    fn ready(&self) -> Result<(), String>;
    /// Returns the metrics in the format of [`metrics::CONTENT_TYPE`].
    fn metrics(&self) -> String;
}

/// A running HTTP listener for health and metrics.
pub struct Admin {
    address: SocketAddr,
}

impl Admin {
    /// Listens until `shutdown` resolves. Must be called within a tokio runtime.
    pub async fn listen(
        listener: &Listener,
        node: Arc<dyn Health>,
        env: &Env,
        until: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Self, ListenError> {
        if admission(listener)? == Admission::Certificate {
            return Err(ListenError::NoCertificates { bind: listener.bind });
        }

        let refused = |error: std::io::Error| ListenError::Bind { bind: listener.bind, why: error.to_string() };
        let socket = TcpListener::bind(listener.bind).await.map_err(refused)?;
        let address = socket.local_addr().map_err(refused)?;

        let serving = axum::serve(Incoming::new(socket), routes(node)).with_graceful_shutdown(until);
        env.spawn(run_critical(env.clone(), "the HTTP listener", async move {
            if let Err(error) = serving.await {
                tracing::warn!(%error, "HTTP listener failed");
            }
        }));
        Ok(Self { address })
    }

    /// Returns the address that the listener is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

const INDEX: &str = "<!doctype html><title>Highwater</title><h1>Highwater</h1><ul>\
<li><a href=\"/health\">/health</a>: liveness and readiness of this node\
<li><a href=\"/health/live\">/health/live</a>: 503 when the process must be restarted\
<li><a href=\"/health/ready\">/health/ready</a>: 503 when the node is not serving clients\
<li><a href=\"/metrics\">/metrics</a>: for Prometheus</ul>\n";

/// A path with its handler.
type Page = (&'static str, MethodRouter<Arc<dyn Health>>);

/// Returns all routes of the HTTP listener. Their handlers see [`Health`] only, so none can read records or change the
/// cluster.
fn pages() -> Vec<Page> {
    vec![
        ("/", get(async || Html(INDEX))),
        ("/health", get(|State(node): State<Arc<dyn Health>>| async move { overall(&*node) })),
        ("/health/live", get(|State(node): State<Arc<dyn Health>>| async move { health(node.live()) })),
        ("/health/ready", get(|State(node): State<Arc<dyn Health>>| async move { health(node.ready()) })),
        ("/metrics", get(metrics)),
    ]
}

fn routes(node: Arc<dyn Health>) -> Router {
    let mut router = Router::<Arc<dyn Health>>::new();
    for (path, page) in pages() {
        router = router.route(path, page);
    }
    router.with_state(node)
}

fn health(state: Result<(), String>) -> Response {
    match state {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()).into_response(),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
    }
}

fn overall(node: &dyn Health) -> Response {
    let live = node.live();
    let ready = node.ready();
    let status = if live.is_ok() && ready.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let word = |state: Result<(), String>| state.err().unwrap_or_else(|| "ok".to_owned());
    (status, format!("live: {}\nready: {}\n", word(live), word(ready))).into_response()
}

async fn metrics(State(node): State<Arc<dyn Health>>, headers: HeaderMap) -> Response {
    let accepts = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let (kind, text) = match accepts.into_iter().any(|accept| accept.contains("application/openmetrics-text")) {
        true => (metrics::CONTENT_TYPE, node.metrics()),
        false => (metrics::CONTENT_TYPE_TEXT, metrics::as_text(&node.metrics())),
    };
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ListenerKind;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
        sync::oneshot,
    };

    struct Said {
        live: Result<(), String>,
        ready: Result<(), String>,
    }

    impl Health for Said {
        fn live(&self) -> Result<(), String> {
            self.live.clone()
        }
        fn ready(&self) -> Result<(), String> {
            self.ready.clone()
        }
        fn metrics(&self) -> String {
            metrics::Metrics::new(crate::types::NodeId(1)).encode()
        }
    }

    /// Requests a page, and returns its status code and body.
    async fn page(node: Said, path: &str) -> (String, String) {
        let (head, body) = ask(node, path, "").await;
        (head.split(' ').nth(1).unwrap().to_owned(), body)
    }

    /// Requests a page with `extra_headers`, and returns the response's status line and headers, and its body.
    async fn ask(node: Said, path: &str, more: &str) -> (String, String) {
        let (stop, stopped) = oneshot::channel::<()>();
        let until = async {
            let _ = stopped.await;
        };
        let bind = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = Listener::new(ListenerKind::Http, bind);
        let admin = Admin::listen(&listener, Arc::new(node), &Env::real(), until).await.unwrap();

        let mut stream = TcpStream::connect(admin.local_addr()).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n{more}connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        drop(stop);
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.to_owned(), body.to_owned())
    }

    const WELL: Said = Said { live: Ok(()), ready: Ok(()) };

    #[tokio::test]
    async fn metrics_are_text_unless_open_metrics_are_asked_for() {
        let browser = "accept: text/html,application/xhtml+xml,*/*;q=0.8\r\n";
        let classic = "accept: text/plain;version=0.0.4;q=0.5,*/*;q=0.1\r\n";
        for accept in ["", browser, classic] {
            let (head, body) = ask(WELL, "/metrics", accept).await;
            assert!(head.contains("content-type: text/plain; version=0.0.4; charset=utf-8"), "{head}");
            assert!(body.contains("# TYPE highwater_produce_batches_total counter\n"), "{body}");
        }

        let prometheus = "accept: application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3\r\n";
        let (head, body) = ask(WELL, "/metrics", prometheus).await;
        assert!(head.contains("content-type: application/openmetrics-text") && body.ends_with("# EOF\n"), "{head}");
    }

    #[tokio::test]
    async fn the_front_page_leads_to_all_others() {
        let (status, body) = page(WELL, "/").await;
        assert_eq!(status, "200");
        for path in ["/health", "/health/live", "/health/ready", "/metrics"] {
            assert!(body.contains(&format!("href=\"{path}\"")));
            assert_eq!(page(WELL, path).await.0, "200");
        }
    }

    #[tokio::test]
    async fn idle_connections_keep_nobody_out_and_take_few_files() {
        let bind = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = Listener::new(ListenerKind::Http, bind);
        let admin = Admin::listen(&listener, Arc::new(WELL), &Env::real(), std::future::pending()).await.unwrap();

        let mut idle = Vec::new();
        for _ in 0..crate::limits::HTTP_CONNECTIONS_MAX + 10 {
            idle.push(TcpStream::connect(admin.local_addr()).await.unwrap());
        }

        let mut stream = TcpStream::connect(admin.local_addr()).await.unwrap();
        stream.write_all(b"GET /health HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");

        for oldest in &mut idle[..10] {
            // Send a request: an open connection would respond, whereas an idle one would be closed by its timeout
            // anyway.
            let _ = oldest.write_all(b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n").await;
            assert!(matches!(oldest.read(&mut [0; 1]).await, Ok(0) | Err(_)), "the oldest connection should be closed");
        }
    }

    #[test]
    fn an_upgrade_opens_no_new_page_on_listeners_for_monitors() {
        let paths: Vec<_> = pages().into_iter().map(|(path, _)| path).collect();
        let allowed = ["/", "/health", "/health/live", "/health/ready", "/metrics"];
        assert_eq!(paths, allowed, "HTTP listeners are often anonymous; a console needs its own listener");
    }

    #[tokio::test]
    async fn a_listener_that_cannot_keep_its_word_is_refused() {
        let bind = SocketAddr::from(([0, 0, 0, 0], 0));
        let listener = Listener { client_certificates: true, ..Listener::new(ListenerKind::Http, bind) };
        let refused = Admin::listen(&listener, Arc::new(WELL), &Env::real(), std::future::pending()).await;
        assert_eq!(refused.err(), Some(ListenError::NoCertificates { bind }));
    }

    #[tokio::test]
    async fn health_tells_of_both_and_is_well_when_both_are() {
        let not = |why: &str| -> Result<(), String> { Err(why.to_owned()) };
        for (live, ready, status, body) in [
            (Ok(()), Ok(()), "200", "live: ok\nready: ok\n"),
            (Ok(()), not("no leader is known"), "503", "live: ok\nready: no leader is known\n"),
            (not("storage failed"), not("storage failed"), "503", "live: storage failed\nready: storage failed\n"),
            (not("storage failed"), Ok(()), "503", "live: storage failed\nready: ok\n"),
        ] {
            assert_eq!(page(Said { live, ready }, "/health").await, (status.to_owned(), body.to_owned()));
        }
    }

    #[tokio::test]
    async fn a_node_that_cannot_go_on_says_why() {
        let node = Said { live: Err("storage failed".to_owned()), ready: Ok(()) };
        assert_eq!(page(node, "/health/live").await, ("503".to_owned(), "storage failed\n".to_owned()));
    }
}
