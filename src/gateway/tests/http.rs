//! Test of the HTTP endpoints for health and metrics.

use super::*;
use crate::gateway::http::{Admin, Health};
use tokio::io::AsyncReadExt;

struct Fixed;

impl Health for Fixed {
    fn live(&self) -> Result<(), String> {
        Ok(())
    }
    fn ready(&self) -> Result<(), String> {
        Err("the controller is not known yet".into())
    }
    fn metrics(&self) -> String {
        "highwater_up 1\n".into()
    }
}

#[tokio::test]
async fn health_and_metrics_over_http() {
    let (stop, stopped) = oneshot::channel::<()>();
    let until = async {
        let _ = stopped.await;
    };
    let http = listener(ListenerKind::Http, [127, 0, 0, 1]);
    let admin = Admin::listen(&http, Arc::new(Fixed), &Env::real(), until).await.unwrap();
    let address = admin.local_addr();

    let get = |path: &'static str| async move {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    };

    assert!(get("/health/live").await.starts_with("HTTP/1.1 200"));
    let ready = get("/health/ready").await;
    assert!(ready.starts_with("HTTP/1.1 503") && ready.ends_with("the controller is not known yet\n"), "{ready}");
    let metrics = get("/metrics").await;
    assert!(metrics.contains("text/plain; version=0.0.4") && metrics.ends_with("highwater_up 1\n"), "{metrics}");
    assert!(get("/console").await.starts_with("HTTP/1.1 404"));
    drop(stop);
}
