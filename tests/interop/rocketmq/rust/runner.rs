//! Runs the cases of a Rust client concurrently. Arguments: a prefix, then the cases. A case fails by panicking.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use std::{env, thread};

use tokio::runtime::Builder;
use tokio::time::timeout;

/// Without optimization, the futures of `rocketmq-client-rust` overflow the default stack.
const STACK_BYTES: usize = 64 << 20;

/// Calls `case` with the name and the topic of each case.
pub fn run(case: impl AsyncFn(&str, &str) + Sync) {
    let runtime = Builder::new_multi_thread().enable_all().thread_stack_size(STACK_BYTES).build().unwrap();
    let prefix = env::args().nth(1).unwrap();
    let report = |name: String| {
        let topic = format!("{prefix}-{name}");
        let limit = if name == "failover" { Duration::MAX } else { Duration::from_secs(150) };
        let attempt = || runtime.block_on(async { timeout(limit, case(&name, &topic)).await.unwrap() });
        match catch_unwind(AssertUnwindSafe(attempt)) {
            Ok(()) => println!("case {name} ok"),
            Err(_) => println!("case {name} FAILED panicked"),
        }
    };

    thread::scope(|scope| {
        for name in env::args().skip(2) {
            thread::Builder::new()
                .name(name.clone())
                .stack_size(STACK_BYTES)
                .spawn_scoped(scope, || report(name))
                .unwrap();
        }
    });
    runtime.shutdown_background();
}

/// Makes an attempt five times a second, and prints the event after each success.
pub async fn repeat<T, E: std::fmt::Debug>(event: &str, attempt: impl AsyncFn(u32) -> Result<T, E>) {
    for number in 0..=u32::MAX {
        match attempt(number).await {
            Ok(_) => println!("{event} {number}"),
            Err(error) => eprintln!("{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
