//! Task supervision, re-exported from `highwater-raft`.

pub use highwater_raft::env::supervisor::{
    catch_panic as guard, panic_message as words, restart_on_panic as keep, run_critical as vital,
};

/// The test hook that makes supervised tasks panic.
#[cfg(test)]
pub mod testing {
    pub use highwater_raft::env::supervisor::testing::{kill, task_counts as guarded};
}
