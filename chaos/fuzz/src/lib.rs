//! Code shared by the libFuzzer entry points.

use highwater::testing::fuzz;
use std::sync::OnceLock;

/// Runs this process's fuzz target, which is looked up once.
pub fn run(name: &str, data: &[u8]) {
    static TARGET: OnceLock<fuzz::Target> = OnceLock::new();
    (TARGET.get_or_init(|| fuzz::target(name)).run)(data);
}
