//! HTTP endpoints for monitoring. Any path not in this table is 404, and none may be added that reads records or
//! changes anything: existing configs leave these listeners open to any client that can reach them. A listener with
//! `console = true` also serves the routes of `console`, which need a login.
//!
//! | path | response |
//! |---|---|
//! | `/` | an index of the pages |
//! | `/health` | a line for each of the two checks below, and for each warning; 200 when both pass, else 503 |
//! | `/health/live` | 503 with the reason when the process cannot continue and must be restarted |
//! | `/health/ready` | 503 with the reason when the node does not serve clients now |
//! | `/health/safe-to-stop` | 503 with the reason when a Raft group would lose its quorum if the node stopped now |
//! | `/metrics` | for Prometheus: OpenMetrics if the client accepts it, else the classic text format, which browsers show |
//!
//! Once security is on, `/metrics` and the parts of the checks that name topics need the permission to describe the
//! cluster. The status of a check never needs one.

pub(crate) mod access;
pub(crate) mod incoming;

pub use super::Health;
use super::{Certificates, Gateway, ListenError, tcp::Tls};
use access::{HttpAccess, denial_response};
use axum::{
    Router,
    extract::{ConnectInfo, State},
    http::{HeaderMap, StatusCode, header},
    response::{Html, IntoResponse, Response},
    routing::{MethodRouter, get},
};
use highwater_broker::{
    config::Listener,
    metrics,
    runtime::{Env, Phase, run_critical},
    security::auth::admission_policy,
};
use incoming::{BoundedListener, Peer};
use std::{net::SocketAddr, sync::Arc};
use tokio::net::TcpListener;

/// A running HTTP listener for health and metrics.
pub struct Admin {
    address: SocketAddr,
}

impl Gateway {
    /// Serves health checks and metrics until the node closes. Must be called within a tokio runtime.
    pub async fn listen_http(
        &self,
        listener: &Listener,
        certificates: &Certificates,
        node: Arc<dyn Health>,
    ) -> Result<Admin, ListenError> {
        admission_policy(listener)?;
        let tls = self.load_tcp_tls(listener, certificates)?;
        let endpoints = Endpoints { node, access: Some(HttpAccess::new(self.0.broker.clone(), listener)) };
        let phases = self.0.phases.clone();
        let closing = async move { phases.wait_for(Phase::Closing).await };
        #[cfg(feature = "console")]
        if listener.console {
            let monitoring = build_router(endpoints, |path| path != "/");
            return Ok(Admin { address: self.listen_console(listener, tls, monitoring, closing)? });
        }
        Admin::serve(listener, tls, endpoints, &self.0.env, closing).await
    }
}

impl Admin {
    async fn serve(
        listener: &Listener,
        tls: Tls,
        endpoints: Endpoints,
        env: &Env,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Self, ListenError> {
        let bind_error = |error: std::io::Error| ListenError::Bind { bind: listener.bind, reason: error.to_string() };
        let socket = TcpListener::bind(listener.bind).await.map_err(bind_error)?;
        let address = socket.local_addr().map_err(bind_error)?;

        let service = build_router(endpoints, |_| true).into_make_service_with_connect_info::<Peer>();
        let serving = axum::serve(BoundedListener::new(socket, tls), service).with_graceful_shutdown(shutdown);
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

const INDEX_PAGE_HTML: &str = "<!doctype html><title>Highwater</title><h1>Highwater</h1><ul>\
<li><a href=\"/health\">/health</a>: liveness and readiness of this node\
<li><a href=\"/health/live\">/health/live</a>: 503 when the process must be restarted\
<li><a href=\"/health/ready\">/health/ready</a>: 503 when the node is not serving clients\
<li><a href=\"/health/safe-to-stop\">/health/safe-to-stop</a>: 503 when stopping the node would cost a quorum\
<li><a href=\"/metrics\">/metrics</a>: for Prometheus</ul>\n";

/// What the handlers see. They have no broker handle, so none can read records or change the cluster.
struct Endpoints {
    node: Arc<dyn Health>,
    /// Absent if all clients may see everything.
    access: Option<HttpAccess>,
}

impl Endpoints {
    async fn may_see_details(&self, peer: &Peer, headers: &HeaderMap) -> bool {
        match &self.access {
            Some(access) => access.may_describe(peer, headers).await,
            None => true,
        }
    }
}

type Shared = State<Arc<Endpoints>>;

/// A path with its handler.
type Route = (&'static str, MethodRouter<Arc<Endpoints>>);

/// Returns all routes of the HTTP listener.
fn route_table() -> Vec<Route> {
    vec![
        ("/", get(async || Html(INDEX_PAGE_HTML))),
        ("/health", get(overall_health)),
        ("/health/live", get(|State(it): Shared| async move { health_check_response(it.node.liveness()) })),
        ("/health/ready", get(|State(it): Shared| async move { health_check_response(it.node.readiness()) })),
        ("/health/safe-to-stop", get(safe_to_stop)),
        ("/metrics", get(metrics)),
    ]
}

fn build_router(endpoints: Endpoints, is_served: fn(&str) -> bool) -> Router {
    let mut router = Router::<Arc<Endpoints>>::new();
    for (path, handler) in route_table().into_iter().filter(|(path, _)| is_served(path)) {
        router = router.route(path, handler);
    }
    router.with_state(Arc::new(endpoints))
}

fn health_check_response(state: Result<(), String>) -> Response {
    match state {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()).into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

async fn safe_to_stop(State(endpoints): Shared, ConnectInfo(peer): ConnectInfo<Peer>, headers: HeaderMap) -> Response {
    let mut verdict = endpoints.node.safe_to_stop();
    if verdict.is_err() && !endpoints.may_see_details(&peer, &headers).await {
        verdict = Err("not safe to stop; log in to see the reason".into());
    }
    health_check_response(verdict)
}

async fn overall_health(
    State(endpoints): Shared,
    ConnectInfo(peer): ConnectInfo<Peer>,
    headers: HeaderMap,
) -> Response {
    let node = &endpoints.node;
    let mut warnings = node.warnings();
    if !warnings.is_empty() && !endpoints.may_see_details(&peer, &headers).await {
        warnings = vec!["log in to see the warnings".into()];
    }

    let live = node.liveness();
    let ready = node.readiness();
    let status = if live.is_ok() && ready.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let describe = |state: Result<(), String>| state.err().unwrap_or_else(|| "ok".to_owned());
    let warnings: String = warnings.iter().map(|warning| format!("warning: {warning}\n")).collect();
    (status, format!("live: {}\nready: {}\n{warnings}", describe(live), describe(ready))).into_response()
}

async fn metrics(State(endpoints): Shared, ConnectInfo(peer): ConnectInfo<Peer>, headers: HeaderMap) -> Response {
    if let Some(access) = &endpoints.access
        && let Err(error) = access.check_describe(&peer, &headers).await
    {
        return denial_response(&error, &peer, &headers);
    }

    let node = &endpoints.node;
    let accepts = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let (content_type, text) = match accepts.into_iter().any(|accept| accept.contains("application/openmetrics-text")) {
        true => (metrics::CONTENT_TYPE, node.metrics()),
        false => (metrics::CONTENT_TYPE_TEXT, metrics::to_prometheus_text(&node.metrics())),
    };
    ([(header::CONTENT_TYPE, content_type)], text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_broker::config::ListenerKind;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
        sync::oneshot,
    };

    struct StubHealth {
        live: Result<(), String>,
        ready: Result<(), String>,
    }

    impl Health for StubHealth {
        fn liveness(&self) -> Result<(), String> {
            self.live.clone()
        }
        fn readiness(&self) -> Result<(), String> {
            self.ready.clone()
        }
        fn metrics(&self) -> String {
            metrics::Metrics::new(highwater_protocol::types::NodeId(1)).encode()
        }
    }

    /// Listens on loopback, without TLS and without logins.
    async fn listen(node: impl Health + 'static, shutdown: impl Future<Output = ()> + Send + 'static) -> Admin {
        let listener = Listener::new(ListenerKind::Http, SocketAddr::from(([127, 0, 0, 1], 0)));
        let endpoints = Endpoints { node: Arc::new(node), access: None };
        Admin::serve(&listener, Tls::off(), endpoints, &Env::real(), shutdown).await.unwrap()
    }

    /// Requests a page, and returns its status code and body.
    async fn get_page(node: StubHealth, path: &str) -> (String, String) {
        let (headers, body) = send_get(node, path, "").await;
        (headers.split(' ').nth(1).unwrap().to_owned(), body)
    }

    /// Requests a page with `extra_headers`, and returns the response's status line and headers, and its body.
    async fn send_get(node: StubHealth, path: &str, extra_headers: &str) -> (String, String) {
        let (stop, stopped) = oneshot::channel::<()>();
        let shutdown = async {
            let _ = stopped.await;
        };
        let admin = listen(node, shutdown).await;

        let mut stream = TcpStream::connect(admin.local_addr()).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n{extra_headers}connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        drop(stop);
        let (headers, body) = response.split_once("\r\n\r\n").unwrap();
        (headers.to_owned(), body.to_owned())
    }

    const HEALTHY: StubHealth = StubHealth { live: Ok(()), ready: Ok(()) };

    #[tokio::test]
    async fn metrics_use_text_format_unless_client_accepts_openmetrics() {
        let browser = "accept: text/html,application/xhtml+xml,*/*;q=0.8\r\n";
        let classic = "accept: text/plain;version=0.0.4;q=0.5,*/*;q=0.1\r\n";
        for accept in ["", browser, classic] {
            let (headers, body) = send_get(HEALTHY, "/metrics", accept).await;
            assert!(headers.contains("content-type: text/plain; version=0.0.4; charset=utf-8"), "{headers}");
            assert!(body.contains("# TYPE highwater_produce_batches_total counter\n"), "{body}");
        }

        let prometheus = "accept: application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3\r\n";
        let (headers, body) = send_get(HEALTHY, "/metrics", prometheus).await;
        assert!(
            headers.contains("content-type: application/openmetrics-text") && body.ends_with("# EOF\n"),
            "{headers}"
        );
    }

    #[tokio::test]
    async fn http_index_page_links_to_every_health_and_metrics_endpoint() {
        let (status, body) = get_page(HEALTHY, "/").await;
        assert_eq!(status, "200");
        for path in ["/health", "/health/live", "/health/ready", "/health/safe-to-stop", "/metrics"] {
            assert!(body.contains(&format!("href=\"{path}\"")));
            assert_eq!(get_page(HEALTHY, path).await.0, "200");
        }
    }

    #[tokio::test]
    async fn http_listener_closes_oldest_idle_connections_at_its_connection_limit() {
        let admin = listen(HEALTHY, std::future::pending()).await;

        let mut idle = Vec::new();
        for _ in 0..highwater_protocol::limits::HTTP_CONNECTIONS_MAX + 10 {
            idle.push(TcpStream::connect(admin.local_addr()).await.unwrap());
        }

        let mut stream = TcpStream::connect(admin.local_addr()).await.unwrap();
        stream.write_all(b"GET /health HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");

        for oldest in &mut idle[..10] {
            // Send a request: an open connection would respond, whereas an idle one would be closed by its timeout
            // anyway.
            let _ = oldest.write_all(b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n").await;
            assert!(matches!(oldest.read(&mut [0; 1]).await, Ok(0) | Err(_)), "the oldest connection should be closed");
        }
    }

    #[test]
    fn http_listener_exposes_only_index_health_and_metrics_endpoints() {
        let paths: Vec<_> = route_table().into_iter().map(|(path, _)| path).collect();
        let allowed = ["/", "/health", "/health/live", "/health/ready", "/health/safe-to-stop", "/metrics"];
        assert_eq!(paths, allowed, "HTTP listeners are often anonymous; other routes belong to the console");
    }

    #[tokio::test]
    async fn health_endpoint_is_ok_only_when_node_is_live_and_ready() {
        let failing = |reason: &str| -> Result<(), String> { Err(reason.to_owned()) };
        for (live, ready, status, body) in [
            (Ok(()), Ok(()), "200", "live: ok\nready: ok\n"),
            (Ok(()), failing("no leader is known"), "503", "live: ok\nready: no leader is known\n"),
            (
                failing("storage failed"),
                failing("storage failed"),
                "503",
                "live: storage failed\nready: storage failed\n",
            ),
            (failing("storage failed"), Ok(()), "503", "live: storage failed\nready: ok\n"),
        ] {
            assert_eq!(get_page(StubHealth { live, ready }, "/health").await, (status.to_owned(), body.to_owned()));
        }
    }

    #[tokio::test]
    async fn failed_liveness_check_returns_503_with_reason() {
        let node = StubHealth { live: Err("storage failed".to_owned()), ready: Ok(()) };
        assert_eq!(get_page(node, "/health/live").await, ("503".to_owned(), "storage failed\n".to_owned()));
    }

    struct FixedHealth;

    impl Health for FixedHealth {
        fn liveness(&self) -> Result<(), String> {
            Ok(())
        }
        fn readiness(&self) -> Result<(), String> {
            Err("the controller is not known yet".into())
        }
        fn metrics(&self) -> String {
            "highwater_up 1\n".into()
        }
    }

    #[tokio::test]
    async fn http_listener_serves_health_and_metrics() {
        let (stop, stopped) = oneshot::channel::<()>();
        let shutdown = async {
            let _ = stopped.await;
        };
        let admin = listen(FixedHealth, shutdown).await;
        let address = admin.local_addr();

        let get = |path: &'static str| async move {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            response
        };

        assert!(get("/health/live").await.starts_with("HTTP/1.1 200"));
        let ready = get("/health/ready").await;
        assert!(ready.starts_with("HTTP/1.1 503") && ready.ends_with("the controller is not known yet\n"), "{ready}");
        let metrics = get("/metrics").await;
        assert!(metrics.contains("text/plain; version=0.0.4") && metrics.ends_with("highwater_up 1\n"), "{metrics}");
        assert!(get("/console").await.starts_with("HTTP/1.1 404"));
        drop(stop);
    }
}
