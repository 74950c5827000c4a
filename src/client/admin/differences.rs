//! The settings in which an existing topic or queue differs from the description that was to create it.

use crate::{AdminError, RequestError};
use highwater_protocol::{
    api::{Code, Refused},
    types::{
        QueueConfig,
        queue_options::split_queue,
        queue_table::{Purpose, QUEUE_OPTIONS},
    },
};
use std::fmt::Display;

#[derive(Default)]
pub(crate) struct Differences(Vec<String>);

impl Differences {
    pub(crate) fn compare<T: PartialEq + Display>(&mut self, name: &str, existing: Option<T>, wanted: Option<T>) {
        if existing != wanted {
            let [existing, wanted] =
                [existing, wanted].map(|value| value.map_or("unset".into(), |set| set.to_string()));
            self.0.push(format!("{name} is {existing}, not {wanted}"));
        }
    }

    /// Compares the options that decide how a queue delivers its records.
    pub(crate) fn compare_queue(&mut self, prefix: &str, existing: &QueueConfig, wanted: &QueueConfig) {
        let [existing, wanted] = [existing, wanted].map(|config| split_queue(&config.to_string()));
        for option in
            QUEUE_OPTIONS.iter().filter(|option| option.purpose == Purpose::Delivery).map(|option| option.name)
        {
            self.compare(&format!("{prefix}{option}"), existing.get(option), wanted.get(option));
        }
    }

    /// Fails if there are differences and the settings must match; otherwise logs them.
    pub(crate) fn report(self, subject: &str, must_match: bool) -> Result<Vec<String>, AdminError> {
        if !self.0.is_empty() {
            let message = format!("{subject} exists with other settings: {}", self.0.join("; "));
            if must_match {
                return Err(RequestError::Refused { refused: Refused::new(Code::BadSetting, message) }.into());
            }
            tracing::warn!("{message}; change them with `highwater topic alter`");
        }
        Ok(self.0)
    }
}
