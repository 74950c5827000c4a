//! The web console of a `dev` cluster. The supervisor serves it, so that it outlives every node. It needs no login, and
//! therefore listens only on loopback, whatever `--bind` says.

use anyhow::Context as _;
#[cfg(feature = "console")]
use highwater_gateway::console::serve_dev;
use std::{
    net::{Ipv4Addr, TcpListener},
    path::Path,
};
use tokio::sync::{mpsc, oneshot};

/// The distance of the console's port from the cluster's first port.
const PORT_OFFSET: u16 = 8;

/// The options of the console.
#[derive(Default, clap::Args)]
pub(super) struct ConsoleOptions {
    /// Port of the web console, on 127.0.0.1 [default: eight above --port, or any free port]
    #[arg(long, value_name = "PORT")]
    console_port: Option<u16>,
    /// Start the demo traffic now, instead of when the console is first opened
    #[arg(long)]
    demo: bool,
    /// Do not serve the web console
    #[arg(long, conflicts_with_all = ["console_port", "demo"])]
    no_console: bool,
}

/// The supervisor's end of the console.
pub(super) struct Console {
    /// The ids of the nodes to kill, each with the sender of the result.
    kills: Option<mpsc::Receiver<(u32, oneshot::Sender<bool>)>>,
}

impl Console {
    /// Serves the cluster that `cluster_file` describes, and returns the console's paragraph of the banner too. Call it
    /// when the nodes are ready, since their listeners take precedence over the console's default port.
    pub(super) fn start(
        options: &ConsoleOptions,
        first_port: u16,
        cluster_file: &Path,
    ) -> anyhow::Result<(Self, String)> {
        let is_requested = options.demo || options.console_port.is_some();
        if options.no_console || !(cfg!(feature = "console") || is_requested) {
            return Ok((Self { kills: None }, String::new()));
        }

        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let socket = match options.console_port {
            Some(port) => bind(port).with_context(|| {
                format!("failed to listen on 127.0.0.1:{port}; choose another port with --console-port")
            })?,
            None => bind(first_port.saturating_add(PORT_OFFSET)).or_else(|_| bind(0))?,
        };
        let paragraph = format!("\n\nConsole: http://{}/", socket.local_addr()?);
        Ok((Self { kills: Some(serve_dev(socket, cluster_file, options.demo)?) }, paragraph))
    }

    /// Passes the nodes that the console wants killed to `kill`, which returns whether the node was running.
    pub(super) fn serve_kills(&mut self, mut kill: impl FnMut(u32) -> bool) {
        while let Some((node, result)) = self.kills.as_mut().and_then(|kills| kills.try_recv().ok()) {
            let _ = result.send(kill(node));
        }
    }
}

#[cfg(not(feature = "console"))]
fn serve_dev<Kills>(_: TcpListener, _: &Path, _: bool) -> anyhow::Result<Kills> {
    anyhow::bail!("this build has no console; enable the Cargo feature `console`")
}
