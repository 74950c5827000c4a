//! Environment variables that set config keys: `HIGHWATER__NODE__ID` sets `id` in `[node]`, and
//! `HIGHWATER__LISTENER__0__BIND` sets `bind` in the first `[[listener]]`.
//!
//! Variables edit the parsed file before it is deserialized, so their values pass the same checks as the file's. The
//! separator has two underscores because keys contain single ones, and Kubernetes sets variables like `HIGHWATER_PORT`.

use super::{Config, Listeners, load::ProblemReport};
use highwater_protocol::types::units::Quantity;
use std::{collections::BTreeMap, ffi::OsString, ops::Range, sync::LazyLock};
use toml::{
    Spanned, Value,
    de::{DeArray, DeTable, DeValue},
};

const PREFIX: &str = "HIGHWATER__";
const SEPARATOR: &str = "__";
/// Largest edit distance at which a known name is suggested for an unknown one.
const SUGGESTION_DISTANCE_MAX: usize = 3;

/// The config that an empty file gives, as TOML.
static DEFAULTS: LazyLock<String> =
    LazyLock::new(|| Config { listeners: Listeners::file_defaults(), ..Config::default() }.to_toml());

/// Environment variables of the form `HIGHWATER__SECTION__KEY`, which override the keys of a config file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variables(Vec<(String, OsString)>);

impl Variables {
    /// Takes the variables from this process's environment.
    pub fn from_environment() -> Self {
        Self::new(std::env::vars_os())
    }

    /// Takes the variables whose names start with `HIGHWATER__`, and ignores the others.
    pub fn new(variables: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>) -> Self {
        let named = variables.into_iter().map(|(name, value)| (name.into().to_string_lossy().into_owned(), value));
        let mut own: Vec<(String, OsString)> =
            named.filter(|(name, _)| name.starts_with(PREFIX)).map(|(name, value)| (name, value.into())).collect();

        // A whole list is set before its entries, and entry 9 before entry 10.
        own.sort_by(|(left, _), (right, _)| {
            let order = |part| (str::len(part), part);
            left.split(SEPARATOR).map(order).cmp(right.split(SEPARATOR).map(order))
        });
        Self(own)
    }

    /// Returns the names of the variables.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Whether no variable is set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the name of the variable for a key's path, such as `listener.0.bind`.
    pub(super) fn name_for(path: &str) -> String {
        format!("{PREFIX}{}", path.to_ascii_uppercase().replace('.', SEPARATOR))
    }

    /// Sets the variables' keys in a parsed file, and reports the variables that are unknown or malformed.
    pub(super) fn apply<'a>(&'a self, file: &mut DeValue<'a>, report: &mut ProblemReport<'_>) {
        if self.is_empty() {
            return;
        }

        let examples = example_values();
        let defaults = DeValue::Table(DeTable::parse(&DEFAULTS).expect("a config is valid TOML").into_inner());
        for (name, text) in &self.0 {
            let span = report.span_for_variable(name);
            let path: Vec<_> = name[PREFIX.len()..].split(SEPARATOR).map(str::to_ascii_lowercase).collect();
            let has_unit = path.last().is_some_and(|key| Quantity::of_key(key).is_some());
            let applied = find_example(&examples, name).and_then(|example| {
                let text = text.to_str().ok_or("the value is not valid UTF-8")?;
                let is_unset = text.is_empty() && example.is_str() && !has_default(&defaults, &path);
                let value = if is_unset { None } else { Some(with_span(parse_value(text, example, has_unit)?, &span)) };
                set(file, Some(&defaults), &path, value, &span)
            });
            if let Err(message) = applied {
                report.add_at_span(Some(span), &message);
            }
        }
    }
}

/// Returns a value of the right type for each variable, by its name. In the names, every list index is 0.
fn example_values() -> BTreeMap<String, Value> {
    let all = Value::try_from(Config::with_every_key_set()).expect("a config serializes to a TOML table");
    let mut examples = BTreeMap::new();
    let mut pending = vec![(String::new(), all)];
    while let Some((path, value)) = pending.pop() {
        let child = |key: &str| if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") };
        if let Value::Table(table) = value {
            pending.extend(table.into_iter().map(|(key, value)| (child(&key), value)));
            continue;
        }
        pending.extend(value.get(0).map(|first| (child("0"), first.clone())));
        examples.insert(Variables::name_for(&path), value);
    }
    examples
}

fn as_index(part: &str) -> Option<usize> {
    part.parse().ok().filter(|index: &usize| index.to_string() == part)
}

/// Finds the example value for a variable. The error describes an unknown name.
fn find_example<'e>(examples: &'e BTreeMap<String, Value>, name: &str) -> Result<&'e Value, String> {
    let parts: Vec<_> = name.split(SEPARATOR).map(|part| if as_index(part).is_some() { "0" } else { part }).collect();
    let pattern = parts.join(SEPARATOR);

    examples.get(&pattern).ok_or_else(|| {
        let distance = |known| (strsim::damerau_levenshtein(&pattern.to_ascii_uppercase(), known), known);
        match examples.keys().map(String::as_str).map(distance).min() {
            Some((..=SUGGESTION_DISTANCE_MAX, known)) => {
                let index = name.split(SEPARATOR).find_map(as_index).unwrap_or(0);
                format!("unknown variable; did you mean {}?", known.replace("__0__", &format!("__{index}__")))
            }
            _ => format!("unknown variable; expected {PREFIX}SECTION__KEY for a key of `highwater config template`"),
        }
    })
}

fn has_default(defaults: &DeValue<'_>, path: &[String]) -> bool {
    let found = path.iter().try_fold(defaults, |value, part| match as_index(part) {
        Some(_) => value.get(0).map(Spanned::get_ref),
        None => value.get(part.as_str()).map(Spanned::get_ref),
    });
    found.is_some()
}

/// Parses a variable's text as a value of the example's type. Strings need no quotes.
fn parse_value<'a>(text: &'a str, example: &Value, has_unit: bool) -> Result<DeValue<'a>, String> {
    let expected = match (example, DeValue::parse(text.trim()).map(Spanned::into_inner)) {
        (Value::String(_), _) => return Ok(DeValue::String(text.into())),
        (Value::Integer(_), Ok(value @ DeValue::Integer(_)))
        | (Value::Boolean(_), Ok(value @ DeValue::Boolean(_)))
        | (Value::Array(_), Ok(value @ DeValue::Array(_))) => return Ok(value),
        _ if has_unit => return Ok(DeValue::String(text.into())),
        (Value::Boolean(_), _) => "true or false",
        (Value::Array(items), _) if items.iter().all(Value::is_str) => "a TOML array of strings, as in [\"value\"]",
        (Value::Array(_), _) => "a TOML array of tables, as in [{ key = \"value\" }]",
        _ => "an integer",
    };
    Err(format!("invalid value {text:?}; expected {expected}"))
}

/// Gives a value, and all keys and values within it, this span.
fn with_span<'a>(value: DeValue<'a>, span: &Range<usize>) -> Spanned<DeValue<'a>> {
    let nested = |value: Spanned<DeValue<'a>>| with_span(value.into_inner(), span);
    let value = match value {
        DeValue::Array(items) => DeValue::Array(items.into_iter().map(nested).collect()),
        DeValue::Table(table) => {
            let mut copy = DeTable::new();
            for (key, value) in table {
                copy.insert(Spanned::new(span.clone(), key.into_inner()), nested(value));
            }
            DeValue::Table(copy)
        }
        scalar => scalar,
    };
    Spanned::new(span.clone(), value)
}

/// Sets the key at `path` below `parent`, or removes it if `value` is `None`. A list that the file lacks starts as its
/// default, and grows by one entry at a time.
fn set<'a>(
    parent: &mut DeValue<'a>,
    defaults: Option<&DeValue<'a>>,
    path: &[String],
    value: Option<Spanned<DeValue<'a>>>,
    span: &Range<usize>,
) -> Result<(), String> {
    let Some((part, rest)) = path.split_first() else { return Ok(()) };
    let defaults = defaults.and_then(|defaults| defaults.get(part.as_str())).map(Spanned::get_ref);
    let empty_table = || DeValue::Table(DeTable::new());

    let child = match (parent, as_index(part)) {
        (DeValue::Table(table), None) if rest.is_empty() => {
            // Inserting alone would keep the span of the file's key.
            table.remove(part.as_str());
            table.extend(value.map(|value| (Spanned::new(span.clone(), part.clone().into()), value)));
            return Ok(());
        }
        (DeValue::Table(table), None) => {
            let is_list = as_index(&rest[0]).is_some();
            let empty = || if is_list { DeValue::Array(DeArray::new()) } else { empty_table() };
            let initial = || defaults.filter(|default| default.is_array()).cloned().unwrap_or_else(empty);
            let key: Spanned<toml::de::DeString<'a>> = Spanned::new(0..0, part.clone().into());
            table.entry(key).or_insert_with(|| with_span(initial(), &(0..0)))
        }
        (DeValue::Array(items), Some(index)) => {
            let count = items.len();
            if index == count {
                items.push(with_span(empty_table(), span));
            }
            let missing = || format!("the list has no entry {count}; number its entries from 0");
            let item = items.get_mut(index).ok_or_else(missing)?;
            if rest.is_empty() {
                *item = value.ok_or("an entry of a list cannot be empty; to remove it, set the whole list")?;
                return Ok(());
            }
            item
        }
        // The file has a value of the wrong type here, which its deserialization reports.
        _ => return Ok(()),
    };
    set(child.get_mut(), defaults, rest, value, span)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
        let variables = variables.iter().map(|(name, value)| (format!("{PREFIX}{name}"), *value));
        Config::parse_with_variables(text, "x.toml", &Variables::new(variables)).map_err(|all| all.to_string())
    }

    #[test]
    fn files_and_variables_take_units() {
        let numbers = parse("retention = { ms = 90000, bytes = 10000000000 }\ngroups.retention_ms = -1", &[]).unwrap();
        let file = "retention.ms = '1m30s'\ngroups.retention_ms = 'unlimited'";
        assert_eq!(parse(file, &[("RETENTION__BYTES", "10GB")]), Ok(numbers));

        let error = parse("[retention]\nbytes = '7d'", &[]).unwrap_err();
        assert!(error.starts_with("x.toml:2: invalid value \"7d\"; expected a size"), "{error}");
        assert!(parse("retention.bytes = '18446744073709551615'", &[]).is_err());
    }

    #[test]
    fn every_config_key_can_be_set_by_a_variable() {
        let every_key = toml::to_string(&Config::with_every_key_set()).unwrap();
        let examples = example_values();
        let scalars = examples.values().filter(|example| !example.is_array()).count();
        assert_eq!(scalars, every_key.lines().filter(|line| line.contains(" = ")).count());

        for (name, example) in examples {
            let changed = match &example {
                Value::Integer(number) => Value::Integer(number + 1),
                Value::Boolean(flag) => Value::Boolean(!flag),
                Value::Array(_) => Value::Array(Vec::new()),
                _ if name.ends_with("__KIND") => "kafka".into(),
                _ if name.ends_with("__TLS") => "off".into(),
                _ if name.ends_with("__CREDENTIALS") => "environment".into(),
                Value::String(text) if text.contains(':') => "127.0.0.9:9".into(),
                _ => "7".into(),
            };
            let text = changed.as_str().map_or_else(|| changed.to_string(), str::to_owned);
            let variables = Variables::new([(&name, text)]);

            let mut expected: Value = toml::from_str(&every_key).unwrap();
            let key = name[PREFIX.len()..].split(SEPARATOR).fold(&mut expected, |value, part| match as_index(part) {
                Some(index) => &mut value[index],
                None => &mut value[part.to_ascii_lowercase()],
            });
            *key = changed;

            // Not every such config is consistent, so this leaves out the checks between keys.
            let mut report = ProblemReport::new(Some(&every_key));
            let config = report.deserialize(&variables).unwrap_or_else(|| panic!("{name} is rejected"));
            assert_ne!(config, Config::with_every_key_set(), "{name}");
            assert_eq!(config, expected.try_into::<Config>().unwrap(), "{name}");
        }
    }

    #[test]
    fn variables_configure_a_bucket_without_a_section_in_the_file() {
        let variables = [("ARCHIVE__URL", "s3://b/p"), ("ARCHIVE__CREDENTIALS", "environment")];
        assert_eq!(parse("", &variables).unwrap().archive.url.as_deref(), Some("s3://b/p"));
    }

    #[test]
    fn variables_start_and_extend_a_list_of_strings() {
        let file = "[[listener]]\nkind = \"http\"\nbind = \"127.0.0.1:8080\"";
        let hosts = |variables: &[(&str, &str)]| {
            let named =
                variables.iter().map(|(end, value)| (format!("{PREFIX}LISTENER__0__CONSOLE_HOSTS{end}"), *value));
            let config = ProblemReport::new(Some(file)).deserialize(&Variables::new(named))?;
            Some(config.listeners.0[0].console_hosts.join(" "))
        };

        assert_eq!(hosts(&[("__0", "a"), ("__1", "b")]).as_deref(), Some("a b"));
        assert_eq!(hosts(&[("", r#"["a", "b"]"#), ("__1", "c")]).as_deref(), Some("a c"));
        let error = |name, value| parse(file, &[(name, value)]).unwrap_err();
        assert!(error("LISTENER__0__CONSOLE_HOSTS", "a").contains("a TOML array of strings"));
        assert!(error("LISTENER__0__CONSOLE_HOSTS__0", "").contains("cannot be empty"));
    }

    #[test]
    fn variables_override_the_file_and_edit_or_extend_its_lists() {
        let file = "[node]\nid = 9\nrack = \"a\"\n[tls]\nrevoked = \"revoked.pem\"";
        let seeds = r#"[{ id = 1, peer = "localhost:1", control = "localhost:2" }]"#;
        let variables = [
            ("CLUSTER__SEEDS__0__ID", "5"),
            ("CLUSTER__SEEDS", seeds),
            ("NODE__ID", "2"),
            ("TLS__REVOKED", ""),
            ("LOG__CACHE_BYTES", "8_000_000"),
            ("LISTENER__2__KIND", "kafka"),
            ("LISTENER__2__BIND", "127.0.0.1:9092"),
            ("LISTENER__0__BIND", "127.0.0.1:1"),
        ];

        let config = parse(file, &variables).unwrap();
        assert_eq!((config.node.id.0, config.node.rack.as_str(), config.tls.revoked), (2, "a", None));
        assert_eq!((config.cluster.seeds[0].id.0, config.cluster.seeds[0].peer.port()), (5, 1));
        assert_eq!(config.log.cache_bytes, 8_000_000);
        let ports: Vec<_> = config.listeners.0.iter().map(|listener| listener.bind.port()).collect();
        assert_eq!(ports, [1, 7423, 9092]);
    }

    #[test]
    fn variables_without_the_prefix_are_ignored() {
        assert!(Variables::new([("HIGHWATER_PORT", "tcp://highwater:7420"), ("PATH", "/bin")]).is_empty());
    }

    #[test]
    fn problem_with_a_variable_names_that_variable() {
        for (name, value, expected) in [
            ("NODE__IDD", "1", "did you mean HIGHWATER__NODE__ID?"),
            ("node__id", "1", "did you mean HIGHWATER__NODE__ID?"),
            ("NODE_ID", "1", "did you mean HIGHWATER__NODE__ID?"),
            ("LISTENER__1__ADVERTIZED", "a:1", "did you mean HIGHWATER__LISTENER__1__ADVERTISED?"),
            ("", "1", "unknown variable; expected"),
            ("LISTENER__0", "{}", "unknown variable"),
            ("NODE__ID", "", "expected an integer"),
            ("NODE__ID", "highwater-1", "expected an integer"),
            ("NODE__ID", "-1", "expected u32"),
            ("NODE__ID", "0", "invalid node id 0"),
            ("NODE__DATA_DIR", "", "data_dir is empty"),
            ("NODE__PEER_BIND", "host", "expected an IP address and port"),
            ("NODE__PEER_ADVERTISED", "host", "missing port"),
            ("RETENTION__MS", "-2", "invalid limit -2"),
            ("TOPICS__AUTO_CREATE", "yes", "expected true or false"),
            ("LISTENER__0__KIND", "kafak", "did you mean \"kafka\"?"),
            ("LISTENER__0__BIND", "0.0.0.0:1", "without authentication"),
            ("LISTENER__2__KIND", "kafka", "missing field `bind`"),
            ("LISTENER__3__KIND", "kafka", "the list has no entry 2"),
            ("LISTENER", "[{ kind = \"http\", bind = \"127.0.0.1:1\", nme = 1 }]", "did you mean `name`?"),
            ("CLUSTER__SEEDS", "a,b,c", "expected a TOML array"),
            ("CLUSTER__SEEDS", "[{ id = 1, peer = \"a\", control = \"a:2\" }]", "missing port"),
        ] {
            let problems = parse("[node]\nid = 1", &[(name, value)]).unwrap_err();
            assert!(problems.starts_with(&format!("{PREFIX}{name}: ")) && problems.contains(expected), "{problems}");
        }
    }

    #[test]
    fn problem_in_the_file_keeps_its_line_when_variables_are_set() {
        let problems = parse("[node]\ncolour = 1", &[("NODE__ID", "2")]).unwrap_err();
        assert!(problems.starts_with("x.toml:2: unknown key `colour`"), "{problems}");
    }

    #[test]
    fn problem_with_a_default_names_the_variable_to_set_if_there_is_no_file() {
        let variables = Variables::new([("HIGHWATER__CLUSTER__SEEDS__0__PEER", "broker:7421")]);
        let problems = Config::load_with_variables(None, &variables).unwrap_err().to_string();
        assert!(problems.starts_with("HIGHWATER__NODE__PEER_BIND: 127.0.0.1:7421 is only reachable"), "{problems}");
    }
}
