//! Work queues: each record of a topic is leased to one worker of a group, until it is settled.
//!
//! | module | job | runs in |
//! |---|---|---|
//! | `machine` | the replicated state of every record | every replica's state machine |
//! | `leader` | serves workers' requests, which `requests` defines | the leader's actor |
//! | `leases` | who holds which record, and until when | the leader's actor |
//! | `backlog` | which record is next: order, priorities, filters | the leader's actor |
//! | `retries` | which deliveries count as failures, and when a record is retried | the leader's actor |
//! | `records` | reads and scans records | workers' requests |
//! | `scheduling` | finds the scheduled records that are due | a task of the leader's node |
//! | `expiry`, `hold` | what expires without a worker, and what retention keeps | a task of the leader's node |
//! | `dead_letters`, `history` | the topic and the headers of dead letters | a task of the leader's node |
//! | `forwarding` | moves dead letters and due records to their topics, exactly once | a task of the leader's node |
//!
//! A queue shares its partition's log and actor, so this module and `partition` use each other.

mod backlog;
pub(crate) mod dead_letters;
mod expiry;
pub mod forwarding;
pub(crate) mod history;
mod hold;
mod leader;
mod leases;
pub mod machine;
pub(crate) mod records;
mod requests;
mod retries;
pub mod scheduling;

pub(crate) use backlog::{Demand, Readable, Scan};
pub(crate) use expiry::ExpiryTimes;
pub(crate) use leader::{CompletedProposal, LeaderQueues, PendingProposal, Replica};
pub use requests::{Availability, DescribeRequest, LeaseGrant, Watch};
pub(crate) use requests::{LeaseRequest, Renewal, Request, Requester};
