//! The web console of a `dev` cluster. The supervisor serves it, so that it outlives every node. It needs no login, and
//! therefore listens only on loopback, whatever `--bind` says.

use anyhow::Context as _;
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
    socket: Option<TcpListener>,
    /// The ids of the nodes to kill, each with the sender of the result.
    kills: Option<mpsc::Receiver<(u32, oneshot::Sender<bool>)>>,
}

impl Console {
    /// Takes the console's port.
    pub(super) fn bind(options: &ConsoleOptions, first_port: u16) -> anyhow::Result<Self> {
        if !cfg!(feature = "console") && (options.demo || options.console_port.is_some()) {
            anyhow::bail!("this build has no console; enable the Cargo feature `console`");
        }

        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let socket = match options.console_port {
            _ if options.no_console || !cfg!(feature = "console") => None,
            Some(port) => Some(bind(port).with_context(|| {
                format!("failed to listen on 127.0.0.1:{port}; choose another port with --console-port")
            })?),
            None => Some(bind(first_port.saturating_add(PORT_OFFSET)).or_else(|_| bind(0))?),
        };
        Ok(Self { socket, kills: None })
    }

    /// Starts to serve the cluster that `cluster_file` describes. Returns the console's paragraph of the banner.
    #[cfg_attr(not(feature = "console"), expect(unused_variables))]
    pub(super) fn serve(&mut self, options: &ConsoleOptions, cluster_file: &Path) -> anyhow::Result<String> {
        let Some(socket) = self.socket.take() else { return Ok(String::new()) };
        let address = socket.local_addr()?;
        #[cfg(feature = "console")]
        {
            self.kills = Some(crate::gateway::console::serve_dev(socket, cluster_file, options.demo)?);
        }
        Ok(format!("\n\nConsole: http://{address}/"))
    }

    /// Passes the nodes that the console wants killed to `kill`, which returns whether the node was running.
    pub(super) fn serve_kills(&mut self, mut kill: impl FnMut(u32) -> bool) {
        while let Some((node, result)) = self.kills.as_mut().and_then(|kills| kills.try_recv().ok()) {
            let _ = result.send(kill(node));
        }
    }
}
