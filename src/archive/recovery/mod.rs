//! The restore of a cluster or a topic from the bucket, and what the nodes save for it.
//!
//! In each *round*, a node stores the records that are in no object yet in [packs](crate::format::pack), and then a
//! [manifest](crate::format::manifest). So the number of requests does not grow with that of the partitions.

mod catalog;
mod positions;
mod requests;
mod restore;
mod save;
mod saved_log;
mod tails;
mod take_over;
mod verify;

pub(crate) use catalog::{Catalog, Catalogs, last_written_ms};
pub(crate) use requests::serve;
pub(crate) use restore::list;
pub(crate) use save::{SavedRevisions, save_periodically};
pub(crate) use saved_log::SavedLog;
pub(crate) use tails::{end_transactions, find_in_packs};
pub(crate) use verify::verify_saved;
