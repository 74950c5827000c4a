//! Test of the HTTP endpoints for health and metrics.

use super::*;
use highwater_gateway::http::{Admin, Health};
use tokio::io::AsyncReadExt;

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
    let http = listener(ListenerKind::Http, [127, 0, 0, 1]);
    let admin = Admin::listen(&http, Arc::new(FixedHealth), &Env::real(), shutdown).await.unwrap();
    let address = admin.local_addr();

    let get = |path: &'static str| async move {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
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
