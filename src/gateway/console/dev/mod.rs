//! The console of `highwater dev`, which runs in the supervisor as an anonymous client of its cluster. Until its first
//! request it does not connect, and until a page is opened it creates nothing.

mod ledger;
mod traffic;

use super::{
    Access, Console,
    error::{Error, Result},
    history::Recorder,
    model::{DevView, KillNode, Nothing, SetDemo},
    operations::{Operations, check_confirmed},
    serve_on_thread,
    sessions::new_secret,
};
use crate::tcp::Tls;
use axum::http::StatusCode;
use highwater_broker::runtime::Env;
use highwater_client::{Client, TokioHost};
use ledger::Ledger;
use parking_lot::Mutex;
use std::{
    io,
    net::TcpListener,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::{OnceCell, mpsc, oneshot, watch};

/// The id of a node to kill, with the sender of whether it was running.
type Kill = (u32, oneshot::Sender<bool>);

/// Serves the console of the cluster that `cluster_file` describes, until the returned receiver is dropped. The caller
/// kills the nodes that it receives.
pub fn serve_dev(socket: TcpListener, cluster_file: &Path, starts_demo: bool) -> io::Result<mpsc::Receiver<Kill>> {
    let (kills, receiver) = mpsc::channel(8);
    let env = Env::real();
    let demo = Demo { env: env.clone(), kills, is_running: watch::Sender::new(None), ledger: Mutex::default() };
    let dev = Arc::new(Dev {
        cluster_file: cluster_file.into(),
        csrf_token: new_secret(),
        demo: Arc::new(demo),
        operations: OnceCell::new(),
    });

    let router = Console::router(Access::Dev(dev.clone()), Vec::new());
    let run = async move {
        if starts_demo && let Err(error) = dev.operations(true).await {
            dev.demo.ledger.lock().problem = Some(error.message);
        }
        dev.demo.kills.closed().await;
    };
    serve_on_thread(&env, socket, Tls::off(), router, run)?;
    Ok(receiver)
}

pub(super) struct Dev {
    cluster_file: PathBuf,
    pub(super) csrf_token: String,
    demo: Arc<Demo>,
    operations: OnceCell<Operations>,
}

/// The state of the demo traffic.
pub(super) struct Demo {
    env: Env,
    kills: mpsc::Sender<Kill>,
    /// `None` until the traffic is first started or paused.
    is_running: watch::Sender<Option<bool>>,
    ledger: Mutex<Ledger>,
}

impl Dev {
    /// Returns the operations. With `starts_demo`, the traffic starts unless the user has paused it.
    pub(super) async fn operations(&self, starts_demo: bool) -> Result<Operations> {
        let operations = self.operations.get_or_try_init(|| self.start()).await?;
        if starts_demo && self.demo.is_running.borrow().is_none() {
            self.demo.is_running.send_replace(Some(true));
        }
        Ok(operations.clone())
    }

    async fn start(&self) -> Result<Operations> {
        let env = self.demo.env.clone();
        let builder = Client::builder().name("console").host(Arc::new(TokioHost::current()));
        let client = builder.connect_to(&self.cluster_file).await?;
        let recorder = Arc::new(Recorder::default());
        let mut operations = Operations::new(client.clone(), env.clone(), recorder.clone());
        operations.demo = Some(self.demo.clone());

        let admin = client.admin();
        env.spawn(traffic::run(self.demo.clone(), client, operations.clone()));
        self.demo.env.spawn(async move {
            let totals = recorder.run(|timeout| admin.statistics(timeout), env.clone());
            tokio::join!(totals, recorder.activity.run(|timeout| admin.activity(timeout), env));
        });
        Ok(operations)
    }
}

impl Operations {
    fn demo(&self) -> Result<&Demo> {
        self.demo
            .as_deref()
            .ok_or_else(|| Error::not_found("this exists only in `highwater dev`", "run `highwater dev`"))
    }

    pub(crate) async fn dev(&self, _: Nothing) -> Result<DevView> {
        let demo = self.demo()?;
        Ok(DevView {
            is_running: *demo.is_running.borrow() == Some(true),
            topic: traffic::ORDERS.into(),
            queue_topic: traffic::EMAILS.into(),
            queue: traffic::MAILER.into(),
            ..demo.ledger.lock().view()
        })
    }

    pub(crate) async fn set_demo(&self, input: SetDemo) -> Result<DevView> {
        self.demo()?.is_running.send_replace(Some(input.running));
        self.dev(Nothing {}).await
    }

    pub(crate) async fn kill_node(&self, input: KillNode) -> Result<DevView> {
        let demo = self.demo()?;
        check_confirmed(Some(&input.confirm), &input.node.to_string())?;

        let (result, was_running) = oneshot::channel();
        let _ = demo.kills.send((input.node, result)).await;
        if was_running.await != Ok(true) {
            let message = format!("node {} is not running", input.node);
            return Err(Error::new(StatusCode::CONFLICT, "conflict", message, "choose a node that is alive"));
        }
        demo.ledger.lock().record_kill(input.node, demo.env.now_ms());
        self.dev(Nothing {}).await
    }
}
