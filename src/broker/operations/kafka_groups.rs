//! Requests of Kafka's consumer protocol (KIP-848) and of the members of its share groups: their limits, rights and
//! regular expressions.

use super::{COMMAND_TIMEOUT, OFFSETS_TOPIC};
use crate::{
    Broker,
    consumer_group::{
        classic::{GroupError, MemberIdentity},
        kafka::{GroupDescription, GroupType, HeartbeatResponse, KafkaHeartbeat, MemberUpdate},
    },
};
use highwater_protocol::{
    api::{Code, Refused},
    limits,
    types::{GroupName, TopicName, security::Operation},
};
use regex_lite::{Regex, RegexBuilder};
use std::collections::BTreeSet;

/// Longest heartbeat interval of a member that waits for partitions, in milliseconds.
const WAITING_HEARTBEAT_INTERVAL_MS: u32 = 500;
/// Limit on the size of a compiled regular expression, in bytes. The cost of a match is proportional to that size.
const PATTERN_PROGRAM_BYTES_MAX: usize = 256 << 10;

impl Broker {
    /// Handles a member's heartbeat, and returns the time until its next one, in milliseconds. Requires `Read` on the
    /// group and `Describe` on the topics that it names; a regular expression matches only such topics.
    pub async fn kafka_heartbeat(
        &self,
        mut heartbeat: KafkaHeartbeat,
    ) -> Result<Result<(MemberUpdate, u32), GroupError>, Refused> {
        self.check(Operation::Read, (&heartbeat.group).into())?;
        heartbeat.names.iter().flatten().try_for_each(|topic| self.check(Operation::Describe, topic.into()))?;
        check_size(&heartbeat)?;
        self.controller.ensure_feature_level(GroupType::FEATURE_LEVEL, COMMAND_TIMEOUT).await?;

        let (interval_ms, timeout_ms) = self.settings_of_group(&heartbeat.group).timing_ms(heartbeat.group_type);
        heartbeat.session_timeout_ms = timeout_ms;
        let is_join = heartbeat.epoch == KafkaHeartbeat::JOIN;
        if is_join {
            let caller = self.caller();
            heartbeat.client_id = caller.client.chars().take(limits::GROUP_CLIENT_ID_BYTES_MAX).collect();
            heartbeat.client_host = format!("/{}", caller.address.rsplit_once(':').map_or("", |(host, _)| host));
        }

        // The coordinator asks only for a heartbeat that has no matched topics, so there are at most two rounds.
        let mut pattern = heartbeat.pattern.clone();
        loop {
            let version = self.controller.with_metadata(|metadata| metadata.version);
            if let Some(pattern) = pattern {
                match self.match_topics(pattern).await {
                    Ok(matched) => heartbeat.matched = Some(matched),
                    Err(error) => return Ok(Err(error)),
                }
                check_size(&heartbeat)?;
            }

            match self.groups.kafka_heartbeat(heartbeat.clone(), version).await? {
                Ok(HeartbeatResponse::MatchPattern(stored)) => pattern = Some(stored),
                Ok(HeartbeatResponse::Accepted(update)) => {
                    let is_waiting = update.is_waiting || (is_join && update.assignment.iter().all(Vec::is_empty));
                    let limit_ms = if is_waiting { WAITING_HEARTBEAT_INTERVAL_MS } else { u32::MAX };
                    return Ok(Ok((update, interval_ms.min(limit_ms))));
                }
                Err(error) => return Ok(Err(error)),
            }
        }
    }

    /// Returns the topics that the caller may describe and whose whole names match `pattern`.
    async fn match_topics(&self, pattern: String) -> Result<BTreeSet<TopicName>, GroupError> {
        if pattern.is_empty() {
            return Ok(BTreeSet::new());
        }

        let metadata = self.controller.metadata();
        let find = move || {
            let regex = compile(&pattern)?;
            let mut matched = BTreeSet::new();
            matched.extend(metadata.topics.keys().filter(|name| regex.is_match(name.as_str())).cloned());
            matched.extend(regex.is_match(OFFSETS_TOPIC).then(|| TopicName::from_static(OFFSETS_TOPIC)));
            Ok::<_, GroupError>(matched)
        };
        let mut matched = self.env.compute(find).await?;
        matched.retain(|topic| self.may(Operation::Describe, topic.into()));
        Ok(matched)
    }

    /// Checks the epoch that a member states when it fetches offsets; requires `Describe` on the group.
    pub async fn check_member_epoch(&self, identity: MemberIdentity) -> Result<Result<(), GroupError>, Refused> {
        self.check(Operation::Describe, (&identity.group).into())?;
        self.groups.check_member_epoch(identity).await
    }

    /// Describes a group if it has this type. Requires `Describe` on it, and on the topics of its members.
    pub async fn describe_kafka_group(
        &self,
        group: GroupName,
        group_type: GroupType,
    ) -> Result<Option<GroupDescription>, Refused> {
        self.check(Operation::Describe, (&group).into())?;
        let described = self.groups.describe_kafka(group).await?.filter(|it| it.group_type == group_type);

        // The error does not name the topic.
        if !described.iter().flat_map(GroupDescription::topics).all(|it| self.may(Operation::Describe, it.into())) {
            let message = "the group has topics that the client may not describe; ask an administrator for an ACL";
            return Err(Refused::with_error_code(highwater_protocol::api::ErrorCode::TOPIC_DENIED, message));
        }
        Ok(described)
    }
}

/// Compiles a regular expression that a Kafka client sent, within a size limit.
pub fn compile(pattern: &str) -> Result<Regex, GroupError> {
    let build = |pattern: &str| {
        let built = RegexBuilder::new(pattern).size_limit(PATTERN_PROGRAM_BYTES_MAX).build();
        built.map_err(|error| GroupError::InvalidPattern(error.to_string()))
    };
    let pattern = translate(pattern);
    // By itself first, so that unbalanced parentheses cannot pair up with the added ones.
    build(&pattern)?;
    build(&format!("^(?:{pattern})$"))
}

/// Rewrites syntax that Kafka accepts and `regex_lite` does not: `\Q…\E`, which Java's `Pattern.quote` produces, and a
/// hyphen after a class, as in `[\w-.]`.
fn translate(pattern: &str) -> String {
    let mut translated = String::new();
    let mut rest = pattern;
    while let Some((before, after)) = rest.split_once('\\') {
        translated.push_str(before);
        let mut chars = after.chars();
        let escaped = chars.next();
        rest = chars.as_str();

        if escaped == Some('Q') {
            let (quoted, after) = rest.split_once("\\E").unwrap_or((rest, ""));
            translated.push_str(&regex_lite::escape(quoted));
            rest = after;
        } else {
            translated.push('\\');
            translated.extend(escaped);
            if matches!(escaped, Some('d' | 's' | 'w')) && rest.starts_with('-') {
                translated.push('\\');
            }
        }
    }
    translated.push_str(rest);
    translated
}

fn check_size(heartbeat: &KafkaHeartbeat) -> Result<(), Refused> {
    let bytes = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    let topics = heartbeat.names.iter().chain(&heartbeat.matched).map(BTreeSet::len).sum();
    let owned = heartbeat.owned.as_ref().map_or(0, BTreeSet::len);
    let sizes = [
        ("bytes in its member id", heartbeat.id.len(), limits::GROUP_CLIENT_ID_BYTES_MAX),
        ("bytes in its instance id", bytes(&heartbeat.instance_id), limits::GROUP_CLIENT_ID_BYTES_MAX),
        ("bytes in its rack id", bytes(&heartbeat.rack), limits::GROUP_CLIENT_ID_BYTES_MAX),
        ("bytes in its regular expression", bytes(&heartbeat.pattern), limits::GROUP_TEXT_BYTES_MAX),
        ("topics", topics, limits::TOPICS_PER_KAFKA_MEMBER_MAX),
        ("partitions", owned, limits::PARTITIONS_PER_KAFKA_MEMBER_MAX),
    ];
    match sizes.into_iter().find(|(_, size, limit)| size > limit) {
        Some((what, size, limit)) => {
            Err(Refused::new(Code::BadRequest, format!("the member has {size} {what}; use at most {limit}")))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_pattern_accepts_quoted_text_and_a_hyphen_after_a_class() {
        let matches = |pattern: &str| ["eu.a-1", "eu_a-1"].map(|name| compile(pattern).unwrap().is_match(name));
        for pattern in [r"\Qeu.\E.*", r"\Qeu.a-1", r"eu\.[\w-.]+", r"eu\.\w-\d", r"eu\..*|\\Q."] {
            assert_eq!(matches(pattern), [true, false], "{pattern}");
        }
        assert!(compile("eu\\").is_err());
    }
}
