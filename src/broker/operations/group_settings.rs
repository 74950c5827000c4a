//! The settings of Kafka's consumer groups and share groups: their definitions, and the requests about them.

use super::COMMAND_TIMEOUT;
use crate::{
    Broker,
    consumer_group::kafka::GroupType,
    controller::machine::{AlterGroupSettings, Command},
};
use highwater_protocol::{
    api::{Code, ErrorCode, Kind, Refused},
    limits,
    types::{
        GroupName, QUEUE_ATTEMPTS_MAX, QUEUE_LEASE_MS_MAX, QUEUE_LEASE_MS_MIN, TopicName, kafka_config::ConfigType,
        security::Operation,
    },
};
use std::collections::BTreeMap;

/// The definition of a group setting.
pub struct GroupSetting {
    pub name: &'static str,
    pub default: &'static str,
    values: Values,
}

/// The values that a setting accepts.
enum Values {
    Range(u64, u64),
    Boolean,
    OneOf(&'static [&'static str]),
    StartPosition,
    /// The name of a topic, or nothing.
    Topic,
}

const SESSION_MS: Values = Values::Range(limits::SESSION_GRACE_MS_MIN, limits::SESSION_GRACE_MS_MAX);
const HEARTBEAT_MS: Values = Values::Range(100, limits::SESSION_GRACE_MS_MAX);
/// Longest value of a setting, in bytes.
const VALUE_BYTES_MAX: usize = 256;

const fn define(name: &'static str, default: &'static str, values: Values) -> GroupSetting {
    GroupSetting { name, default, values }
}

const CONSUMER_HEARTBEAT: GroupSetting = define("consumer.heartbeat.interval.ms", "5000", HEARTBEAT_MS);
const CONSUMER_SESSION: GroupSetting = define("consumer.session.timeout.ms", "45000", SESSION_MS);
const SHARE_HEARTBEAT: GroupSetting = define("share.heartbeat.interval.ms", "5000", HEARTBEAT_MS);
const SHARE_SESSION: GroupSetting = define("share.session.timeout.ms", "45000", SESSION_MS);
pub(super) const DEAD_LETTER_TOPIC: GroupSetting = define("errors.deadletterqueue.topic.name", "", Values::Topic);
pub(super) const START_POSITION: GroupSetting = define("share.auto.offset.reset", "latest", Values::StartPosition);
pub(super) const DELIVERY_COUNT_LIMIT: GroupSetting =
    define("share.delivery.count.limit", "5", Values::Range(1, QUEUE_ATTEMPTS_MAX as u64));
pub(super) const ISOLATION_LEVEL: GroupSetting =
    define("share.isolation.level", "read_uncommitted", Values::OneOf(&["read_committed", "read_uncommitted"]));
pub(super) const LOCK_DURATION: GroupSetting =
    define("share.record.lock.duration.ms", "30000", Values::Range(QUEUE_LEASE_MS_MIN, QUEUE_LEASE_MS_MAX));
pub(super) const ALLOWS_RENEWAL: GroupSetting = define("share.renew.acknowledge.enable", "true", Values::Boolean);

/// All group settings. Those without a constant are only stored, since no value of theirs can harm by being ignored.
pub const GROUP_SETTINGS: &[GroupSetting] = &[
    define("consumer.assignment.interval.ms", "0", Values::Range(0, 15_000)),
    define("consumer.assignor.offload.enable", "false", Values::Boolean),
    CONSUMER_HEARTBEAT,
    CONSUMER_SESSION,
    define("errors.deadletterqueue.copy.record.enable", "true", Values::OneOf(&["true"])),
    DEAD_LETTER_TOPIC,
    define("share.assignment.interval.ms", "0", Values::Range(0, 15_000)),
    define("share.assignor.offload.enable", "false", Values::Boolean),
    START_POSITION,
    DELIVERY_COUNT_LIMIT,
    SHARE_HEARTBEAT,
    ISOLATION_LEVEL,
    define("share.partition.max.record.locks", "100000", Values::Range(1, limits::QUEUE_LEASED_MAX as u64)),
    LOCK_DURATION,
    ALLOWS_RENEWAL,
    SHARE_SESSION,
];

impl GroupSetting {
    pub fn config_type(&self) -> ConfigType {
        match self.values {
            Values::Range(..) => ConfigType::Int,
            Values::Boolean | Values::OneOf(["true"]) => ConfigType::Boolean,
            Values::OneOf(_) | Values::StartPosition | Values::Topic => ConfigType::String,
        }
    }

    /// Returns the form in which a value is stored, or what was expected instead.
    fn normalize(&self, value: &str) -> Result<String, String> {
        let value = value.trim();
        let lowercase = value.to_ascii_lowercase();
        let one_of = |choices: &[&str]| match choices.contains(&lowercase.as_str()) {
            true => Ok(lowercase.clone()),
            false => Err(choices.join(" or ")),
        };
        match self.values {
            _ if value.len() > VALUE_BYTES_MAX => Err(format!("at most {VALUE_BYTES_MAX} bytes")),
            Values::Range(min, max) => match value.parse::<u64>() {
                Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
                _ => Err(format!("a number from {min} to {max}")),
            },
            Values::Boolean => one_of(&["true", "false"]),
            Values::OneOf(choices) => one_of(choices),
            Values::StartPosition if parse_start_age_ms(value).is_some() => Ok(value.into()),
            Values::StartPosition => one_of(&["earliest", "latest"]).map_err(|it| it + ", or by_duration:PT1H30M"),
            Values::Topic if value.is_empty() => Ok(String::new()),
            Values::Topic if value.parse::<TopicName>().is_ok() && !value.starts_with("__") => Ok(value.into()),
            Values::Topic => Err("a topic name that does not begin with __".into()),
        }
    }
}

/// Parses `by_duration:` and a duration in the form of ISO 8601, such as `P1DT2H0.5S`, into milliseconds.
pub(super) fn parse_start_age_ms(value: &str) -> Option<u64> {
    let text = value.strip_prefix("by_duration:")?.to_ascii_uppercase();
    let text = text.strip_prefix('P').filter(|text| !text.is_empty() && !text.ends_with('T'))?;
    let (days, time) = text.split_once('T').unwrap_or((text, ""));

    let mut total_ms = 0_u64;
    let parts: [(&str, &[(char, u64)]); 2] =
        [(days, &[('D', 86_400_000)]), (time, &[('H', 3_600_000), ('M', 60_000), ('S', 1_000)])];
    for (mut rest, units) in parts {
        for &(unit, unit_ms) in units {
            let Some((number, after)) = rest.split_once(unit) else { continue };
            let (whole, fraction) = number.split_once('.').filter(|_| unit == 'S').unwrap_or((number, ""));
            let fraction_ms: u64 = format!("{fraction:0<3.3}").parse().ok()?;
            let ms = whole.parse::<u64>().ok()?.checked_mul(unit_ms)?.checked_add(fraction_ms)?;
            total_ms = total_ms.checked_add(ms)?;
            rest = after;
        }
        if !rest.is_empty() {
            return None;
        }
    }
    Some(total_ms)
}

/// The settings that one group has changed from their defaults.
#[derive(Clone, Debug, Default)]
pub struct GroupSettings(pub BTreeMap<String, String>);

impl GroupSettings {
    pub(super) fn text(&self, setting: &GroupSetting) -> &str {
        self.0.get(setting.name).map_or(setting.default, String::as_str)
    }

    pub(super) fn number(&self, setting: &GroupSetting) -> u32 {
        self.text(setting).parse().unwrap_or(0)
    }

    /// Returns the heartbeat interval and the session timeout of a group's members, in milliseconds.
    pub(super) fn timing_ms(&self, group_type: GroupType) -> (u32, u32) {
        match group_type {
            GroupType::Share => (self.number(&SHARE_HEARTBEAT), self.number(&SHARE_SESSION)),
            _ => (self.number(&CONSUMER_HEARTBEAT), self.number(&CONSUMER_SESSION)),
        }
    }

    /// Validates and applies changes, and leaves them in the form in which they are stored.
    fn apply(&mut self, changes: &mut [(String, Option<String>)]) -> Result<(), String> {
        for (name, value) in changes {
            let setting = GROUP_SETTINGS.iter().find(|setting| setting.name == name.as_str());
            let setting =
                setting.ok_or_else(|| format!("unknown group config {name}; describe the group's configs"))?;
            self.0.remove(name.as_str());
            if let Some(value) = value {
                let invalid = |expected| format!("invalid value for {name}; expected {expected}");
                *value = setting.normalize(value).map_err(invalid)?;
                self.0.insert(name.clone(), value.clone());
            }
        }

        for (interval, timeout) in [(CONSUMER_HEARTBEAT, CONSUMER_SESSION), (SHARE_HEARTBEAT, SHARE_SESSION)] {
            if self.number(&interval) >= self.number(&timeout) {
                return Err(format!("{} must be greater than {}", timeout.name, interval.name));
            }
        }
        Ok(())
    }
}

impl Broker {
    pub(super) fn settings_of_group(&self, group: &GroupName) -> GroupSettings {
        let settings = self.controller.with_metadata(|it| it.group_settings.by_group().get(group).cloned());
        GroupSettings(settings.unwrap_or_default())
    }

    /// Returns a group's settings, whether or not the group exists; requires `DescribeConfigs` on it.
    pub fn describe_group_settings(&self, group: &GroupName) -> Result<GroupSettings, Refused> {
        self.check(Operation::DescribeConfigs, group.into())?;
        Ok(self.settings_of_group(group))
    }

    /// Lists the groups that have settings, as far as the caller may see them.
    pub fn groups_with_settings(&self) -> Vec<GroupName> {
        let metadata = self.controller.metadata();
        let is_visible = |group: &&GroupName| self.may_list((*group).into()) || self.may_look_up((*group).into());
        metadata.group_settings.by_group().keys().filter(is_visible).cloned().collect()
    }

    /// Changes a group's settings; requires `AlterConfigs` on it, and the right to write to its dead-letter topic.
    pub async fn alter_group_settings(
        &self,
        group: GroupName,
        mut changes: Vec<(String, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), Refused> {
        let check = || self.check(Operation::AlterConfigs, (&group).into());
        self.check_with_newest_rights(Kind::AlterTopic, check).await?;

        let before = self.settings_of_group(&group);
        let mut after = before.clone();
        after.apply(&mut changes).map_err(|message| Refused::new(Code::BadSetting, message))?;
        if let Ok(target) = after.text(&DEAD_LETTER_TOPIC).parse::<TopicName>()
            && target.as_str() != before.text(&DEAD_LETTER_TOPIC)
        {
            self.check_may_forward_to(&target, true)?;
        }
        let limit = limits::GROUPS_WITH_SETTINGS_MAX;
        if before.0.is_empty()
            && !after.0.is_empty()
            && self.controller.metadata().group_settings.by_group().len() >= limit
        {
            let message = format!("{limit} groups have configs, which is the limit; delete those of unused groups");
            return Err(Refused::with_error_code(ErrorCode::LIMIT_EXCEEDED, message));
        }
        if validate_only {
            return Ok(());
        }

        self.controller.ensure_feature_level(GroupType::FEATURE_LEVEL, COMMAND_TIMEOUT).await?;
        let operation = format!("set the configs of consumer group {group} to {:?}", after.0);
        let command = Command::AlterGroupSettings(AlterGroupSettings { group, changes });
        self.audited(vec![operation], self.execute_command(command)).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_position_by_duration_is_parsed_as_iso_8601() {
        let parse = |text: &str| parse_start_age_ms(&format!("by_duration:{text}"));
        let valid = ["PT0S", "P2D", "pt1h30m", "P1DT0.25S"].map(parse);
        assert_eq!(valid, [0, 172_800_000, 5_400_000, 86_400_250].map(Some));
        for text in ["", "P", "PT", "P1H", "PT1S1M", "PT-1S", "PT1.5H", "1h", "P99999999999999999D"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn default_of_every_group_setting_is_a_valid_value() {
        for setting in GROUP_SETTINGS {
            assert_eq!(setting.normalize(setting.default).as_deref(), Ok(setting.default), "{}", setting.name);
        }
    }
}
