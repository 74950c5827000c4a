//! The vocabulary that clients and nodes share. Programs use it through the `highwater` crate.
//!
//! **Owns:** names and ids ([`types`]), [`limits`], record batches ([`batch`]), [`filter`]s, the messages of the native
//! protocol ([`api`]) and their frames ([`wire`]), [`tls`], [`sasl`], and the public [`Error`].
//!
//! **May use:** no other crate of `src/`. With the feature `node` it uses `highwater-raft`, for that crate's clock, ids
//! and errors.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]

pub mod advice;
pub mod api;
pub mod batch;
#[cfg(feature = "net")]
pub mod clock;
mod construct;
pub mod copy;
pub mod error;
pub mod filter;
pub mod limits;
mod released;
#[cfg(feature = "net")]
pub mod sasl;
#[cfg(feature = "net")]
pub mod tls;
pub mod types;
pub mod wire;

pub use error::{Error, ErrorKind, Result};
