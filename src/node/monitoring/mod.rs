//! What a node observes about itself, and reports as status, health and metrics.

mod activity;
pub(crate) mod catch_up;
pub(crate) mod disk_monitor;
pub(crate) mod health_metrics;
pub(crate) mod health_monitor;
pub(crate) mod lag;
mod problems;
pub(crate) mod progress;
pub(crate) mod queue_metrics;
pub(crate) mod status;
pub(crate) mod storage_metrics;
pub(crate) mod storage_monitor;
