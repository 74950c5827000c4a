//! Reads a topics file, and reports every problem that needs no cluster with its line and key.

use super::toml_key;
use highwater_protocol::{
    Error, ErrorKind,
    advice::Advice as _,
    filter::Filter,
    types::{
        GroupName, RESTORE_SETTING, TopicName,
        queue_options::{is_option_separator, normalize_option, parse_queue_options},
        queue_table::{FILTER, Purpose, QueueOption},
        roles::{PROTOCOL_OPTION, ROLE_SETTING},
        settings::{is_queue_setting, normalize_setting, stored_value},
        text::{decode_text, describe_lookalike},
    },
};
use std::path::Path;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

const TOPIC_KEYS: [&str; 4] = ["partitions", "replication_factor", "settings", "queues"];

/// The place of a key in the file.
#[derive(Clone, Debug, Default)]
pub(super) struct Place {
    line: usize,
    /// The key's dotted path.
    key: String,
}

/// A key with its value.
#[derive(Clone, Debug)]
pub(super) struct Entry<T> {
    pub(super) name: String,
    pub(super) value: T,
    pub(super) place: Place,
}

/// What the file states about one topic.
#[derive(Clone, Debug)]
pub(super) struct FileTopic {
    pub(super) name: TopicName,
    pub(super) place: Place,
    pub(super) partitions: Option<Entry<u32>>,
    pub(super) replication_factor: Option<Entry<u32>>,
    /// The settings, with their values in the form in which a cluster stores them.
    pub(super) settings: Vec<Entry<String>>,
    /// The queues with their options. An empty value stands for the default.
    pub(super) queues: Vec<Entry<Vec<Entry<String>>>>,
}

impl FileTopic {
    /// Removes the topic's role and the protocols of its queues. Returns whether it had any.
    pub(super) fn remove_roles(&mut self) -> bool {
        let remove =
            |entries: &mut Vec<Entry<String>>, name| entries.extract_if(.., |entry| entry.name == name).count();
        let protocols: usize = self.queues.iter_mut().map(|queue| remove(&mut queue.value, PROTOCOL_OPTION)).sum();
        protocols + remove(&mut self.settings, ROLE_SETTING) > 0
    }
}

/// A parsed topics file. Its other problems appear only when it is compared with a cluster.
#[derive(Debug)]
pub struct TopicsFile {
    pub(super) name: String,
    pub(super) topics: Vec<FileTopic>,
    /// The settings that new topics get, unless they inherit the same values.
    pub(super) defaults: Vec<Entry<String>>,
}

/// The problems of a file.
#[derive(Default)]
pub(super) struct Problems(Vec<(Place, String)>);

impl Problems {
    pub(super) fn add(&mut self, place: &Place, message: impl ToString) {
        self.0.push((place.clone(), message.to_string()));
    }

    /// Fails with all problems, in the order of their lines, if there are any.
    pub(super) fn check(mut self, file: &str) -> highwater_protocol::Result<()> {
        self.0.sort_by_key(|(place, _)| place.line);
        let describe = |(Place { line, key }, message): &(Place, String)| match key.is_empty() {
            true => format!("\n{file}:{line}: {message}"),
            false => format!("\n{file}:{line}: {key}: {message}"),
        };
        let problems: String = self.0.iter().map(describe).collect();
        match problems.is_empty() {
            true => Ok(()),
            false => Err(invalid(format!("{file} is invalid; nothing was changed{problems}"))),
        }
    }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message).with_advice("correct the file")
}

impl TopicsFile {
    /// Reads and parses a file.
    ///
    /// # Errors
    /// [`ErrorKind::Io`], or those of [`parse`](Self::parse).
    pub fn read(path: impl AsRef<Path>) -> highwater_protocol::Result<Self> {
        let name = path.as_ref().display().to_string();
        let unreadable = |error| Error::new(ErrorKind::Io, format!("failed to read {name}")).with_source(error);
        Self::parse(&std::fs::read(&path).map_err(unreadable)?, &name)
    }

    /// Parses the contents of a file, which errors call `name`.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`], with the line and key of every problem.
    pub fn parse(bytes: &[u8], name: &str) -> highwater_protocol::Result<Self> {
        let text = decode_text(bytes).map_err(|(line, message)| match line {
            Some(line) => invalid(format!("{name}:{line}: {message}")),
            None => invalid(format!("{name}: {message}")),
        })?;
        // Even the export of a cluster without topics has a comment.
        if text.trim_start_matches('\u{feff}').trim().is_empty() {
            return Err(invalid(format!("{name} is empty; check the command that wrote it")));
        }

        let line_ends = text.match_indices('\n').map(|(position, _)| position).collect();
        let mut parser = Parser { line_ends, problems: Problems::default() };

        let mut defaults = Vec::new();
        let topics = match DeTable::parse(text) {
            Ok(root) => parser.root(root.get_ref(), &mut defaults),
            Err(error) => {
                let position = error.span().map_or(0, |span| span.start);
                let place = Place { line: parser.line_at(position), key: String::new() };
                let is_fence = text.lines().nth(place.line - 1).is_some_and(|line| line.starts_with("```"));
                let fence = is_fence.then(|| "; remove the Markdown code fence".to_owned());
                let hint = fence.or_else(|| describe_lookalike(text, position)).unwrap_or_default();
                parser.problems.add(&place, format!("{}{hint}", error.message().trim_end()));
                Vec::new()
            }
        };
        parser.problems.check(name)?;
        Ok(Self { name: name.to_owned(), topics, defaults })
    }
}

struct Parser {
    /// The byte positions of the line breaks.
    line_ends: Vec<usize>,
    problems: Problems,
}

type Item<'t, 'i> = Entry<&'t DeValue<'i>>;

impl Parser {
    fn line_at(&self, position: usize) -> usize {
        1 + self.line_ends.partition_point(|end| *end < position)
    }

    fn items<'t, 'i>(&self, table: &'t DeTable<'i>, parent: &Place) -> Vec<Item<'t, 'i>> {
        let separator = if parent.key.is_empty() { "" } else { "." };
        let mut items = Vec::new();
        for (key, value) in table {
            let name = key.get_ref().to_string();
            let path = format!("{}{separator}{}", parent.key, toml_key(&name));
            let place = Place { line: self.line_at(key.span().start), key: path };
            items.push(Entry { name, value: Spanned::get_ref(value), place });
        }
        items
    }

    /// Returns the items of a value that must be a table.
    fn table<'t, 'i>(&mut self, item: &Item<'t, 'i>) -> Vec<Item<'t, 'i>> {
        match item.value.as_table() {
            Some(table) => self.items(table, &item.place),
            None => {
                self.problems.add(&item.place, format!("expected a table, found {}", item.value.type_str()));
                Vec::new()
            }
        }
    }

    fn unknown_key(&mut self, item: &Item<'_, '_>, known: &[&str]) {
        let similar = known.iter().find(|known| strsim::damerau_levenshtein(&item.name.to_lowercase(), known) <= 2);
        let advice = match similar {
            Some(similar) => format!("did you mean {similar}?"),
            None if item.value.is_table() && item.place.key.starts_with("topics.") => {
                format!("use {}, and put a name that has a dot in quotes", known.join(", "))
            }
            None => format!("use {}", known.join(", ")),
        };
        self.problems.add(&item.place, format!("unknown key; {advice}"));
    }

    fn root(&mut self, root: &DeTable<'_>, defaults: &mut Vec<Entry<String>>) -> Vec<FileTopic> {
        let mut topics = Vec::new();
        for item in self.items(root, &Place::default()) {
            if item.name == "defaults" {
                self.settings(&item, "", defaults);
                continue;
            }
            if item.name != "topics" {
                self.unknown_key(&item, &["topics", "defaults"]);
                continue;
            }
            for topic in self.table(&item) {
                match topic.name.parse() {
                    Ok(name) => topics.push(self.topic(name, &topic)),
                    Err(error) => self.problems.add(&topic.place, error),
                }
            }
        }
        topics
    }

    fn topic(&mut self, name: TopicName, table: &Item<'_, '_>) -> FileTopic {
        let mut topic = FileTopic {
            name,
            place: table.place.clone(),
            partitions: None,
            replication_factor: None,
            settings: Vec::new(),
            queues: Vec::new(),
        };
        for item in self.table(table) {
            match item.name.as_str() {
                "partitions" => topic.partitions = self.convert(&item, to_count(item.value)),
                "replication_factor" => topic.replication_factor = self.convert(&item, to_count(item.value)),
                "settings" => self.settings(&item, "", &mut topic.settings),
                "queues" => {
                    for queue in self.table(&item) {
                        topic.queues.extend(self.queue(&queue));
                    }
                }
                _ => self.unknown_key(&item, &TOPIC_KEYS),
            }
        }
        topic
    }

    /// Collects settings. TOML reads a name that has dots but no quotes as nested tables.
    fn settings(&mut self, table: &Item<'_, '_>, prefix: &str, settings: &mut Vec<Entry<String>>) {
        for mut item in self.table(table) {
            item.name.insert_str(0, prefix);
            if item.value.is_table() {
                self.settings(&item, &format!("{}.", item.name), settings);
            } else if settings.iter().any(|setting| setting.name == item.name) {
                self.problems.add(&item.place, "duplicate setting; remove one of the two");
            } else {
                settings.extend(self.convert(&item, to_setting(&item.name, item.value)));
            }
        }
    }

    fn queue(&mut self, queue: &Item<'_, '_>) -> Option<Entry<Vec<Entry<String>>>> {
        let mut options = Vec::new();
        for item in self.table(queue) {
            match QueueOption::find(&item.name).filter(|option| option.purpose != Purpose::Internal) {
                Some(_) => options.extend(self.convert(&item, to_option(&item.name, item.value))),
                None => self.unknown_key(&item, &QueueOption::suggested_names()),
            }
        }
        self.convert(queue, queue.name.parse::<GroupName>().map(|_| options).map_err(|error| error.to_string()))
    }

    /// Gives an item its converted value, or records why it has none.
    fn convert<T>(&mut self, item: &Item<'_, '_>, value: Result<T, String>) -> Option<Entry<T>> {
        let value = value.map_err(|message| self.problems.add(&item.place, message)).ok()?;
        Some(Entry { name: item.name.clone(), value, place: item.place.clone() })
    }
}

fn to_text(value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.trim().to_owned()),
        DeValue::Integer(number) => {
            let number = i128::from_str_radix(number.as_str(), number.radix());
            number.map(|number| number.to_string()).map_err(|error| error.to_string())
        }
        DeValue::Float(number) => Ok(number.as_str().to_owned()),
        DeValue::Boolean(flag) => Ok(flag.to_string()),
        other => Err(format!("expected a string or a number, found {}", other.type_str())),
    }
}

fn to_count(value: &DeValue<'_>) -> Result<u32, String> {
    let text = to_text(value)?;
    text.parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(|| format!("expected a whole number from 1, found {text:?}"))
}

fn to_setting(name: &str, value: &DeValue<'_>) -> Result<String, String> {
    if is_queue_setting(name) {
        return Err("define a work queue in the table topics.TOPIC.queues.GROUP".into());
    }
    if name == RESTORE_SETTING {
        return Err("only `highwater topic restore` uses this setting; remove it".into());
    }

    Ok(stored_value(name, normalize_setting(name, &to_text(value)?).map_err(|error| error.to_string())?))
}

fn to_option(name: &str, value: &DeValue<'_>) -> Result<String, String> {
    let text = normalize_option(name, &to_text(value)?);
    if text.is_empty() {
        // The default.
    } else if name == FILTER {
        text.parse::<Filter>().map_err(|error| format!("{error}; {}", error.advice()))?;
    } else if text.contains(is_option_separator) {
        return Err(format!("expected a value without spaces or commas, found {text:?}"));
    } else {
        parse_queue_options(&[(name, text.as_str())]).map_err(|expected| format!("expected {expected}"))?;
    }
    Ok(text)
}
