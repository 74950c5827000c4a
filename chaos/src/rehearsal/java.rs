//! The process with the Java clients of Kafka, RocketMQ and JMS, from `tests/rehearsal/Clients.java`.
//!
//! It prints a line `[WORKLOAD, PROCESS, EVENT]` of JSON for each event of the checker. After a line of input it stops
//! its producers, and prints `stopped`; its consumers continue.

use super::{
    Rehearsal,
    cluster::{isolated_command, open_log},
    ports::Port,
};
use anyhow::{Context as _, bail};
use std::{path::Path, process::Stdio, rc::Rc};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

const OPTIONS: [&str; 5] = [
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-Xmx256m",
    "-Duser.home=.",
    // Without the domain, RocketMQ's client could ask a host on the internet for a name server.
    "-Drocketmq.namesrv.domain=localhost",
];

/// Runs the clients until the future is dropped. After a switchover, it kills them and starts them on the new primary.
pub(super) async fn run(rehearsal: Rc<Rehearsal>) -> anyhow::Result<()> {
    let log = rehearsal.dir.join("java.log");
    loop {
        run_until_switchover(&rehearsal, &log)
            .await
            .with_context(|| format!("the Java clients failed; see {log:?}"))?;
    }
}

async fn run_until_switchover(rehearsal: &Rehearsal, log: &Path) -> anyhow::Result<()> {
    let switchovers = rehearsal.switchovers.get();
    let cluster = rehearsal.primary();
    let mut command = isolated_command(Path::new("java"), &rehearsal.dir);
    command.args(OPTIONS).args(["-cp", &rehearsal.class_path, "Clients", &switchovers.to_string()]).arg(cluster.ca());
    command.args([Port::Kafka, Port::RocketMq, Port::Amqp].map(|port| cluster.addresses(port)));
    let mut java = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(open_log(log)?).spawn()?;

    let (mut input, output) = java.stdin.take().zip(java.stdout.take()).context("no pipes")?;
    let control = async {
        rehearsal.wait_for(|| rehearsal.is_draining.get() || rehearsal.switchovers.get() != switchovers).await;
        match rehearsal.is_draining.get() {
            true => input.write_all(b"stop\n").await,
            false => java.start_kill(),
        }
    };
    // The output is read to its end, so that the history has every send that a killed process has made.
    let read = async {
        let mut lines = BufReader::new(output).lines();
        while let Some(line) = lines.next_line().await? {
            if line == "stopped" {
                rehearsal.has_java_stopped.set(true);
                continue;
            }
            let (workload, process, event) =
                serde_json::from_str(&line).with_context(|| format!("printed {line:?}"))?;
            rehearsal.record(workload, process, event);
        }
        if rehearsal.switchovers.get() == switchovers {
            bail!("their process has exited");
        }
        Ok(())
    };
    tokio::try_join!(async { anyhow::Ok(control.await?) }, read).map(drop)
}
