//! The rules of transactions, as pure state that other state machines embed. See `docs/internals/transactions.md`.
//!
//! [`machine::Coordinator`] decides each transaction, inside a consumer group coordinator. [`machine::Participant`]
//! tracks the transactions that are open in a partition or a consumer group coordinator.

pub mod machine;
