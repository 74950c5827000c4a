//! `SystemTime` and `Duration` for the fields of records and backups that hold milliseconds.

use super::{BackupSummary, Delivery};
use highwater_protocol::types::{EXPIRY_HEADER, SCHEDULE_HEADER, time_from_ms};
use std::time::SystemTime;

impl Delivery {
    /// Returns the time for which the record was [scheduled](super::Record::scheduled).
    pub fn due_time(&self) -> Option<SystemTime> {
        self.header_text(SCHEDULE_HEADER)?.parse().ok().map(time_from_ms)
    }

    /// Returns the time at which the record [expires](super::Record::expires).
    pub fn expiry_time(&self) -> Option<SystemTime> {
        self.header_text(EXPIRY_HEADER)?.parse().ok().map(time_from_ms)
    }
}

impl BackupSummary {
    /// Returns the time at which the backup began.
    pub fn created(&self) -> SystemTime {
        time_from_ms(self.created_ms)
    }
}
