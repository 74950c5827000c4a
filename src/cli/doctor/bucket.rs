//! Checks that the node can write, list, read and delete objects in its bucket.

use super::{Check, Finding, Status};
use highwater_archive::Bucket;
use highwater_broker::{config::Config, metrics::Metrics};
use highwater_protocol::clock;
use highwater_raft::env::Env;

/// Returns nothing if the config has no bucket.
pub(super) async fn check(config: &Config, env: &Env) -> Option<Finding> {
    let check = Check::new("bucket", "write, list, read, delete");
    let bucket = match Bucket::open(&config.archive, None, env, Metrics::new(config.node.id)) {
        Ok(bucket) => bucket?,
        Err(problem) => return Some(check.result(Status::Failed, "cannot be opened", problem)),
    };

    let started = clock::now();
    Some(match bucket.probe().await {
        Ok(()) => check.passed(format!("all four in {} ms", started.elapsed().as_millis())),
        Err(error) => {
            let remedy = format!(
                "{error}\nCheck that the bucket exists, and the endpoint, region and credentials in [archive]."
            );
            check.result(Status::Failed, "a request failed", remedy)
        }
    })
}
