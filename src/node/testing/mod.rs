//! A test kit for services that use Highwater: a whole cluster in the test's own thread, in virtual time, from one
//! seed. Programs use it as `highwater::testing`, which describes it.
//!
//! **Invariant:** nothing here runs outside of the test's thread, sleeps in real time or touches a file or a socket.

#![allow(missing_debug_implementations, reason = "the parts of a simulation hold closures and channels")]

#[cfg(feature = "archive")]
#[doc(hidden)]
pub mod bucket;
mod cluster;
#[doc(hidden)]
pub mod fuzz;
pub mod link;
#[cfg(feature = "mirror")]
#[doc(hidden)]
pub mod mirrors;
pub mod quic;
mod server;

pub use cluster::{Builder, TestCluster};
#[cfg(feature = "amqp")]
#[doc(hidden)]
pub use highwater_gateway::amqp::in_process::{AmqpDelivery, AmqpMessage, AmqpOutcome, AmqpSession};
#[doc(hidden)]
pub use highwater_gateway::kafka::in_process::{KafkaConnection, KafkaError};
#[cfg(feature = "rocketmq")]
pub use highwater_gateway::rocketmq::remoting::in_process::{RocketmqConnection, RocketmqError};
pub use highwater_raft::testing::disk::SimDisk;
pub use server::Outage;
#[doc(hidden)]
pub use server::Server;

/// Whether the same seed gives the same run in this build.
pub const REPLAYS: bool = cfg!(tokio_unstable);

/// Instructions for enabling [`REPLAYS`] in a build that lacks it.
pub const HOW_TO_REPLAY: &str = "tokio's scheduler cannot be seeded without `--cfg tokio_unstable`; add \
    `[build]\nrustflags = [\"--cfg\", \"tokio_unstable\"]` to .cargo/config.toml and unset RUSTFLAGS, which would \
    override it";

/// Builds a runtime with a paused clock and, with [`REPLAYS`], a seeded scheduler.
///
/// # Errors
/// If the runtime cannot be built.
pub fn runtime(seed: u64) -> std::io::Result<tokio::runtime::Runtime> {
    runtime_builder(seed).build()
}

/// Returns the settings of [`runtime`].
#[doc(hidden)]
pub fn runtime_builder(seed: u64) -> tokio::runtime::Builder {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
    #[cfg(not(tokio_unstable))]
    let _ = seed;
    builder
}
