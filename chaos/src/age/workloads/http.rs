//! A client of the HTTP API.

use super::{Life, topic};
use anyhow::{Context as _, Result, ensure};
use highwater::{NewTopic, TopicName};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

const TOPIC: TopicName = topic("http-jobs");

/// Sends the only request of a connection. `route` is the method and the path, such as `GET /topics`.
async fn call(mut stream: DuplexStream, token: &str, route: &str, body: Value) -> Result<Value> {
    let route = route.replacen(' ', " /api/v1", 1);
    let body = body.to_string();
    let request = format!(
        "{route} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await?;

    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").context("the response has no body")?;
    ensure!(head.starts_with("HTTP/1.1 200"), "{route} failed: {body}");
    Ok(serde_json::from_str(body)?)
}

/// Jobs that are produced, read, leased and acknowledged, and the lists of the console.
pub(super) async fn jobs(mut life: Life) -> Result<()> {
    let admin = life.create_topics([NewTopic::new(TOPIC)]).await?.admin();
    let token = admin.create_token(&"browser".parse()?, None, "HTTP API").await?.token;
    let connect = life.cluster.node(1).gateway().serve_console_in_memory();
    let call = async |route: &str, body| call(connect(), &token, route, body).await;
    call("PUT /queues/http-jobs/mailer", json!({})).await?;

    while life.next().await.is_some() {
        call("POST /topics/http-jobs/records", json!({ "records": [{ "value": "job" }] })).await?;
        let leased = call("POST /queues/http-jobs/mailer/acquire", json!({ "wait_ms": 20_000 })).await?;
        let receipt = leased["jobs"][0]["receipt"].as_str().context("no job was leased")?;
        call("POST /queues/http-jobs/mailer/acknowledge", json!({ "receipts": [receipt] })).await?;

        for route in ["GET /topics/http-jobs/records", "GET /topics/http-jobs", "GET /cluster"] {
            call(route, json!({})).await?;
        }
    }
    Ok(())
}
